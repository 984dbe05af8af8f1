"""Hold a grant while a server runs. Run it with `uvicorn model_server:app --workers 2`."""

import os
from contextlib import asynccontextmanager

from fastapi import FastAPI

from raftalloc import ResourceManager


@asynccontextmanager
async def lifespan(app):
    async with (
        ResourceManager() as manager,
        manager.acquire(cpu=1, agent_id="model", local=True, wait=True) as allocation,
    ):
        app.state.allocation = allocation
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/worker")
async def worker():
    return {"pid": os.getpid(), "allocation": app.state.allocation.id}
