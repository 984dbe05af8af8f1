"""Run the agents against the state machine in simulated time, through the server's request conversion.

Agents act on whole minutes, ignore notices, and start a task again if the cluster ends it. Timers fire a few
milliseconds after a half minute.

Rules 5 repeat each failed victim search every 15 seconds, which would take minutes to simulate. So while
ticks only repeat searches, they come every `IDLE_TICK_MS`. The count of such searches is then a lower bound.
"""

import heapq
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

from raftalloc.api.v1.allocator_pb2 import AllocateRequest
from raftalloc.config.load import load_config
from raftalloc.core import machine
from raftalloc.core.model import commands, events
from raftalloc.core.model.records import REJECTED, Outcome
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries
from raftalloc.core.quota.agent_types import match_agent_type
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.server.convert.requests import parse_allocate
from raftalloc.server.wiring.bootstrap import initial_commands
from tools.bench.scheduling.backlog import DAY_MS, HOUR_MS, MINUTE_MS
from tools.bench.scheduling.week import workload
from tools.bench.scheduling.week.estimates import Estimates
from tools.bench.scheduling.week.ledger import Attempt, Ledger
from tools.bench.scheduling.week.workload import NIGHTLY_DRAW, WEEK_MS, Task

CONFIG: Final = Path(__file__).parent / "config" / "fleet.yaml"
START_MS: Final = 20_000 * DAY_MS
TICK_MS: Final = 30_000
IDLE_TICK_MS: Final = 20 * MINUTE_MS
LATE_MS: Final = 5
BACKLOG_DEPTH: Final = 2


@dataclass(frozen=True)
class Scenario:
    """The variant to run. With `estimate_every`, one in that many waits of over a minute is estimated."""

    seed: int
    has_backlog: bool = False
    rules: int = RULES_VERSION
    span_ms: int = WEEK_MS
    agent_id: Callable[[Task], str] = workload.generated_id
    has_distant_window: bool = True
    estimate_every: int = 0
    has_preemption: bool = True


class Week:
    """One run of a scenario."""

    def __init__(self, scenario: Scenario) -> None:
        self.state = State.genesis()
        self.ledger = Ledger()
        self.estimates = Estimates(scenario.estimate_every)
        self._scenario = scenario
        self._now_ms = START_MS
        self._tick_ms = TICK_MS
        self._agenda: list[tuple[int, int, Callable[[], object]]] = []
        self._sequence = count()
        self._backlog = workload.backlog(scenario.seed)
        self._apply(commands.SwitchRules(scenario.rules))
        for command in initial_commands(load_config(CONFIG, {}, embedded=True)):
            self._require(command)
        if not scenario.has_preemption:
            self._require(commands.SetQueue(preemption=commands.NO_PREEMPTION))
        self._series_id = self._book_nights()
        if scenario.has_distant_window:
            self._book_maintenance("postgres", 5 * DAY_MS + 10 * HOUR_MS)
        self._after(2 * DAY_MS, partial(self._book_maintenance, "cpu-1", DAY_MS + 10 * HOUR_MS))
        for at_ms, task in workload.arrivals(scenario.seed):
            self._after(at_ms, partial(self._submit, task))
        if scenario.has_backlog:
            self._after(0, self._refill_backlog)

    def run(self) -> Ledger:
        end_ms = START_MS + self._scenario.span_ms
        self._after(self._scenario.span_ms, partial(self._apply, commands.Tick()))
        while self._agenda and self._agenda[0][0] <= end_ms:
            due_ms = machine.next_due_ms(self.state) or end_ms
            tick_ms = due_ms + (LATE_MS - due_ms) % self._tick_ms
            self._now_ms = max(self._now_ms, min(tick_ms, self._agenda[0][0]))
            if tick_ms < self._agenda[0][0]:
                self._apply(commands.Tick())
            else:
                _, _, action = heapq.heappop(self._agenda)
                action()
        return self.ledger

    def _after(self, delay_ms: int, action: Callable[[], object]) -> None:
        at_ms = self._now_ms + delay_ms
        heapq.heappush(self._agenda, (at_ms - at_ms % MINUTE_MS, next(self._sequence), action))

    def _apply(self, command: commands.Command) -> Outcome:
        entry = commands.Entry(self._now_ms, "bench", (commands.CommandEnvelope(command),))
        applied = machine.apply(self.state, entry, self.state.index + 1)
        batch = [record.event for record in applied.events]
        idle_searches = self.ledger.idle_searches
        self.ledger.record(self._now_ms, batch)
        is_idle = bool(batch) and all(isinstance(event, events.Sought) for event in batch)
        is_polling = is_idle and self.ledger.idle_searches > idle_searches
        self._tick_ms = (
            IDLE_TICK_MS if is_polling and not self.state.allocations.victims else TICK_MS
        )
        self.estimates.record(self.state, entry, applied)
        for event in batch:
            if isinstance(event, events.Granted):
                self._on_started(self.ledger.attempts[int(event.workflow_id)])
            elif isinstance(event, events.Ended) and event.reason != events.RELEASED:
                attempt = self.ledger.attempts[int(event.workflow_id)]
                self._after(MINUTE_MS, partial(self._retry, attempt))
        return applied.outcomes[0]

    def _require(self, command: commands.Command) -> int:
        """Apply a command that must succeed, and return the ID of what it created."""
        outcome = self._apply(command)
        assert outcome.status != REJECTED, (command, outcome.rejection)
        return outcome.subject

    # The operator

    def _book_nights(self) -> int:
        series = commands.Reserve(
            agent_id=self._scenario.agent_id(NIGHTLY_DRAW),
            agent_type=NIGHTLY_DRAW.agent_type,
            workflow_id="nightly",
            priority=commands.MEDIUM,
            demand=tuple(workload.NIGHTLY_RESERVED.items()),
            start_ms=0,
            duration_ms=2 * HOUR_MS,
            cron="0 22 * * *",
            timezone="UTC",
        )
        series_id = self._require(series)
        nights_ms = range(22 * HOUR_MS, WEEK_MS, DAY_MS)
        self._require(ExtendSeries(series_id, tuple(START_MS + each for each in nights_ms)))
        for night_ms in nights_ms:
            self._after(night_ms + MINUTE_MS, partial(self._submit, NIGHTLY_DRAW))
        return series_id

    def _book_maintenance(self, supplier: str, ahead_ms: int) -> None:
        start_ms = self._now_ms + ahead_ms
        self._require(commands.Drain(supplier, 0, False, start_ms, HOUR_MS))

    # The agents

    def _submit(self, task: Task, parent: Attempt | None = None) -> None:
        request = AllocateRequest(
            agent_id=self._scenario.agent_id(task),
            workflow_id=str(len(self.ledger.attempts)),
            priority=f"PRIORITY_{commands.PRIORITY_NAMES[task.priority]}",
            resources=task.demand,
            duration_ms=task.duration_ms,
            wait_ms=HOUR_MS if task.is_draw else WEEK_MS,
            reservation_id=self._series_id if task.is_draw else 0,
        )
        attempt = Attempt(task, self._now_ms, parent)
        self.ledger.attempts.append(attempt)
        command = match_agent_type(self.state, parse_allocate(request, commands.BEST_FIT), "", ())
        attempt.request_id = self._require(command)
        self._after(2 * MINUTE_MS, partial(self._ask_for_estimate, attempt))

    def _ask_for_estimate(self, attempt: Attempt) -> None:
        if attempt in self.ledger.waiting:
            self.estimates.sample(self.state, attempt, self._now_ms)

    def _refill_backlog(self) -> None:
        while sum(each.task.is_backlog for each in self.ledger.waiting) < BACKLOG_DEPTH:
            self._submit(next(self._backlog))

    def _on_started(self, attempt: Attempt) -> None:
        is_orphan = attempt.parent is not None and attempt.parent not in self.ledger.running
        self._after(0 if is_orphan else attempt.task.run_ms, partial(self._finish, attempt))
        if attempt.task.is_backlog:
            self._after(MINUTE_MS, self._refill_backlog)

    def _finish(self, attempt: Attempt) -> None:
        if attempt not in self.ledger.running:
            return
        if attempt.task.nested:
            self._submit(attempt.task.nested, attempt)
            return
        for each in filter(None, (attempt, attempt.parent)):
            if grant := self.ledger.running.get(each):
                self._apply(commands.Release(grant.allocation_id, grant.token, grant.agent_id))

    def _retry(self, attempt: Attempt) -> None:
        is_wanted = attempt.parent is None or attempt.parent in self.ledger.running
        if is_wanted and not attempt.task.is_draw:
            self._submit(attempt.task, attempt.parent)
