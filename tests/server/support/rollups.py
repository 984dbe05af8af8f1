"""Read a replica's rollups."""

from raftalloc.api.v1 import rollups_pb2


async def grants_in_rollups(client):
    request = rollups_pb2.RollupsRequest(measures=["grants"], from_ms=1, group_by=["agent"])
    return sum(int(row.values[0]) for row in (await client.usage.rollups(request)).rows)
