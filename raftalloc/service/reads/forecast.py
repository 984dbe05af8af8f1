"""When waiting requests would start: the state goes on by itself on a fork, until each has started or cannot.

It is what a what-if that only lets time pass would come to, by the code that the log is decided by (service/reads/whatif.py),
so the whole queue is foretold at once. A forecast is a function of the state alone, no clock and no chance: every
replica, at any later time, finds the same for the same index. So no estimate has to be kept to be judged afterwards.

What is taken for granted is named with every estimate (`assumptions`). Two of it are done to the fork before it goes
on: leases are renewed until the end of the duration, since holders do renew; and no further preemption begins, since
looking for victims every 15 seconds would be most of the steps there are.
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
"""Moments at which something falls due that a forecast looks at."""
LINES_MAX: Final = 20_000
"""Lines that wait, summed over those moments: each may be tried at each. It is what a forecast costs: some seconds."""
EVENTS_MAX: Final = 100_000

NOTHING_ENDS: Final = "NOTHING_ENDS"
WAIT_ENDS_FIRST: Final = "WAIT_ENDS_FIRST"
TOO_FAR: Final = "TOO_FAR"
NOT_READY: Final = "NOT_READY"
UNKNOWN_BECAUSE: Final = {
    NOTHING_ENDS: "nothing that runs is known to end before its wait is over: no duration was given",
    WAIT_ENDS_FIRST: "its wait is over before what is known to end makes room for it",
    TOO_FAR: "more would happen before its start than is looked at",
    NOT_READY: "it is still being worked out; ask again",
}
"""Why there is no estimate, in words."""

_ALWAYS: Final = (
    "nobody else asks for anything",
    "what runs ends when its duration does, not before; what has none runs on",
    "leases are renewed",
    "nodes, quotas and the settings of the queue stay as they are",
)
_NO_PREEMPTION: Final = "nobody is preempted who has not been told yet"


@dataclass(frozen=True, slots=True)
class Estimate:
    """When one request would start. start_ms 0: unknown, and `unknown` is why. index, at_ms: of the state it is of."""

    start_ms: int
    unknown: str
    index: int
    at_ms: int


@dataclass(frozen=True, slots=True)
class Forecast:
    """The starts of all that waited. over: when the wait of those that do not start ends.

    until_ms: how far it looked. back_ms: when the first thing was given back; 0: nothing was. is_whole: whether it went
    as far as a forecast goes; else no further than for who was wanted.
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
        """What it takes for granted, in words."""
        return (*_ALWAYS, _NO_PREEMPTION) if self.may_preempt else _ALWAYS

    def of(self, request_id: int) -> Estimate:
        """The estimate of one request that waited then; of any other nothing is known."""
        start_ms, unknown = self.starts.get(request_id, 0), ""
        if not start_ms:
            over_ms = self.over.get(request_id, 0)
            unknown = self._why_over(over_ms) if over_ms else TOO_FAR
        return Estimate(start_ms, unknown, self.index, self.at_ms)

    def packed(self) -> list[Any]:
        """As msgpack can have it."""
        numbers = [self.index, self.at_ms, self.until_ms, self.back_ms]
        lists = [*self.starts.items()], [*self.over.items()]
        return [*numbers, self.may_preempt, self.is_whole, *lists]

    @classmethod
    def unpacked(cls, values: Sequence[Any]) -> Forecast:
        """The inverse."""
        *numbers, starts, over = values
        return cls(*numbers, dict(starts), dict(over))  # type: ignore[call-arg]  # six of them

    def knows(self, request_ids: Iterable[int]) -> bool:
        """Whether it has looked far enough for these."""
        return self.is_whole or all(
            each in self.starts or each in self.over for each in request_ids
        )

    def _why_over(self, over_ms: int) -> str:
        return WAIT_ENDS_FIRST if 0 < self.back_ms <= over_ms else NOTHING_ENDS


def forecast(state: State, wanted: Iterable[int] = ()) -> Forecast:
    """Foretell the starts of all that waits, or until those wanted are known. Changes nothing.

    O(state), and as much as LINES_MAX and STEPS_MAX allow.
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
    """What has come of those that wait, so far."""

    def __init__(self, state: State, wanted: Iterable[int]) -> None:
        self.left: dict[int, None] = dict.fromkeys(state.queue.requests)
        self.wanted = dict.fromkeys(each for each in wanted if each in self.left)
        self.starts: dict[int, int] = {}
        self.over: dict[int, int] = {}
        self.back_ms = 0

    def go(self, fork: Fork) -> bool:
        """Until those wanted, or all, are known, or it goes too far; answers whether it went to the end."""
        had_wanted, lines_left = bool(self.wanted), LINES_MAX
        try:
            while self.left and lines_left > 0 and (self.wanted or not had_wanted):
                lines_left -= len(fork.state.queue.lines.by_shape)
                taken = fork.step()
                if taken is None:
                    return True
                self.note(taken)
        except TooMuch:
            return True  # what is left starts further away than is looked
        return not self.left or lines_left <= 0

    def note(self, taken: Taken) -> None:
        """One step of the fork."""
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
    """Let a fork be such that leases hold and nobody else is preempted."""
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
