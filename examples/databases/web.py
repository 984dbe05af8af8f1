"""Share the connections among a server's workers. Run it with `uvicorn web:app --workers 2`."""

import psycopg
from fastapi import Depends, FastAPI
from fastapi.responses import JSONResponse

from raftalloc import Rejected, ResourceManager

manager = ResourceManager()
app = FastAPI()


@app.exception_handler(Rejected)
async def busy(_request, error):
    return JSONResponse({"error": error.code}, status_code=503)


async def one_connection():
    async with manager.acquire(db_connections=1, wait="30s"):
        yield


@app.get("/orders", dependencies=[Depends(one_connection)])
def count_orders():
    with psycopg.connect() as connection:
        return connection.execute("SELECT count(*) FROM orders").fetchone()[0]
