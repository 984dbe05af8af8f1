"""A replica and the sessions of a scoped tenant, for tests of keys and leases."""

import asyncio
from contextlib import asynccontextmanager

from raftalloc import OutcomeUnknown
from raftalloc.api.v1 import access_pb2, allocator_pb2
from raftalloc.client.handles.session import Session
from raftalloc.manager.acquire_options import build_message
from tests.server.auth.support import apply, open_harness

POD = "step-7d9f8b6c5-x2k4q"
LEASE_S = 3
STEP = {"cpu": 1, "agent_id": POD, "idempotency_key": "run-7", "lease_ttl": LEASE_S, "wait": True}


class Site:
    """A replica, whose callers are a scoped tenant. Each session stands for a process."""

    def __init__(self, harness):
        self.harness = harness
        self.principal = "team"
        self.sessions = []

    async def start_process(self):
        session = Session(await self.harness.as_principal(self.principal), timeout=60)
        self.sessions.append(session)
        return session

    async def acquire(self, session=None, **options):
        session = session or await self.start_process()
        return await session.acquire(build_message(None, STEP | options))

    async def submit_and_die(self, **options):
        message = build_message(None, STEP | options)
        message.renews_wait = bool(message.wait_ms and message.lease_ttl_ms)
        return await (await self.start_process()).client.allocator.allocate(message)

    async def block(self, agent_id):
        """Fill the agent's limit, and return the call that frees it."""
        return (await self.acquire(agent_id=agent_id, idempotency_key=None, cpu=2)).release

    async def use_role(self, role):
        definition = access_pb2.Role(name="allocate-only", permissions=["allocate"])
        await self.harness.admin.access.set_role(access_pb2.SetRoleRequest(role=definition))
        self.principal = role
        await self.harness.bind(self.principal, role, quota="team")

    async def until_members(self, count):
        while len(await self.members()) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def until_no_members(self):
        while await self.members():  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def members(self, agent_id=POD):
        query = allocator_pb2.ListRequest(agent_id=agent_id)
        return (await self.harness.admin.allocator.list(query)).allocations


@asynccontextmanager
async def open_site():
    async with open_harness() as harness:
        await harness.add_node("box", cpu=1_000_000)
        await apply(harness.admin, "team", agent_limits={"cpu": 2})
        await harness.bind("team", "agent", quota="team")
        site = Site(harness)
        try:
            yield site
        finally:
            await asyncio.gather(*(each.aclose() for each in site.sessions))


def lose_first_reply(session, monkeypatch, meanwhile=None):
    allocate = session.client.allocator.allocate

    async def apply_and_fail(*arguments, **options):
        monkeypatch.setattr(session.client.allocator, "allocate", allocate)
        await allocate(*arguments, **options)
        if meanwhile:
            await meanwhile()
        raise OutcomeUnknown("the reply was lost")

    monkeypatch.setattr(session.client.allocator, "allocate", apply_and_fail)
