"""The harness for tests of the state machine.

After each entry `Harness` checks the invariants, and that fast-path, restored and event-folding replicas match
byte for byte.

With `oracle=True`, an independent model in `tests/core/oracle/` checks that each grant is safe, each rejection
is justified, and no pending request certainly fits.
"""

from raftalloc.core.evolve.dispatch import evolve
from raftalloc.core.machine import ApplyResult, apply, next_due_ms
from raftalloc.core.model.commands import CommandEnvelope, Entry, Origin, Release, SwitchRules, Tick
from raftalloc.core.model.events import Granted, RulesSwitched
from raftalloc.core.model.records import Outcome
from raftalloc.core.state.root import RULES_VERSION, State
from tests.core.oracle.checker import Oracle
from tests.core.oracle.views import check_views
from tests.core.support.replicas import AllReplicas

SECOND = 1_000
MINUTE = 60 * SECOND
HOUR = 60 * MINUTE
DAY = 24 * HOUR

_TICKS_MAX = 100_000


def new_state() -> State:
    """Return an empty state on the newest rules, for tests that call the core directly."""
    state = State.genesis()
    evolve(state, RulesSwitched(RULES_VERSION))
    return state


class Harness:
    """A state machine on a manual clock. Entry 1, at time 0, selects the rules.

    Args:
        setup: Commands to submit at `now_ms`.
        rules: The rules version.
        replicas: The class that cross-checks each entry, or None for large states and long searches.
        oracle: Whether the reference model checks each decision. It does not model placement specs,
            pools, node throttling, quota adjustments or reservation options.

    Attributes:
        history: Each entry with its event records.
        log: All events, in order.
        result: The result of the last entry.
    """

    def __init__(
        self, *setup, rules=RULES_VERSION, now_ms=1000, replicas=AllReplicas, oracle=False
    ):
        self.state = State.genesis()
        self.replicas = replicas() if replicas else None
        self.use_oracle, self._oracle, self._observed = oracle, Oracle(), 0
        self.history, self.log = [], []
        self.apply(0, [SwitchRules(rules)])
        self.now_ms = now_ms
        if setup:
            self.submit(*setup)

    def apply(self, at_ms, batch, origin=Origin()) -> ApplyResult:
        """Set the clock, then apply and check one entry of commands or envelopes."""
        envelopes = tuple(
            each if isinstance(each, CommandEnvelope) else CommandEnvelope(each, origin)
            for each in batch
        )
        entry, self.now_ms = Entry(at_ms, "r1", envelopes), at_ms
        apply_entry = self.replicas.apply if self.replicas else apply
        self.result = apply_entry(self.state, entry, self.state.index + 1)
        self.history.append((entry, self.result.events))
        self.log += [record.event for record in self.result.events]
        if self.use_oracle:
            self._oracle.observe(entry, self.result)
            self._observed += 1
            check_views(self.state, self.world)
        return self.result

    def submit(self, *batch, origin=Origin()) -> Outcome:
        """Apply one entry now, and return its last outcome."""
        return self.submit_at(self.now_ms, *batch, origin=origin)

    def submit_at(self, at_ms, *batch, origin=Origin()) -> Outcome:
        """Jump to `at_ms` and submit. Timers that were due in between fire late."""
        return self.apply(at_ms, batch, origin).outcomes[-1]

    def advance_and_submit(self, at_ms, *batch) -> Outcome:
        """Fire the timers before `at_ms` on time, then submit."""
        self.fire_timers(at_ms - 1)
        return self.submit_at(at_ms, *batch)

    def fire_timers(self, until_ms):
        """Tick at each deadline up to `until_ms`, as a leader does."""
        for _ in range(_TICKS_MAX):
            if not 0 < (due_ms := next_due_ms(self.state)) <= until_ms:
                return
            self.submit_at(max(self.now_ms, due_ms), Tick())
        raise AssertionError("the timers never settle")

    def advance_to(self, at_ms):
        """Move the clock, firing timers on time."""
        self.advance_and_submit(at_ms, Tick())
        self.fire_timers(at_ms)

    def advance(self, duration_ms):
        self.advance_to(self.now_ms + duration_ms)

    def release(self, *allocation_ids) -> Outcome:
        """Release allocations in one entry, as their holders."""
        grants = {grant.allocation_id: grant for grant in self.events(Granted)}
        return self.submit(
            *(Release(each, grants[each].token, grants[each].agent_id) for each in allocation_ids)
        )

    def events(self, *types):
        """Return all past events of these types."""
        return [event for event in self.log if isinstance(event, types)]

    def last_events(self, *types):
        """Return the last entry's events of these types."""
        return [record.event for record in self.result.events if isinstance(record.event, types)]

    def values(self, event_type, field):
        """Return one field of all past events of a type."""
        return [getattr(event, field) for event in self.events(event_type)]

    def live_grants(self):
        """Return the `Granted` event of each live allocation, oldest first."""
        row = self.state.allocations.row
        return [grant for grant in self.events(Granted) if row(grant.allocation_id) >= 0]

    def timed_events(self, event_type):
        """Return `(time, event)` for all past events of a type."""
        return [
            (entry.at_ms, record.event)
            for entry, records in self.history
            for record in records
            if isinstance(record.event, event_type)
        ]

    @property
    def entries(self):
        return [entry for entry, _ in self.history]

    @property
    def world(self):
        """The reference model, brought up to date with the events so far."""
        for entry, records in self.history[self._observed :]:
            self._oracle.follow(entry, records)
        self._observed = len(self.history)
        return self._oracle.world
