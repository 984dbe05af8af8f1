"""The content digest of a large state is taken in slices, while calls go on."""

import asyncio

import pytest

from raftalloc.api.v1 import admin_pb2
from raftalloc.client.client import Client
from raftalloc.core.codec.entries import content_digest
from raftalloc.server.embedded import open_embedded
from raftalloc.service.fsm import snapshotter
from raftalloc.service.fsm.snapshotter import Snapshotter
from tests.server.support.calls import allocate_request, register

pytestmark = pytest.mark.slow


def test_digest_describes_its_index_although_a_grant_overtakes_it(tmp_path, run, monkeypatch):
    request = allocate_request(resources={"cpu": 1})
    granted, run_slices = asyncio.Event(), Snapshotter._run

    async def run_slices_after_the_grant(self):
        await granted.wait()
        await run_slices(self)

    monkeypatch.setattr(Snapshotter, "_run", run_slices_after_the_grant)

    async def scenario():
        replica = await open_embedded(tmp_path / "data")
        engine, expected, started = replica._replica._engine, {}, asyncio.Event()
        serialize = engine.serialize_state

        def record(callback):
            expected[engine.index] = content_digest(engine.state)
            serialize(callback)
            started.set()

        try:
            await register(replica.transport, cpu=10**6)
            async with Client(transport=replica.transport) as client:
                await client.allocator.allocate(request)
                monkeypatch.setattr(snapshotter, "_estimate_rows", lambda state: 10**6)
                monkeypatch.setattr(engine, "serialize_state", record)
                status = asyncio.create_task(
                    client.admin.status(admin_pb2.StatusRequest(with_digest=True))
                )
                await started.wait()
                grant = await client.allocator.allocate(request)
                granted.set()
                response = await status
        finally:
            granted.set()
            await replica.close()
        assert response.digest_index < grant.index
        assert response.content_digest == expected[response.digest_index]

    run(scenario())
