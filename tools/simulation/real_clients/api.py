"""The production dispatcher, authorizer and servicers, on a simulated replica."""

from collections import defaultdict
from typing import TYPE_CHECKING, Any, NoReturn

from raftalloc.api.v1 import admin_pb2
from raftalloc.config.options import Roles
from raftalloc.errors import NotLeader
from raftalloc.server.auth.authorizer import Authorizer
from raftalloc.server.auth.policy import AccessPolicy
from raftalloc.server.convert.placement import parse_default_policy
from raftalloc.server.leadership import Leadership
from raftalloc.server.retries import RetryDetector
from raftalloc.server.rpc import build_rpc_table
from raftalloc.server.servicers.access import AccessServicer
from raftalloc.server.servicers.allocator import AllocatorServicer
from raftalloc.server.servicers.events import EventsServicer
from raftalloc.server.servicers.historical import HistoricalReads
from raftalloc.server.servicers.notices import NoticesServicer
from raftalloc.server.transport.admission import Admission
from raftalloc.server.transport.dispatch import Dispatcher
from raftalloc.server.transport.intake import Intake
from raftalloc.server.transport.interceptors import CallInterceptor
from raftalloc.server.transport.long_polls import LongPolls
from raftalloc.service.fsm.command_cost import CommandCost
from raftalloc.service.reads.estimates import ReadOnlyEstimator
from raftalloc.service.reads.history import HistoryQueries
from raftalloc.service.reads.tenant_events import OwnerCache
from raftalloc.service.watch.streams import WatchHub

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from tools.simulation.replica import ReplicaProcess
    from tools.simulation.rng import RandomSource

CALLS_MAX = 1_000


class _Absent:
    """Stands in for a component that plays no part in holding a grant, such as the metrics."""

    def __getattr__(self, _name: str) -> Callable[..., None]:
        return lambda *_, **__: None


class _Redirector:
    """Sends the client to the leader, where a real follower would forward the call."""

    async def unary(self, leader_address: str, *_: object) -> NoReturn:
        raise NotLeader(leader_address)


class _Admin(_Absent):
    """The part of the status that a client reads to find the leader."""

    def __init__(self, process: ReplicaProcess, leadership: Leadership) -> None:
        self._process = process
        self._leadership = leadership

    async def Status(self, *_: object) -> admin_pb2.StatusResponse:  # noqa: N802 - an RPC
        leader_address = self._leadership.leader_address
        return admin_pb2.StatusResponse(term=self._process.raft.term, leader_address=leader_address)


_ABSENT: Any = _Absent()
_REDIRECTOR: Any = _Redirector()


def build_dispatcher(
    process: ReplicaProcess, addresses: Mapping[str, str], rng: RandomSource
) -> Dispatcher:
    engine = process.engine
    clock = process.clock
    leadership = Leadership(
        replica_id=process.replica_id,
        addresses=addresses,
        consensus=process.raft,
        ticker=process.ticker,
        clock=clock,
    )
    authorizer = Authorizer(
        is_member=lambda _: True,
        engine=engine,
        policy=AccessPolicy(Roles()),
        clock=clock,
        cluster_clock=process.cluster_clock,
    )
    # The engine's own cost estimate follows real CPU time, so a seed would not repeat.
    admission = Admission(clock, CommandCost(), lambda _rank: None)
    return Dispatcher(
        rpcs=build_rpc_table(_build_servicers(process, leadership)),
        gate=engine.gate,
        interceptor=CallInterceptor(
            metrics=_ABSENT, clock=clock, rng=rng, calls_max=CALLS_MAX, call_seconds_max=30
        ),
        leadership=leadership,
        forwarder=_REDIRECTOR,
        historical=HistoricalReads(_ABSENT, process.cluster_clock),
        authorizer=authorizer,
        retries=RetryDetector(engine, authorizer, leadership, process.proposer),
        auditor=_ABSENT,
        admission=admission,
        intake=Intake(gate=engine.gate, clock=clock, admission=admission),
        bulk_turns=process.proposer.bulk_turns,
        long_polls=LongPolls(
            consensus=process.raft, clock=clock, limit=CALLS_MAX, closed_reason=str
        ),
    )


def _build_servicers(process: ReplicaProcess, leadership: Leadership) -> Mapping[str, object]:
    engine = process.engine
    raft = process.raft
    owners = OwnerCache(engine=engine, store=engine.history)
    notices = NoticesServicer(
        engine=engine, clock=process.clock, read_barrier=leadership.read_barrier
    )
    watches = WatchHub(
        engine=engine,
        store=engine.history,
        clock=process.clock,
        leaderless_seconds=lambda: raft.leaderless_seconds,
        redirect=lambda: None if raft.is_leader else raft.not_leader_error(),
    )
    allocator = AllocatorServicer(
        engine=engine,
        writer=process.writer,
        clock=process.cluster_clock,
        queries=HistoryQueries(engine=engine, store=engine.history),
        default_policy=parse_default_policy("best_fit"),
        estimates=ReadOnlyEstimator(lambda: engine.state),
        owners=owners,
        notices=notices,
    )
    return defaultdict(
        _Absent,
        Access=AccessServicer(
            engine=engine,
            writer=process.writer,
            policy=AccessPolicy(Roles()),
            clock=process.cluster_clock,
        ),
        Admin=_Admin(process, leadership),
        Allocator=allocator,
        Events=EventsServicer(
            engine=engine, watches=watches, rollups=_ABSENT, owners=owners, timelines=_ABSENT
        ),
        Notices=notices,
    )
