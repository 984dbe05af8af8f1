"""Predict when pending requests will start by advancing time on a fork of the state.

The simulation uses the real state machine (`whatif.py`) and covers the whole queue at once. It
depends only on the state, so any replica can reproduce a forecast for the same index and estimates
need not be stored.

Every estimate lists its `assumptions`. Two require changes to the fork: leases last for their full
duration, since holders normally renew; and preemption is disabled, since a victim search every 15
seconds would dominate the simulation.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from raftalloc.core.model.commands import LOWER_PRIORITY, NO_PREEMPTION
from raftalloc.core.model.events import Ended, Granted, ReservationEnded, Withdrawn
from raftalloc.service.reads.whatif import Fork, TooMuch

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.core.state.root import State
    from raftalloc.service.reads.whatif import Taken

STEPS_MAX: Final = 5_000
"""Maximum number of deadlines to simulate."""
LINES_MAX: Final = 20_000
"""Maximum queue buckets summed over all steps. Each step may try every bucket, so this bounds a
forecast to a few seconds.
"""
EVENTS_MAX: Final = 100_000

NOTHING_ENDS: Final = "NOTHING_ENDS"
WAIT_ENDS_FIRST: Final = "WAIT_ENDS_FIRST"
TOO_FAR: Final = "TOO_FAR"
NOT_READY: Final = "NOT_READY"
UNKNOWN_BECAUSE: Final = {
    NOTHING_ENDS: "no allocation has a duration that ends before the request's wait timeout",
    WAIT_ENDS_FIRST: "the request's wait timeout expires before enough capacity is released",
    TOO_FAR: "the start is beyond the forecast's simulation limit",
    NOT_READY: "the estimate is still being computed; try again",
}
"""Display text for each reason that an estimate is unavailable."""

_ALWAYS: Final = (
    "no new requests arrive",
    "allocations run for their full duration, or indefinitely if they have none",
    "leases are renewed",
    "nodes, quotas and queue settings do not change",
)
_NO_PREEMPTION: Final = "no new preemptions start"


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
    """

    index: int
    at_ms: int
    until_ms: int
    back_ms: int
    may_preempt: bool
    is_whole: bool
    starts: dict[int, int]
    over: dict[int, int]

    @property
    def assumptions(self) -> tuple[str, ...]:
        """The forecast's assumptions, as display text."""
        return (*_ALWAYS, _NO_PREEMPTION) if self.may_preempt else _ALWAYS

    def of(self, request_id: int) -> Estimate:
        """Return a request's estimate. It is unknown if the request was not pending at `index`."""
        start_ms, unknown = self.starts.get(request_id, 0), ""
        if not start_ms:
            over_ms = self.over.get(request_id, 0)
            unknown = self._why_over(over_ms) if over_ms else TOO_FAR
        return Estimate(start_ms, unknown, self.index, self.at_ms)

    def packed(self) -> list[Any]:
        """Convert to a list that msgpack can encode."""
        numbers = [self.index, self.at_ms, self.until_ms, self.back_ms]
        lists = [*self.starts.items()], [*self.over.items()]
        return [*numbers, self.may_preempt, self.is_whole, *lists]

    @classmethod
    def unpacked(cls, values: Sequence[Any]) -> Forecast:
        """Rebuild a forecast from the result of `pack`."""
        *numbers, starts, over = values
        return cls(*numbers, dict(starts), dict(over))  # type: ignore[call-arg]  # six scalars

    def knows(self, request_ids: Iterable[int]) -> bool:
        """Return whether the simulation ran far enough for these requests."""
        return self.is_whole or all(
            each in self.starts or each in self.over for each in request_ids
        )

    def _why_over(self, over_ms: int) -> str:
        return WAIT_ENDS_FIRST if 0 < self.back_ms <= over_ms else NOTHING_ENDS


def forecast(state: State, wanted: Iterable[int] = ()) -> Forecast:
    """Predict starts for `targets`, or all pending requests, without modifying the state.

    Costs O(state), plus simulation bounded by `BUCKET_VISITS_MAX` and `STEPS_MAX`.
    """
    fork = Fork(state, entries_max=STEPS_MAX, events_max=EVENTS_MAX)
    may_preempt = fork.state.queue.settings.preemption == LOWER_PRIORITY
    _assume(fork.state)
    run = _Run(fork.state, wanted)
    is_whole = run.go(fork)
    return Forecast(
        index=state.index,
        at_ms=state.now_ms,
        until_ms=fork.now_ms,
        back_ms=run.back_ms,
        may_preempt=may_preempt,
        is_whole=is_whole,
        starts=run.starts,
        over=run.over,
    )


class _Run:
    """The progress of one forecast."""

    def __init__(self, state: State, wanted: Iterable[int]) -> None:
        self.left: dict[int, None] = dict.fromkeys(state.queue.requests)
        self.wanted = dict.fromkeys(each for each in wanted if each in self.left)
        self.starts: dict[int, int] = {}
        self.over: dict[int, int] = {}
        self.back_ms = 0

    def go(self, fork: Fork) -> bool:
        """Step until the targets are resolved or a limit is hit. Return False if stopped early."""
        had_wanted, lines_left = bool(self.wanted), LINES_MAX
        try:
            while self.left and lines_left > 0 and (self.wanted or not had_wanted):
                lines_left -= len(fork.state.queue.lines.by_shape)
                taken = fork.step()
                if taken is None:
                    return True
                self.note(taken)
        except TooMuch:
            return True  # The remaining requests start beyond the simulation limit.
        return not self.left or lines_left <= 0

    def note(self, taken: Taken) -> None:
        """Record the starts, timeouts and releases of one step."""
        for _, at_ms, item in taken.happened:
            match item.event:
                case Granted(request_id=ident) if ident in self.left:
                    self.starts[ident] = at_ms
                    self._known(ident)
                case Withdrawn(request_id=ident) if ident in self.left:
                    self.over[ident] = at_ms
                    self._known(ident)
                case Ended() | ReservationEnded():
                    self.back_ms = self.back_ms or at_ms

    def _known(self, ident: int) -> None:
        del self.left[ident]
        self.wanted.pop(ident, None)


def _assume(state: State) -> None:
    """Disable lease expiry and new preemptions on a forked state."""
    settings = state.queue.settings
    state.queue.settings = replace(settings, preemption=NO_PREEMPTION)
    for ident, waiting in state.queue.requests.items():
        if waiting.queued.lease_ttl_ms:
            state.queue.requests[ident].queued = replace(waiting.queued, lease_ttl_ms=0)
    table, leases = state.leases.table, state.leases
    leased = (table.columns["id"][: table.high] > 0) & (
        table.columns["expires_ms"][: table.high] > 0
    )
    for row in np.flatnonzero(leased).tolist():
        leases.set(row, "expires_ms", 0)
        leases.set(row, "lease_ttl_ms", 0)
        leases.watch(row)
