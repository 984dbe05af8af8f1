"""A manager leaves no idempotency session behind, whichever loops it was used on."""

import asyncio

from raftalloc import ResourceManager, ResourceRequest
from raftalloc.core.state.sessions import Sessions


def test_closing_frees_the_sessions_of_every_loop(tmp_path, monkeypatch):
    tables, open_session = set(), Sessions.open

    def record(self, session):
        tables.add(self)
        open_session(self, session)

    monkeypatch.setattr(Sessions, "open", record)
    manager = ResourceManager(data_dir=tmp_path)

    async def acquire():
        await manager.register_node("n1", {"cpu": 8})
        async with manager.acquire(ResourceRequest(agent_id="a", resources={"cpu": 1})):
            pass

    for _ in range(3):
        asyncio.run(acquire())
    asyncio.run(manager.close())
    (table,) = tables
    assert not table.sessions
