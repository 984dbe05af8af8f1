"""Run the regular servicers against the query worker's read-only state.

`server.worker_errors` carries their exceptions back to the replica.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from raftalloc.api.v1 import admin_pb2
from raftalloc.core.codec.entries import encode_state
from raftalloc.core.state.root import State
from raftalloc.server import validation
from raftalloc.server.convert import requests
from raftalloc.server.rpc import Call, dated_table
from raftalloc.server.servicers.allocator import AllocatorServicer
from raftalloc.server.servicers.fleet import FleetServicer
from raftalloc.server.servicers.queue import QueueServicer
from raftalloc.server.servicers.quotas import QuotasServicer
from raftalloc.server.servicers.reservations import ReservationsServicer
from raftalloc.server.servicers.usage import UsageServicer
from raftalloc.server.servicers.writer import Writer
from raftalloc.server.worker.state import StillState
from raftalloc.server.worker.whatif import WhatIfServicer
from raftalloc.service.reads.estimates import StillEstimates

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.server.convert.placement import Preference
    from raftalloc.server.rpc import Rpc
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.leader.proposer import Submitter
    from raftalloc.service.leader.ticker import Ticker
    from raftalloc.service.reads.history import Queries


STATE_PART_BYTES: Final = 1 << 20


class StateServicer:
    """Serves Admin/ReadState in chunks, caching the most recently encoded state."""

    def __init__(self, still: StillState) -> None:
        self._still = still
        self._of: State | None = None
        self._index = -1
        self._data = b""

    async def ReadState(
        self, request: admin_pb2.ReadStateRequest, call: Call
    ) -> admin_pb2.ReadStateResponse:
        """Return the chunk that starts at `offset`."""
        requests.no_surplus(request)
        offset = validation.identifier("offset", request.offset)
        state = self._still.state
        if state is not self._of or state.index != self._index:
            self._of, self._index, self._data = state, state.index, encode_state(state)
        return admin_pb2.ReadStateResponse(
            index=state.index,
            total_bytes=len(self._data),
            part=self._data[offset : offset + STATE_PART_BYTES],
            chain_digest=self._still.chain.hex(),
        )


class StillReads:
    """Serves the RPCs that support historical reads, using the state in `view`."""

    def __init__(self, *, default_policy: Preference) -> None:
        self.still = StillState()
        self._rpcs: Mapping[str, Rpc] = dated_table(_servicers(self.still, default_policy))

    async def answer(self, path: str, data: bytes, principal: str, now_ms: int) -> bytes:
        """Run one serialized call, propagating errors. If `now_ms` is 0, use the state's time."""
        self.still.clock_ms = now_ms
        rpc = self._rpcs[path]
        answer = await rpc.handler(rpc.request_type.FromString(data), Call(principal=principal))
        return bytes(answer.SerializeToString())


def _servicers(still: StillState, default_policy: Preference) -> Mapping[str, object]:
    # The casts are safe: read handlers use only the members that `ReadOnlyState` provides.
    engine = cast("Engine", still)
    writer = Writer(cast("Submitter", still), engine)
    estimates = StillEstimates(lambda: still.state)
    return {
        "Admin": StateServicer(still),
        "Allocator": AllocatorServicer(
            engine=engine,
            writer=writer,
            queries=cast("Queries", still),
            default_policy=default_policy,
            estimates=estimates,
        ),
        "Usage": UsageServicer(engine=engine, clock=cast("ClusterClock", still)),
        "Reservations": ReservationsServicer(engine=engine, writer=writer),
        "Fleet": FleetServicer(
            engine=engine, writer=writer, ticker=cast("Ticker", still), heartbeat_timeout_ms=0
        ),
        "Quotas": QuotasServicer(engine=engine, writer=writer),
        "Queue": QueueServicer(engine=engine, writer=writer, estimates=estimates),
        "Simulation": WhatIfServicer(still, default_policy=default_policy),
    }
