"""Batch commands into timestamped log entries, propose them and return their outcomes.

This is group commit: one entry is in flight at a time, and commands that arrive meanwhile form the
next. Batches grow with load, and a lone caller is never delayed.

A leader's first entry holds only `TakeLead` and, for a new cluster, the initial settings. It
extends leases by the time spent without a leader, so it must precede every other decision.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.core.codec import entries
from raftalloc.core.encoding.blocks import Asks, joined
from raftalloc.core.encoding.results import Outcomes
from raftalloc.core.fastpath.job_arrays import wanted
from raftalloc.core.model.commands import Asked, Entry, TakeLead
from raftalloc.errors import (
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftallocError,
    ReplicaFailed,
    Unavailable,
)
from raftalloc.service.fsm.engine import Decided
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.commands import Command
    from raftalloc.core.model.records import Outcome
    from raftalloc.core.query.allocation_columns import Grants
    from raftalloc.ports import Consensus
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine

logger = get_logger(__name__)

BATCH_COMMANDS_MAX: Final = 10_000
BATCH_BYTES_MAX: Final = 1 << 20
BATCH_MEMBERS_MAX: Final = 2_000
"""Maximum allocations requested per entry: about 0.2 s on the slow path, which is below the
election timeout. A single call is never split, so an array of 10,000 members is still one entry.
"""
TOGETHER_MEMBERS_MAX: Final = 4_000
"""The limit after a fast-path entry, since the next will probably take the fast path too. That is
about 50 times faster, and larger entries cost less per command.
"""
_ALONE_MAX: Final = 8
"""An entry still counts as fast-path with this many slow-path commands, such as `Tick`."""
QUEUE_COMMANDS_MAX: Final = 50_000


@dataclass(frozen=True, slots=True)
class Answer:
    """The outcomes of one `submit` call, in command order, with their entry's index and time.

    `granted[i]` holds the allocations that outcome i granted, renewed or resized, as of that entry.
    For a deduplicated retry, allocations that have since ended are omitted.
    """

    outcomes: Sequence[Outcome]
    index: int
    at_ms: int
    granted: Grants


@dataclass(frozen=True, slots=True)
class _Ticket:
    asked: Sequence[Asked]
    answered: asyncio.Future[Answer]

    @property
    def members(self) -> int:
        """Number of allocations requested."""
        return wanted(self.asked)


class Submitter:
    """The single writer of commands to the log. Bound to the event loop that creates it."""

    def __init__(
        self,
        *,
        engine: Engine,
        consensus: Consensus,
        clock: ClusterClock,
        replica_id: str,
        batch_commands: int = BATCH_COMMANDS_MAX,
        batch_bytes: int = BATCH_BYTES_MAX,
        queue_commands: int = QUEUE_COMMANDS_MAX,
        initial: Sequence[Command] = (),
    ) -> None:
        """Create a proposer.

        Beyond `queue_commands` pending commands, calls are shed with `Overloaded`. `initial` holds
        a new cluster's settings, proposed together with `TakeLead`.
        """
        self._engine = engine
        self._consensus = consensus
        self._clock = clock
        self._replica_id = replica_id
        self._batch_commands = batch_commands
        self._batch_bytes = batch_bytes
        self._queue_commands = queue_commands
        self._initial = tuple(Asked(command) for command in initial)
        self._queue: deque[_Ticket] = deque()
        self._waiting = 0
        self._members_max = BATCH_MEMBERS_MAX
        self._led_term = 0
        self._wake = asyncio.Event()
        self._closed: RaftallocError | None = None
        self._pump: asyncio.Task[None] | None = None

    @property
    def waiting(self) -> int:
        """Number of commands that are queued or in flight."""
        return self._waiting

    @property
    def has_lead(self) -> bool:
        """Whether this replica is leader and this term's `TakeLead` has been applied."""
        return self._consensus.is_leader and self._led_term == self._consensus.term

    def take_lead(self) -> None:
        """Propose `TakeLead` in the background if this leader has not done so in this term."""
        if self._consensus.is_leader and not self.has_lead:
            self._start()
            self._wake.set()

    async def submit(self, asked: Sequence[Asked]) -> Answer:
        """Propose 1 to `batch_commands` commands in one entry and wait for their outcomes.

        The caller sets the timeout. A call cancelled before its entry is built is not proposed.

        Raises:
            NotLeader, NoLeader, Overloaded, InvalidRequest: The commands were not applied.
            OutcomeUnknown: The commands may have been applied.
            ReplicaFailed: The replica has stopped.
        """
        if self._closed is not None:
            raise self._closed
        if not 1 <= len(asked) <= self._batch_commands:
            raise InvalidRequest(
                "requests", f"{len(asked)} commands", f"send 1 to {self._batch_commands} at once"
            )
        if not self._consensus.is_leader:
            raise self._no_lead()
        if self._waiting + len(asked) > self._queue_commands:
            raise Overloaded(
                f"{self._waiting} commands are waiting (limit {self._queue_commands}); try again later"
            )
        self._start()
        ticket = _Ticket(
            asked if isinstance(asked, Asks) else tuple(asked),
            asyncio.get_running_loop().create_future(),
        )
        self._queue.append(ticket)
        self._waiting += len(asked)
        self._wake.set()
        try:
            return await ticket.answered
        finally:
            self._waiting -= len(asked)

    async def close(self) -> None:
        """Fail queued calls and stop. An in-flight entry may still commit. Idempotent."""
        self._close(NoLeader(f"replica {self._replica_id} is stopping"))
        pump, self._pump = self._pump, None
        if pump is not None:
            pump.cancel()
            await asyncio.wait([pump])

    def _start(self) -> None:
        if self._pump is None:
            self._pump = asyncio.create_task(self._run(), name="submit")

    def _close(self, error: RaftallocError) -> None:
        self._closed = self._closed or error
        self._refuse_all(error)

    def _refuse_all(self, error: Exception) -> None:
        tickets = list(self._queue)
        self._queue.clear()
        _refuse_each(tickets, error)

    def _no_lead(self) -> Unavailable:
        leader_id = self._consensus.leader_id
        if leader_id and leader_id != self._replica_id:
            return NotLeader(leader_id)
        return NoLeader("the cluster currently has no leader")

    async def _run(self) -> None:
        """Propose queued commands, one entry at a time."""
        try:
            while True:
                await self._wake.wait()
                self._wake.clear()
                while self._queue or (self._consensus.is_leader and not self.has_lead):
                    if not self.has_lead and not await self._take_lead():
                        self._refuse_all(self._no_lead())
                        break
                    await self._engine.room()
                    await self._propose_batch()
        except ReplicaFailed as error:
            self._close(error)
        except Exception as error:  # noqa: BLE001 - any task error is fatal to the replica
            self._close(ReplicaFailed(f"replica {self._replica_id} has stopped: {error}"))
            self._engine.fail(error)

    async def _take_lead(self) -> bool:
        """Propose `TakeLead` and return whether it committed. If not, the next leader retries."""
        if not self._consensus.is_leader:
            return False
        term = self._consensus.term
        gap_ms = self._clock.take_lead(self._engine.state.now_ms)
        command = Asked(TakeLead(replica_id=self._replica_id, gap_ms=gap_ms))
        initial = () if self._engine.state.queue.was_set else self._initial
        try:
            await self._propose(self._encode((command, *initial)))
        except (Unavailable, OutcomeUnknown) as error:
            logger.warning("could not establish leadership", term=term, reason=str(error))
            return False
        self._led_term = term
        self._clock.took_lead(term)
        logger.info("established leadership", term=term, gap_ms=gap_ms)
        return True

    async def _propose_batch(self) -> None:
        tickets, data = self._gather()
        if not tickets:
            return
        try:
            decided = await self._propose(data)
        except asyncio.CancelledError:
            _refuse_each(
                tickets, OutcomeUnknown("the replica stopped while the entry was in flight")
            )
            raise
        except RaftallocError as error:
            _refuse_each(tickets, error)
            if isinstance(error, ReplicaFailed):
                raise
            return
        together = isinstance(decided.outcomes, Outcomes) and decided.outcomes.alone <= _ALONE_MAX
        self._members_max = TOGETHER_MEMBERS_MAX if together else BATCH_MEMBERS_MAX
        _answer_all(tickets, decided)

    async def _propose(self, data: bytes) -> Decided:
        decided = await self._consensus.propose(data)
        # None would mean that a new entry reused an index already in the event store.
        assert isinstance(decided, Decided), "the journal is behind the event store"
        return decided

    def _gather(self) -> tuple[list[_Ticket], bytes]:
        """Dequeue and encode as many proposals as fit one entry, dropping cancelled calls."""
        tickets: list[_Ticket] = []
        count = members = 0
        while self._queue:
            ticket = self._queue[0]
            if not ticket.answered.done():
                full = count + len(ticket.asked) > self._batch_commands
                members += ticket.members
                if tickets and (full or members > self._members_max):
                    break
                tickets.append(ticket)
                count += len(ticket.asked)
            self._queue.popleft()
        tickets = _in_sequence(tickets)
        data = self._encode_tickets(tickets)
        while len(data) > self._batch_bytes and len(tickets) > 1:
            half = len(tickets) // 2
            self._queue.extendleft(reversed(tickets[half:]))
            tickets = tickets[:half]
            data = self._encode_tickets(tickets)
        return tickets, data

    def _encode_tickets(self, tickets: list[_Ticket]) -> bytes:
        return self._encode(joined([ticket.asked for ticket in tickets]))

    def _encode(self, asked: Sequence[Asked]) -> bytes:
        at_ms = self._clock.stamp(self._engine.state.now_ms)
        return entries.encode_entry(Entry(at_ms=at_ms, proposer=self._replica_id, asked=asked))


def _in_sequence(tickets: list[_Ticket]) -> list[_Ticket]:
    """Sort each session's single-command calls by sequence number, as the fast path requires.

    Reordering is safe because the calls are concurrent. Other proposals keep their positions.
    """
    places: dict[int, list[int]] = {}
    for place, ticket in enumerate(tickets):
        if len(ticket.asked) == 1 and (session := ticket.asked[0].origin.session):
            places.setdefault(session, []).append(place)
    ordered = list(tickets)
    for its in places.values():
        calls = sorted((tickets[place] for place in its), key=_sequence)
        for place, ticket in zip(its, calls, strict=True):
            ordered[place] = ticket
    return ordered


def _sequence(ticket: _Ticket) -> int:
    return ticket.asked[0].origin.sequence


def _refuse_each(tickets: list[_Ticket], error: Exception) -> None:
    for ticket in tickets:
        if not ticket.answered.done():
            ticket.answered.set_exception(error)


def _part(outcomes: Sequence[Outcome], first: int, end: int) -> Sequence[Outcome]:
    return outcomes.part(first, end) if isinstance(outcomes, Outcomes) else outcomes[first:end]


def _answer_all(tickets: list[_Ticket], decided: Decided) -> None:
    row = 0
    for ticket in tickets:
        end = row + len(ticket.asked)
        if not ticket.answered.done():
            ticket.answered.set_result(
                Answer(
                    outcomes=_part(decided.outcomes, row, end),
                    index=decided.index,
                    at_ms=decided.at_ms,
                    granted=decided.granted.part(row, end),
                )
            )
        row = end
    assert row == len(decided.outcomes), "expected one outcome per command"
