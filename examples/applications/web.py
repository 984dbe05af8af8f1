"""Hold a core for each FastAPI request, or answer 503. Run it with `uvicorn web:app`."""

import asyncio
from contextlib import asynccontextmanager

from fastapi import Depends, FastAPI
from fastapi.responses import JSONResponse, StreamingResponse

from raftalloc import Rejected, ResourceManager

manager = ResourceManager()


@asynccontextmanager
async def lifespan(_app):
    async with manager:
        yield


app = FastAPI(lifespan=lifespan)


@app.exception_handler(Rejected)
async def busy(_request, error):
    return JSONResponse({"error": error.code}, status_code=503)


async def one_core():
    async with manager.acquire(cpu=1, agent_id="web", local=True, wait="2s"):
        yield


@app.get("/report", dependencies=[Depends(one_core)])
async def report(pages: int = 3):
    async def write():
        for page in range(pages):
            yield f"page {page}\n"
            await asyncio.sleep(0.1)

    return StreamingResponse(write())
