"""Measure what relieving a bottleneck would have done to waits and rejections."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, cast

from raftalloc.analytics.rollups.demand import requested_pool
from raftalloc.analytics.waits import WaitHistogram
from raftalloc.core.model.commands import Allocate, Entry
from raftalloc.core.model.events import DEADLINE, Granted, Queued, Refused, Withdrawn
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.model.resources.custom_kinds import is_kind
from raftalloc.core.model.scheduling import blockers
from raftalloc.core.model.scheduling.blockers import Blocker
from raftalloc.errors import Compacted, InvalidRequest
from raftalloc.replay.counterfactual.relief import (
    CAPACITY_CAUSES,
    QUOTA_CAUSES,
    ProviderRelief,
    Relief,
)
from raftalloc.replay.counterfactual.runner import ASSUMPTIONS, Overrides, evaluate
from raftalloc.values.quantities import parse_amount, to_whole_units

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.api.v1 import analytics_pb2
    from raftalloc.core.model.events import EventRecord
    from raftalloc.core.state.root import State
    from raftalloc.replay.counterfactual.source import LogSource, StartingPoint
    from raftalloc.values.quantities import Amount

_ANY_PRIORITY: Final = 0


@dataclass(frozen=True, slots=True)
class RunSummary:
    """The outcomes of the requests that the bottleneck concerns, in one run.

    Attributes:
        granted: Members granted.
        rejected: Requests rejected for a shortage, and members that reached their deadline.
        mean_wait: In seconds. Members that never started count with the time that they waited.
        p90_wait: Likewise.
    """

    granted: int
    rejected: int
    mean_wait: float
    p90_wait: float


@dataclass(frozen=True, slots=True)
class ReplayEffect:
    """A recorded period with and without an increase.

    Attributes:
        increase: The amount added, in whole units.
        from_ms: The start of the replay, which is later than requested if the log is shorter.
        assumptions: The simplifications behind `after`.
    """

    kind: str
    increase: float
    from_ms: int
    until_ms: int
    before: RunSummary
    after: RunSummary
    assumptions: tuple[str, ...]


class _Outcomes:
    """Follows the requests for the bottleneck's kind, and for any quota, pool, models or providers of it."""

    def __init__(self, bottleneck: analytics_pb2.Bottleneck) -> None:
        self._kind, self._models = bottleneck.kind, set(bottleneck.gpu_models)
        self._quota = bottleneck.name if bottleneck.cause in QUOTA_CAUSES else ""
        self._pool = bottleneck.name if bottleneck.cause == blockers.POOL else ""
        self._providers = set(bottleneck.providers)
        self._waits = WaitHistogram()
        self._queued_ms: dict[int, int] = {}
        self._granted = self._rejected = 0
        self._state: State | None = None

    def add(self, state: State, entry: Entry, records: Sequence[EventRecord]) -> None:
        self._state = state
        for record in records:
            event = record.event
            if isinstance(event, Granted) and not event.replaces and self.concerns(state, event):
                self._granted += 1
                self._waits.add(_ANY_PRIORITY, event.waited_ms)
            elif isinstance(event, Queued) and self.concerns(state, event):
                self._queued_ms[event.request_id] = state.now_ms
            elif isinstance(event, Withdrawn) and event.request_id in self._queued_ms:
                waited_ms = state.now_ms - self._queued_ms.pop(event.request_id)
                self._waits.add(_ANY_PRIORITY, waited_ms, event.count)
                self._rejected += event.count * (event.reason == DEADLINE)
            elif isinstance(event, Refused) and blockers.refused_blocker(event):
                command = entry.envelopes[record.cause].command
                self._rejected += isinstance(command, Allocate) and self.concerns(state, command)

    @property
    def first_queued_ms(self) -> int:
        return min(self._queued_ms.values(), default=0)

    def follow_pending(self, state: State) -> None:
        """Count the requests that already wait when the replay starts."""
        for request_id, pending in state.queue.requests.items():
            if self.concerns(state, pending.queued):
                self._queued_ms[request_id] = pending.queued_ms

    def finish(self, until_ms: int) -> RunSummary:
        pending = self._state.queue.requests if self._state else {}
        for request_id, queued_ms in self._queued_ms.items():
            if request_id in pending:
                self._waits.add(_ANY_PRIORITY, until_ms - queued_ms, pending[request_id].remaining)
        return RunSummary(
            self._granted,
            self._rejected,
            self._waits.mean_ms(_ANY_PRIORITY) / 1000,
            self._waits.quantile_ms(_ANY_PRIORITY, 90) / 1000,
        )

    def concerns(self, state: State, request: Allocate | Granted | Queued) -> bool:
        terms = request.wish if isinstance(request, Granted) else request
        return (
            self._kind in dict(request.demand)
            and (not self._quota or self._quota in state.tenant_names(request.agent_type))
            and self._pool in ("", requested_pool(terms))
            and (not self._models or self._models == set(terms.gpu_models))
            and not self._names_other_providers(state, terms.terms.providers)
        )

    def _names_other_providers(self, state: State, names: Sequence[str]) -> bool:
        named = filter(None, map(state.fleet.find, names))
        offering = {each.node_id for each in named if self._kind in dict(each.capacity)}
        return bool(self._providers and offering) and offering.isdisjoint(self._providers)


def can_replay(bottleneck: analytics_pb2.Bottleneck) -> bool:
    """Return whether an amount relieves it. The log lacks the calls that rate limits held back."""
    return bottleneck.cause in (*CAPACITY_CAUSES, *QUOTA_CAUSES) and is_kind(bottleneck.kind)


async def replay_relief(
    source: LogSource,
    bottleneck: analytics_pb2.Bottleneck,
    from_ms: int,
    increase: Amount | None = None,
    progress: Callable[[int, int], None] = lambda _index, _at_ms: None,
    until_ms: int = 0,
) -> ReplayEffect:
    """Replay the log since `from_ms` with the suggested increase, or with another.

    Requests that still wait count until `until_ms`, or else until the last entry.

    Raises:
        InvalidRequest: The bottleneck cannot be replayed, or the increase is invalid.
    """
    if not can_replay(bottleneck):
        raise InvalidRequest(
            "replay",
            f"cannot simulate a change to {bottleneck.description!r}",
            "replay a bottleneck on the amount of a resource, pool or quota",
        )
    blocker = Blocker(bottleneck.cause, bottleneck.kind, bottleneck.name)
    if increase is None and not bottleneck.increase:
        raise InvalidRequest("increase", "has no suggested value", "give the amount to add")
    increase = bottleneck.increase if increase is None else increase
    amount = parse_amount(blocker.kind, increase, field="increase")
    if blocker.kind == GPU and blocker.type in CAPACITY_CAUSES and amount % DEVICE_UNITS:
        raise InvalidRequest("increase", "is not a whole number of GPUs", "round it up")
    relief = (
        ProviderRelief(blocker, amount, bottleneck.providers[0])
        if bottleneck.providers
        else Relief(blocker, amount, bottleneck.like_node, bottleneck.add_nodes)
    )
    before = _Outcomes(bottleneck)
    after = _Outcomes(bottleneck)
    start = await _find_start(source, from_ms)
    before.follow_pending(start.state)
    if before.first_queued_ms:  # An increase can only help these if it is there when they arrive.
        from_ms = before.first_queued_ms - 1
        before = _Outcomes(bottleneck)
        start = await _find_start(source, from_ms)
        before.follow_pending(start.state)
        after.follow_pending(start.state)
    report = await evaluate(
        source,
        Overrides(relief=relief),
        start=start,
        progress=progress,
        observers=(before.add, after.add),
    )
    if not relief.applied:
        problem = f"the retained log has no requests that met the {bottleneck.description}"
        raise InvalidRequest("replay", problem, "analyze a more recent period")
    until_ms = max(until_ms, cast("int", report["to_ms"]))
    return ReplayEffect(
        blocker.kind,
        to_whole_units(blocker.kind, amount),
        max(from_ms, cast("int", report["from_ms"])),
        until_ms,
        before.finish(until_ms),
        after.finish(until_ms),
        (relief.applied, *ASSUMPTIONS),
    )


async def _find_start(source: LogSource, from_ms: int) -> StartingPoint:
    try:
        return await source.start(0, from_ms)
    except Compacted:
        return await source.start(0, 0)
