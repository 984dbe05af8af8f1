"""Run the regular servicers against the query worker's read-only state.

`server.worker_errors` carries their exceptions back to the replica.
"""

from typing import TYPE_CHECKING, Final, cast

from raftalloc.api.v1 import admin_pb2
from raftalloc.core.codec.entries import encode_state
from raftalloc.core.state.root import State
from raftalloc.server import validation
from raftalloc.server.rpc import Call, build_historical_rpc_table
from raftalloc.server.servicers.allocator import AllocatorServicer
from raftalloc.server.servicers.fleet import FleetServicer
from raftalloc.server.servicers.pools import PoolsServicer
from raftalloc.server.servicers.queue import QueueServicer
from raftalloc.server.servicers.quotas import QuotasServicer
from raftalloc.server.servicers.reservations import ReservationsServicer
from raftalloc.server.servicers.throttle import ThrottleReads
from raftalloc.server.servicers.usage import UsageServicer
from raftalloc.server.servicers.writer import Writer
from raftalloc.server.worker.state import ReadOnlyState
from raftalloc.service.reads.estimates import ReadOnlyEstimator

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.server.convert.placement import DefaultPolicy
    from raftalloc.server.rpc import Rpc
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.leader.proposer import Proposer
    from raftalloc.service.leader.ticker import Ticker
    from raftalloc.service.reads.history import HistoryQueries


STATE_PART_BYTES: Final = 1 << 20


class StateServicer:
    """Serves Admin/ReadState in chunks, caching the most recently encoded state."""

    def __init__(self, view: ReadOnlyState) -> None:
        self._view = view
        self._cached_state: State | None = None
        self._index = -1
        self._data = b""

    async def ReadState(
        self, request: admin_pb2.ReadStateRequest, call: Call
    ) -> admin_pb2.ReadStateResponse:
        """Return the chunk that starts at `offset`."""
        offset = validation.optional_id("offset", request.offset)
        state = self._view.state
        if state is not self._cached_state or state.index != self._index:
            self._cached_state, self._index, self._data = state, state.index, encode_state(state)
        return admin_pb2.ReadStateResponse(
            index=state.index,
            total_bytes=len(self._data),
            part=self._data[offset : offset + STATE_PART_BYTES],
            chain_digest=self._view.chain.hex(),
        )


class ReadOnlyDispatcher:
    """Serves the RPCs that support historical reads, using the state in `view`."""

    def __init__(self, *, default_policy: DefaultPolicy) -> None:
        self.view = ReadOnlyState()
        self._rpcs: Mapping[str, Rpc] = build_historical_rpc_table(
            _build_servicers(self.view, default_policy)
        )

    async def handle(self, path: str, data: bytes, call: Call, now_ms: int) -> bytes:
        """Run one serialized call, propagating errors. If `now_ms` is 0, use the state's time."""
        self.view.clock_ms = now_ms
        rpc = self._rpcs[path]
        response = await rpc.handler(rpc.request_type.FromString(data), call)
        return bytes(response.SerializeToString())


def _build_servicers(view: ReadOnlyState, default_policy: DefaultPolicy) -> Mapping[str, object]:
    # The casts are safe: read handlers use only the members that `ReadOnlyState` provides.
    engine = cast("Engine", view)
    writer = Writer(cast("Proposer", view), engine)
    estimates = ReadOnlyEstimator(lambda: view.state)
    return {
        "Admin": StateServicer(view),
        "Allocator": AllocatorServicer(
            engine=engine,
            writer=writer,
            clock=cast("ClusterClock", view),
            queries=cast("HistoryQueries", view),
            default_policy=default_policy,
            estimates=estimates,
        ),
        "Usage": UsageServicer(engine=engine, clock=cast("ClusterClock", view)),
        "Reservations": ReservationsServicer(engine=engine, writer=writer),
        "Pools": PoolsServicer(engine=engine, writer=writer, clock=cast("ClusterClock", view)),
        "Fleet": FleetServicer(
            engine=engine, writer=writer, ticker=cast("Ticker", view), heartbeat_timeout_ms=0
        ),
        "Quotas": QuotasServicer(engine=engine, writer=writer),
        "Queue": QueueServicer(
            engine=engine, writer=writer, clock=cast("ClusterClock", view), estimates=estimates
        ),
        "Throttle": ThrottleReads(engine=engine, cluster_clock=cast("ClusterClock", view)),
    }
