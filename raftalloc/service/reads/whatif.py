"""Simulate commands on a fork of the state, using the real state machine.

A fork is copied by serialization, so it shares nothing with the original. Each command is a
separate entry, encoded and decoded as on a replica. Advancing time applies a `Tick` at every
deadline, as a leader would. The results therefore match what the same entries would produce in the
cluster.

A fork limits its entries and events; `past_states.py` also enforces a time limit.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.evolve.cards import stop_watching
from raftalloc.core.model.commands import CommandEnvelope, Entry, Tick
from raftalloc.service import billing_zone, series

if TYPE_CHECKING:
    from raftalloc.core.model.commands import Command
    from raftalloc.core.model.events import EventRecord
    from raftalloc.core.model.records import Outcome
    from raftalloc.core.state.root import State

CopyRunner = Callable[["State", Callable[["State"], bytes]], bytes]
"""Calls a task with a copy of the state, which it may change, and returns its encoded result."""

ENTRIES_MAX: Final = 50_000
EVENTS_MAX: Final = 200_000
PROPOSER: Final = "what-if"


class TooMuch(Exception):
    """The simulation exceeded its entry or event limit."""


@dataclass(frozen=True, slots=True)
class StepResult:
    """The result of one step, ending at `at_ms`. `outcome` is None if it only advanced time."""

    index: int
    at_ms: int
    outcome: Outcome | None
    events: tuple[tuple[int, int, EventRecord], ...]
    """(index, time in ms, event), in order."""


def copy_state(state: State) -> State:
    return entries.decode_state(entries.encode_state(state))


def run_on_copy(state: State, task: Callable[[State], bytes]) -> bytes:
    return task(copy_state(state))


class Fork:
    """A copy of a state with its own simulated clock.

    Attributes:
        on_change: If set, it is called after each entry that has events.
    """

    def __init__(
        self,
        state: State,
        *,
        now_ms: int = 0,
        entries_max: int = 0,
        events_max: int = 0,
        is_copy: bool = False,
    ) -> None:
        """Copy the state in O(state), unless it `is_copy`. Start at the later of its time and `now_ms`.

        A limit of 0 selects the module default.
        """
        self.state = state if is_copy else copy_state(state)
        self.state.drop_wait_leases()
        stop_watching(self.state)
        self.now_ms = max(now_ms, state.now_ms)
        self.on_change: Callable[[], None] | None = None
        self._entries_max = self._entries_left = entries_max or ENTRIES_MAX
        self._events_max = self._events_left = events_max or EVENTS_MAX

    def submit(self, envelope: CommandEnvelope) -> StepResult:
        """Apply one command at the current time. Raises `TooMuch`."""
        applied = self._apply(envelope)
        events = self._timestamp_events(applied) + self._act_as_leader()
        return self._build_result(applied.outcomes[0], events)

    def advance(self, duration_ms: int) -> StepResult:
        """Advance the clock, firing each timer at its deadline. Raises `TooMuch`."""
        until_ms = self.now_ms + duration_ms
        events: list[tuple[int, int, EventRecord]] = []
        while True:
            times = machine.next_due_ms(self.state), series.next_due_ms(self.state, self.now_ms)
            due_ms = min(filter(None, times), default=0)
            if not due_ms or due_ms > until_ms:
                break
            self.now_ms = max(self.now_ms, due_ms)
            events += self._timestamp_events(self._apply(CommandEnvelope(Tick())))
            events += self._act_as_leader()
        self.now_ms = until_ms
        events += self._timestamp_events(self._apply(CommandEnvelope(Tick())))
        return self._build_result(None, events + self._act_as_leader())

    def step(self) -> StepResult | None:
        """Fire the next timer, or return None if there is none. Raises `TooMuch`."""
        due_ms = machine.next_due_ms(self.state)
        if not due_ms:
            return None
        self.now_ms = max(self.now_ms, due_ms)
        return self._build_result(
            None, self._timestamp_events(self._apply(CommandEnvelope(Tick())))
        )

    def _act_as_leader(self) -> list[tuple[int, int, EventRecord]]:
        """Set the calendar and book the occurrences that the leader would."""
        commands: list[Command] = [
            *billing_zone.due_calendars(self.state, self.now_ms),
            *series.due_extensions(self.state, self.now_ms),
        ]
        return [
            event
            for command in commands
            for event in self._timestamp_events(self._apply(CommandEnvelope(command)))
        ]

    def _apply(self, envelope: CommandEnvelope) -> machine.ApplyResult:
        """Apply a command after a round trip through the entry codec, as on a replica."""
        self._entries_left -= 1
        if self._entries_left < 0 or self._events_left < 0:
            raise TooMuch(
                f"the simulation would produce more than {self._entries_max} entries or {self._events_max} events"
            )
        entry = entries.decode_entry(
            entries.encode_entry(Entry(self.now_ms, PROPOSER, (envelope,)))
        )
        applied = machine.apply(self.state, entry, self.state.index + 1)
        self._events_left -= len(applied.events)
        if self.on_change and len(applied.events):
            self.on_change()
        return applied

    def _timestamp_events(self, applied: machine.ApplyResult) -> list[tuple[int, int, EventRecord]]:
        return [(self.state.index, self.now_ms, item) for item in applied.events]

    def _build_result(
        self, outcome: Outcome | None, events: list[tuple[int, int, EventRecord]]
    ) -> StepResult:
        return StepResult(self.state.index, self.now_ms, outcome, tuple(events))
