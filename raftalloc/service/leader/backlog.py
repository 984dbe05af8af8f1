"""Decide which waiting commands the leader sheds, and which it proposes first.

Shedding depends on the number of waiting commands, so a slow disk or a stalled process alone sheds only
the calls that are about to time out. A call is admitted or shed as a whole.

The leader fills each log entry from the highest rank down. Every fourth entry takes the oldest calls instead,
so admitted work cannot starve. Up to 256 CRITICAL and essential commands can join an entry that is otherwise
full. For a second after a small CRITICAL call, entries are full at 4,000 commands, which trades some
throughput for the latency of the next. Lower `queue_commands` to shorten the wait of LOW and MEDIUM calls.
While an entry of over 256 commands is being gathered or in flight, a small CRITICAL call outside an
`AllocateStream` is proposed at once in an *express entry*. At most two of those are in flight.

A batch is admitted or shed whole, at the rank of its highest row, and is shed before its rows are parsed. One
that combines new work with renewals or releases is shed as CRITICAL. If any row is below CRITICAL, the batch
waits with HIGH calls at best. Send each rank in its own batch to get exact treatment. A batch of over 256
releases is essential, but waits with HIGH calls, and does not count against small CRITICAL and essential
calls. Batches that wait to be parsed count only against other batches.
"""

from collections import deque
from dataclasses import dataclass
from itertools import accumulate
from typing import TYPE_CHECKING, Final

from raftalloc.core.columnar.columns import bounds
from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.fastpath.job_arrays import count_requested
from raftalloc.core.model.commands import (
    CRITICAL,
    HIGH,
    LOW,
    MEDIUM,
    PRIORITY_NAMES,
    Allocate,
    DelegateBudget,
    Migrate,
    Prioritize,
    Release,
    Reserve,
    Resize,
)
from raftalloc.core.model.throttling.throttle import AcquirePermit

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Sequence

    from raftalloc.core.model.commands import Command, CommandEnvelope
    from raftalloc.service.steps import Waker

ESSENTIAL: Final = CRITICAL + 1
"""The rank of commands that are not new work. New work has the rank of its priority."""
RANK_NAMES: Final = {**PRIORITY_NAMES, ESSENTIAL: "ESSENTIAL"}
QUEUE_SHARES: Final = {LOW: 0.25, MEDIUM: 0.5, HIGH: 0.75, CRITICAL: 1.0, ESSENTIAL: 2.0}
"""The backlog at which each rank is shed, as a multiple of the queue limit."""
FIFO_INTERVAL: Final = 4
"""One entry in this many is filled in arrival order, to prevent starvation."""
URGENT_COMMANDS_MAX: Final = 256
"""How many CRITICAL and essential commands may join an entry that is otherwise full."""

_PRIORITIZED: Final = (Allocate, Reserve)
_UNPRIORITIZED: Final = (Resize, Migrate, DelegateBudget, Prioritize)


def rank_commands(commands: Sequence[CommandEnvelope]) -> tuple[int, int]:
    """Return the rank at which a call is shed and the lane in which it waits.

    Both follow the highest row. They are capped for a mixed batch, so that adding a release to bulk
    work cannot crowd out renewals or delay CRITICAL calls. For the same reason, a large batch of
    releases waits with HIGH work.
    """
    if type(commands) is tuple and len(commands) == 1:
        rank = _rank_command(commands[0].command)
        return rank, rank
    ranks: list[int] = []
    if isinstance(commands, CommandColumns):
        for columns in commands.commands.columns.values():
            kind = columns.layout.record_type
            if kind is Release and columns.count == len(commands) > URGENT_COMMANDS_MAX:
                return ESSENTIAL, HIGH
            if kind in _PRIORITIZED:
                ranks += bounds(columns.column("priority"))
            else:
                ranks.append(MEDIUM if kind in _UNPRIORITIZED else ESSENTIAL)
    else:
        ranks = [_rank_command(envelope.command) for envelope in commands]
    lowest = min(ranks)
    highest = max(ranks)
    if lowest >= CRITICAL:
        return lowest, lowest
    return min(highest, CRITICAL), min(highest, HIGH)


def _rank_command(command: Command) -> int:
    if isinstance(command, _PRIORITIZED):
        return command.priority
    if isinstance(command, AcquirePermit):  # Never part of a columnar batch.
        return command.caller.priority
    return MEDIUM if isinstance(command, _UNPRIORITIZED) else ESSENTIAL


def should_shed(threshold: float, *, count: int, pending: int, limit: int) -> bool:
    """Check whether to shed a call of `count` commands while `pending` are queued or in flight."""
    # A call may overshoot a low threshold. Otherwise small calls would starve large ones.
    return pending >= threshold or pending + count > max(threshold, limit)


@dataclass(slots=True, eq=False)
class Proposal:
    """The commands of one call.

    Attributes:
        stream: Identifies calls that must stay in order, if any.
        bulk_releases: The number of commands, if they are a large batch of releases.
        is_urgent: Whether bulk work pauses for the call.
        is_blocked: For deferred new work, returns whether it still cannot start.
        entry_ended: Exists once the commands are in an entry, and is set when that is applied or fails.
        shed_timer: The slot and callback that shed the call shortly before its deadline.
    """

    commands: Sequence[CommandEnvelope]
    waker: Waker
    lane: int
    stream: str
    queued_ms: int
    principal: str = ""
    arrival: int = 0
    bulk_releases: int = 0
    is_urgent: bool = False
    is_blocked: Callable[[], bool] | None = None
    entry_ended: asyncio.Event | None = None
    shed_timer: tuple[float, Callable[[], None]] | None = None


class Backlog:
    """Waiting proposals, in one FIFO lane per rank."""

    def __init__(self) -> None:
        self._lanes: dict[int, deque[Proposal]] = {
            rank: deque() for rank in sorted(RANK_NAMES, reverse=True)
        }
        self._last_by_stream: dict[str, Proposal] = {}
        self._arrivals = 0
        self._entries = 0

    def __bool__(self) -> bool:
        return any(self._lanes.values())

    @property
    def has_critical(self) -> bool:
        return bool(self._lanes[CRITICAL])

    def has_commands(self, count: int) -> bool:
        """Return whether at least `count` commands are waiting."""
        sizes = (len(proposal.commands) for lane in self._lanes.values() for proposal in lane)
        return any(total >= count for total in accumulate(sizes))

    def delay_ms(self, now_ms: int) -> int:
        """Return how long the oldest proposal has waited."""
        return max((now_ms - lane[0].queued_ms for lane in self._lanes.values() if lane), default=0)

    def add(self, proposal: Proposal) -> None:
        """Queue a proposal, in a lower lane if it would overtake its own stream."""
        self._arrivals += 1
        proposal.arrival = self._arrivals
        if proposal.stream:
            previous = self._last_by_stream.get(proposal.stream, proposal)
            proposal.lane = min(proposal.lane, previous.lane)
            self._last_by_stream[proposal.stream] = proposal
        self._lanes[proposal.lane].append(proposal)

    def take(self, commands_max: int, members_max: int) -> list[Proposal]:
        """Remove the proposals for one entry, most urgent first, and drop cancelled calls."""
        self._entries += 1
        proposals: list[Proposal] = []
        count = members = 0
        while lane := self._next_lane():
            if not lane[0].waker.done():
                count += len(lane[0].commands)
                members += count_requested(lane[0].commands)
                if proposals and (count > commands_max or members > members_max):
                    break
                proposals.append(lane[0])
            self._pop(lane)
        return proposals

    def take_urgent(self, commands_max: int) -> list[Proposal]:
        """Remove small CRITICAL and essential calls, to add to an entry that `take` has filled."""
        proposals: list[Proposal] = []
        space = min(commands_max, URGENT_COMMANDS_MAX)
        for lane in (self._lanes[ESSENTIAL], self._lanes[CRITICAL]):
            # A stream may have an earlier message in the other lane.
            while lane and not lane[0].stream:
                size = max(len(lane[0].commands), count_requested(lane[0].commands))
                if size > space:
                    break
                space -= size
                proposals.append(lane.popleft())
        return [proposal for proposal in proposals if not proposal.waker.done()]

    def put_back(self, proposals: Sequence[Proposal]) -> None:
        """Undo the removal of the last proposals taken."""
        for proposal in reversed(proposals):
            self._lanes[proposal.lane].appendleft(proposal)
            if proposal.stream:
                self._last_by_stream.setdefault(proposal.stream, proposal)

    def drain(self) -> list[Proposal]:
        """Remove and return all proposals."""
        proposals = [proposal for lane in self._lanes.values() for proposal in lane]
        for lane in self._lanes.values():
            lane.clear()
        self._last_by_stream.clear()
        return proposals

    def _pop(self, lane: deque[Proposal]) -> None:
        proposal = lane.popleft()
        if self._last_by_stream.get(proposal.stream) is proposal:
            del self._last_by_stream[proposal.stream]

    def _next_lane(self) -> deque[Proposal] | None:
        lanes = filter(None, self._lanes.values())
        if self._entries % FIFO_INTERVAL:
            return next(lanes, None)
        return min(lanes, key=lambda lane: lane[0].arrival, default=None)
