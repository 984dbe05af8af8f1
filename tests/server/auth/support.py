"""Call an embedded replica as different principals."""

import asyncio
from contextlib import asynccontextmanager
from tempfile import TemporaryDirectory

from raftalloc.api.v1 import access_pb2, allocator_pb2, fleet_pb2, quotas_pb2
from raftalloc.client.client import Client
from raftalloc.client.handles.access import issue_token
from raftalloc.client.model.quotas import parse_quota_node
from raftalloc.server.embedded import open_embedded

HOUR_MS = 3_600_000


class TokenTransport:
    """Adds a bearer token to every call of a transport."""

    def __init__(self, inner, secret):
        self._inner, self._header = inner, ("authorization", f"Bearer {secret}")

    def __getattr__(self, name):
        method = getattr(self._inner, name)
        if name == "close":
            return method
        return lambda *args, metadata=(), **options: method(
            *args, metadata=[self._header, *metadata], **options
        )


class AuthHarness:
    """An embedded replica with its administrator."""

    def __init__(self, replica):
        self.replica, self.admin = replica, Client(transport=replica.transport)

    async def bind(self, principal, role, **scope):
        binding = access_pb2.Binding(principal=principal, role=role, **scope)
        await self.admin.access.bind(access_pb2.BindRequest(binding=binding))

    async def transport(self, principal):
        token = await issue_token(self.admin, principal, HOUR_MS)
        return TokenTransport(self.replica.transport, token.secret)

    async def as_principal(self, principal, role="", **scope):
        if role:
            await self.bind(principal, role, **scope)
        return Client(transport=await self.transport(principal))

    async def add_node(self, node_id, cpu=8_000, **attributes):
        request = fleet_pb2.RegisterNodeRequest(
            node_id=node_id, capacity={"cpu": cpu}, attributes=attributes, static=True
        )
        await self.admin.fleet.register_node(request)

    async def add_quota(self, name, parent=""):
        await self.admin.quotas.set_quota(
            quotas_pb2.SetQuotaRequest(agent_type=name, parent=parent)
        )


@asynccontextmanager
async def open_harness():
    with TemporaryDirectory() as directory:
        replica = await open_embedded(directory)
        try:
            yield AuthHarness(replica)
        finally:
            await replica.close()


def run(scenario):
    async def main():
        async with open_harness() as harness:
            await scenario(harness)

    asyncio.run(main())


def request(agent_type, cpu=1_000, **fields):
    fields.setdefault("agent_id", f"{agent_type}-agent")
    return allocator_pb2.AllocateRequest(agent_type=agent_type, resources={"cpu": cpu}, **fields)


def apply(client, name, **settings):
    """Replace one quota, with the settings of a quota file."""
    definitions = [parse_quota_node(name, settings)]
    return client.quotas.apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=definitions))


async def two_tenants(harness):
    """Return the scoped administrators of `risk` and `trading`, which share 32 cores."""
    await harness.add_node("box", cpu=32_000)
    for name in ("risk", "trading"):
        await harness.add_quota(name)
    return [await harness.as_principal(name, "admin", quota=name) for name in ("risk", "trading")]
