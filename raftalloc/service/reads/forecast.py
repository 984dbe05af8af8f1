"""Predict when pending requests will start by advancing time on a fork of the state.

The simulation uses the real state machine (`whatif.py`) and covers the whole queue at once. It
depends only on the state, so any replica can reproduce a forecast for the same index and estimates
need not be stored.

Every estimate lists its `assumptions`. Two require changes to the fork: leases last for their full
duration, since holders normally renew; and preemption and reclaim stop once the running work is
past its minimum run time, since victim searches would dominate the simulation.
"""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

import msgpack
import numpy as np

from raftalloc.core.codec import entries
from raftalloc.core.model import records
from raftalloc.core.model.commands import (
    LOWER_PRIORITY,
    NO_PREEMPTION,
    NO_RECLAIM,
    CommandEnvelope,
    Entry,
    Origin,
)
from raftalloc.core.model.events import Ended, Granted, ReservationEnded, Sought, Withdrawn
from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.core.preemption.notices import SEARCH_INTERVAL_MS
from raftalloc.core.state.throttle.limits import Throttle
from raftalloc.service.reads.whatif import Fork, TooMuch, run_on_copy
from raftalloc.values.times import is_endless_wait

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.core.model.commands import Allocate
    from raftalloc.core.state.root import State
    from raftalloc.service.reads.whatif import CopyRunner, StepResult

STEPS_MAX: Final = 5_000
"""Maximum number of deadlines to simulate."""
BUCKET_VISITS_MAX: Final = 20_000
"""Maximum queue buckets summed over all steps. Each step may try every bucket, so this bounds a
forecast to a few seconds.
"""
EVENTS_MAX: Final = 100_000
SEARCHING_BUCKETS_MAX: Final = 64
"""With more queue buckets than this, no victim search is simulated."""
HYPOTHETICAL: Final = -1
"""Stands for the ID of a request that was not submitted."""

NOTHING_ENDS: Final = "NOTHING_ENDS"
WAIT_ENDS_FIRST: Final = "WAIT_ENDS_FIRST"
TOO_FAR: Final = "TOO_FAR"
NOT_READY: Final = "NOT_READY"
PAUSED: Final = "PAUSED"
REJECTED: Final = "REJECTED"
NO_HISTORY: Final = "NO_HISTORY"
UNKNOWN_REASONS: Final = {
    NOTHING_ENDS: "no work that would make room for the request is known to end while it waits",
    WAIT_ENDS_FIRST: "the request's wait timeout expires before enough capacity is released",
    TOO_FAR: "the start is beyond the forecast's simulation limit",
    NOT_READY: "the estimate is still being computed; try again",
    PAUSED: "scheduling is paused for recovery",
    REJECTED: "the request would be rejected instead of queued",
    NO_HISTORY: "too few runs of the current agent types have finished",
}
"""Display text for each reason that an estimate is unavailable."""

_BASE_ASSUMPTIONS: Final = (
    "no new requests arrive",
    "allocations run for their full duration, or indefinitely if they have none",
    "leases are renewed",
    "nodes, quotas and queue settings do not change",
)
_NO_PREEMPTION: Final = "no new preemptions start, apart from imminent ones"


@dataclass(frozen=True, slots=True)
class Estimate:
    """A request's predicted start, based on the state at `index` and `at_ms`.

    If `start_ms` is 0, `unknown` gives the reason.
    """

    start_ms: int
    unknown: str
    index: int
    at_ms: int


@dataclass(frozen=True, slots=True)
class Forecast:
    """Predicted start times for the pending requests.

    Attributes:
        until_ms: End of the simulated period.
        first_release_ms: When capacity was first released, or 0 if never.
        is_complete: False if the simulation stopped early, once its target requests were resolved.
        starts: Start time in ms by request id.
        timeouts: End of the wait in ms, for requests that do not start.
        unknown: The reason for all other requests, if they were not simulated.
    """

    index: int
    at_ms: int
    until_ms: int
    first_release_ms: int
    may_preempt: bool
    is_complete: bool
    starts: dict[int, int]
    timeouts: dict[int, int]
    unknown: str = ""

    @property
    def assumptions(self) -> tuple[str, ...]:
        """The forecast's assumptions, as display text."""
        return (*_BASE_ASSUMPTIONS, _NO_PREEMPTION) if self.may_preempt else _BASE_ASSUMPTIONS

    def estimate(self, request_id: int) -> Estimate:
        """Return a request's estimate. It is unknown if the request was not pending at `index`."""
        start_ms = self.starts.get(request_id, 0)
        unknown = ""
        if not start_ms:
            ends_ms = self.timeouts.get(request_id, 0)
            unknown = self._timeout_reason(ends_ms) if ends_ms else self.unknown or TOO_FAR
        return Estimate(start_ms, unknown, self.index, self.at_ms)

    def pack(self) -> list[Any]:
        """Convert to a list that msgpack can encode."""
        scalars = [self.index, self.at_ms, self.until_ms, self.first_release_ms]
        lists = [*self.starts.items()], [*self.timeouts.items()]
        return [*scalars, self.may_preempt, self.is_complete, *lists, self.unknown]

    @classmethod
    def unpack(cls, values: Sequence[Any]) -> Forecast:
        """Rebuild a forecast from the result of `pack`."""
        *scalars, starts, timeouts, unknown = values
        return cls(*scalars, dict(starts), dict(timeouts), unknown)  # type: ignore[call-arg]  # six scalars

    def covers(self, request_ids: Iterable[int]) -> bool:
        """Return whether the simulation ran far enough for these requests."""
        return self.is_complete or all(
            request_id in self.starts or request_id in self.timeouts for request_id in request_ids
        )

    def _timeout_reason(self, timeout_at_ms: int) -> str:
        if not 0 < self.first_release_ms <= timeout_at_ms:
            return NOTHING_ENDS
        return timeout_reason(timeout_at_ms - self.at_ms)


def timeout_reason(wait_ms: int) -> str:
    """Return the reason for a simulated timeout. An endless wait is stored as a very long one."""
    return NOTHING_ENDS if is_endless_wait(wait_ms) else WAIT_ENDS_FIRST


def encode_hypothetical(command: Allocate, principal: str) -> bytes:
    """Encode a request for `forecast`. Without a wait time, it waits for as long as it takes."""
    waiting = replace(command, wait_ms=command.wait_ms or DURATION_MS_MAX, renews_wait=False)
    return entries.encode_entry(Entry(0, "", (CommandEnvelope(waiting, Origin(principal)),)))


def submit_hypothetical(copy: State, request: bytes, now_ms: int) -> int:
    """Submit an encoded request to a copy of the state. Return its ID, or 0 if it is rejected."""
    fork = Fork(copy, now_ms=now_ms, is_copy=True)
    outcome = fork.submit(entries.decode_entry(request).envelopes[0]).outcome
    return outcome.subject if outcome and outcome.status != records.REJECTED else 0


def forecast(
    state: State,
    targets: Iterable[int] = (),
    request: bytes = b"",
    now_ms: int = 0,
    *,
    run: CopyRunner = run_on_copy,
) -> Forecast:
    """Predict starts for `targets`, or all pending requests, without modifying the state.

    With an encoded `request`, predict only its start if submitted at `now_ms`, as `HYPOTHETICAL`.
    Costs one copy, plus simulation bounded by `BUCKET_VISITS_MAX` and `STEPS_MAX`.
    """
    if state.recovery.paused_index:
        return _without_simulation(state.index, state.now_ms, {}, PAUSED)

    def predict(copy: State) -> bytes:
        found = (
            _forecast_hypothetical(copy, request, now_ms) if request else _simulate(copy, targets)
        )
        return bytes(msgpack.packb(found.pack()))

    return Forecast.unpack(msgpack.unpackb(run(state, predict)))


def _simulate(state: State, targets: Iterable[int]) -> Forecast:
    index = state.index
    at_ms = state.now_ms
    fork = Fork(state, entries_max=STEPS_MAX, events_max=EVENTS_MAX, is_copy=True)
    may_preempt = _may_preempt(state)
    apply_assumptions(fork.state)
    simulation = Simulation(fork.state, targets)
    is_complete = simulation.run(fork, BUCKET_VISITS_MAX)
    return Forecast(
        index=index,
        at_ms=at_ms,
        until_ms=fork.now_ms,
        first_release_ms=simulation.first_release_ms,
        may_preempt=may_preempt,
        is_complete=is_complete,
        starts=simulation.starts,
        timeouts=simulation.timeouts,
    )


def _without_simulation(
    index: int, at_ms: int, starts: dict[int, int], unknown: str = ""
) -> Forecast:
    return Forecast(index, at_ms, at_ms, 0, False, True, starts, {}, unknown)


def _forecast_hypothetical(state: State, request: bytes, now_ms: int) -> Forecast:
    index = state.index
    at_ms = state.now_ms
    request_id = submit_hypothetical(state, request, now_ms)
    if not request_id:
        return _without_simulation(index, at_ms, {}, REJECTED)
    if state.allocations.row(request_id) >= 0:
        return _without_simulation(index, at_ms, {HYPOTHETICAL: state.now_ms})
    found = _simulate(state, [request_id])
    starts, timeouts = (
        {HYPOTHETICAL: times[request_id]} if request_id in times else {}
        for times in (found.starts, found.timeouts)
    )
    return replace(found, index=index, starts=starts, timeouts=timeouts)


class Simulation:
    """The progress of one forecast."""

    def __init__(self, state: State, targets: Iterable[int]) -> None:
        self.unresolved: dict[int, None] = dict.fromkeys(state.queue.requests)
        self.targets = dict.fromkeys(
            request_id for request_id in targets if request_id in self.unresolved
        )
        self.starts: dict[int, int] = {}
        self.timeouts: dict[int, int] = {}
        self.first_release_ms = 0
        self.visits = 0

    def run(self, fork: Fork, visits_max: int) -> bool:
        """Step until the targets are resolved or a limit is hit. Return False if stopped early."""
        has_targets = bool(self.targets)
        searches_end_ms = fork.now_ms + fork.state.queue.settings.min_run_ms + SEARCH_INTERVAL_MS
        try:
            while (
                self.unresolved and self.visits < visits_max and (self.targets or not has_targets)
            ):
                buckets = len(fork.state.queue.buckets.by_key)
                if fork.now_ms > searches_end_ms or buckets > SEARCHING_BUCKETS_MAX:
                    _stop_preempting(fork.state)
                step = fork.step()
                if step is None:
                    return True
                self.visits += 1 if _tries_one_bucket(step) else buckets
                self.record(step)
        except TooMuch:
            return True  # The remaining requests start beyond the simulation limit.
        return not self.unresolved or self.visits >= visits_max

    def record(self, step: StepResult) -> None:
        """Record the starts, timeouts and releases of one step."""
        for _, at_ms, item in step.events:
            match item.event:
                case Granted(request_id=request_id) if request_id in self.unresolved:
                    self.starts[request_id] = at_ms
                    self._resolve(request_id)
                case Withdrawn(request_id=request_id) if request_id in self.unresolved:
                    self.timeouts[request_id] = at_ms
                    self._resolve(request_id)
                case Ended() | ReservationEnded():
                    self.first_release_ms = self.first_release_ms or at_ms

    def _resolve(self, request_id: int) -> None:
        del self.unresolved[request_id]
        self.targets.pop(request_id, None)


def _tries_one_bucket(step: StepResult) -> bool:
    """Return whether a step was an arrival or one failed victim search."""
    return bool(step.outcome) or [type(item.event) for _, _, item in step.events] == [Sought]


def _may_preempt(state: State) -> bool:
    settings = state.queue.settings
    return settings.preemption == LOWER_PRIORITY or settings.reclaim != NO_RECLAIM


def _stop_preempting(state: State) -> None:
    if _may_preempt(state):
        settings = state.queue.settings
        state.queue.settings = replace(settings, preemption=NO_PREEMPTION, reclaim=NO_RECLAIM)
        state.dormant_searches.requests.clear()


def apply_assumptions(state: State) -> None:
    """Disable lease expiry and rate limits on a forked state."""
    # Rate limits do not affect start times, and their timers would use up the steps.
    state.throttle = Throttle()
    for request_id, pending in state.queue.requests.items():
        if pending.queued.lease_ttl_ms:
            state.queue.requests[request_id].queued = replace(pending.queued, lease_ttl_ms=0)
    table = state.allocations.table
    allocations = state.allocations
    leased = (table.columns["id"][: table.high_water] > 0) & (
        table.columns["expires_ms"][: table.high_water] > 0
    )
    rows = np.flatnonzero(leased)
    table.columns["expires_ms"][rows] = table.columns["lease_ttl_ms"][rows] = 0
    allocations.deadline_index.refresh(rows)
