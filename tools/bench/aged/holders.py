"""Long-lived lease holders, each with a session of its own.

They number and acknowledge their calls as managers do. One `Apply` batch carries all their renewals,
since separate calls would double the length of the benchmark.
"""

from typing import Any, Final

from google.protobuf.message import Message

from raftalloc.api.v1 import allocator_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.server.convert.batch_request import RENEW

_SERVICE: Final = "/raftalloc.api.v1.Allocator"
_TIMEOUT_SECONDS: Final = 60


class Holders:
    """The holders of one run."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._transport = cluster.transport(cluster.replica_ids[0])
        self._renewals = allocator_pb2.ApplyRequest(brief_renewals=True)
        self._sequence = 1

    async def acquire(self, count: int, lease_ms: int) -> None:
        """Open a session and get a one-core allocation for each holder."""
        for number in range(count):
            opening = allocator_pb2.OpenSessionRequest(key=f"holder-{number}")
            opened = await self._call("OpenSession", opening, allocator_pb2.OpenSessionResponse)
            request = allocator_pb2.AllocateRequest(
                agent_id=f"holder_{number}",
                resources={"cpu": 1_000},
                lease_ttl_ms=lease_ms,
                idempotency={"session": opened.session, "sequence": self._sequence},
            )
            response = await self._call("Allocate", request, allocator_pb2.AllocateResponse)
            (allocation,) = response.granted.allocations
            self._renewals.agents.append(allocation.agent_id)
            self._renewals.agent.append(number)
            self._renewals.form.append(RENEW)
            self._renewals.allocation_id.append(allocation.id)
            self._renewals.fencing_token.append(allocation.fencing_token)
            self._renewals.session.append(opened.session)

    async def renew(self) -> None:
        """Renew every lease once, acknowledging the previous renewal."""
        count = len(self._renewals.form)
        self._renewals.acknowledged[:] = [self._sequence] * count
        self._sequence += 1
        self._renewals.sequence[:] = [self._sequence] * count
        response = await self._call("Apply", self._renewals, allocator_pb2.ApplyResponse)
        assert not response.others, f"a renewal failed: {response.others[0]}"

    async def _call(self, method: str, request: Message, response_type: type[Message]) -> Any:
        response, _ = await self._transport.unary(
            f"{_SERVICE}/{method}", request, response_type, timeout=_TIMEOUT_SECONDS
        )
        return response
