"""Replay a trace on the state machine as a discrete-event simulation.

Time jumps to the next submission or timer. Each entry follows the same path as on a replica: it is
encoded, decoded and applied, and its events are encoded and hashed into the chain. The only extra
work is one statistics pass over the events.

Preempted tasks lose their progress, so their usage since the grant counts as wasted. Depending on
`on_preempt`, the agent resubmits at once for the full duration, as in the original traces ("ask");
the cluster requeues the task behind its preemptor ("requeue"); or the task is dropped ("end").
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from time import perf_counter
from typing import Final, Literal

from raftalloc.analytics.tally import Tally
from raftalloc.core import invariants, machine
from raftalloc.core.codec import entries
from raftalloc.core.model.commands import (
    LOWER_PRIORITY,
    Allocate,
    Command,
    CommandEnvelope,
    Entry,
    RegisterNode,
    SetQueue,
    SwitchRules,
    Tick,
)
from raftalloc.core.model.events import PREEMPTED, Ended, EventRecord, Granted
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.records import GRANTED
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.replay.offline.jobs import JobTracker
from raftalloc.replay.report import RunInfo
from raftalloc.replay.traces.fleet import NodeSpec
from raftalloc.replay.traces.workload import WAIT_MS, Submission, Workload

OnPreempt = Literal["ask", "requeue", "end"]
RESUBMIT: Final = "ask"
REQUEUE: Final = "requeue"
END: Final = "end"
ORIGIN_MS: Final = 1_000
"""Cluster time at the start of the trace. Not 0, which means "unset"."""
COMMANDS_MAX: Final = 10_000
"""Commands per entry, as on a replica."""
MEMBERS_MAX: Final = 20_000
"""Tasks per entry, which bounds the work between checks for an interrupt."""
PROPOSER: Final = "replay"

Progress = Callable[[int, int], None]
"""Progress callback: (tasks submitted, trace time in ms)."""


class PreemptionTracker:
    """Tracks work lost to preemption. `wasted_ms` holds amount x ms per resource kind."""

    def __init__(self, submissions: Iterable[Submission], on_preempt: OnPreempt = RESUBMIT) -> None:
        self.wasted_ms: Counter[str] = Counter()
        self.restarts = 0
        self._on_preempt = on_preempt
        self._requests: dict[tuple[str, int, Vector], Submission] = {}
        self._live: dict[int, tuple[Submission, int]] = {}
        for submission in submissions:
            command = submission.command
            key = (command.workflow_id, command.priority, command.demand)
            self._requests.setdefault(key, submission)

    def add(self, at_ms: int, events: Sequence[EventRecord]) -> list[Submission]:
        """Record an entry's events and return the requests that its victims resubmit."""
        resubmissions: list[Submission] = []
        for record in events:
            event = record.event
            if type(event) is Granted:
                key = (event.workflow_id, event.priority, event.demand)
                self._live[event.allocation_id] = (self._requests[key], at_ms)
            elif type(event) is Ended:
                submission, since_ms = self._live.pop(event.allocation_id)
                command = submission.command
                if event.reason == PREEMPTED:
                    for kind, amount in command.demand:
                        self.wasted_ms[kind] += amount * (at_ms - since_ms)
                    resubmissions.append(
                        Submission(at_ms, _single_member(command), submission.run_ms)
                    )
        self.restarts += len(resubmissions) if self._on_preempt != END else 0
        return resubmissions if self._on_preempt == RESUBMIT else []


def _single_member(command: Allocate) -> Allocate:
    """Build a request for a single member of the original request."""
    return Allocate(
        agent_id=command.agent_id,
        agent_type=command.agent_type,
        workflow_id=command.workflow_id,
        priority=command.priority,
        demand=command.demand,
        gpu_models=command.gpu_models,
        duration_ms=command.duration_ms,
        wait_ms=WAIT_MS,
        policy=command.policy,
    )


class OfflineReplay:
    """One offline replay. Its statistics are available after `run`.

    `queue` overrides the default queue settings.

    Attributes:
        blocks: Every encoded entry with its events, if `keep_blocks` is set.
        preemptions: The cost of preemption; None if preemption is off.
    """

    def __init__(
        self,
        fleet: Sequence[NodeSpec],
        workload: Workload,
        *,
        queue: SetQueue | None = None,
        keep_blocks: bool = False,
        on_preempt: OnPreempt = RESUBMIT,
    ) -> None:
        self.state = State.genesis()
        self.rules_version = RULES_VERSION
        self.tally = Tally()
        self.jobs = JobTracker()
        self.chain = entries.CHAIN_START
        self.index = 0
        self.events = 0
        self.submitted = 0
        self.acknowledged = 0
        self.lost = 0
        self.at_ms = ORIGIN_MS
        self.wall_s = 0.0
        self.blocks: list[bytes] = []
        self._keep_blocks = keep_blocks
        self._fleet = fleet
        self._workload = workload
        self._queue = queue
        self._resubmissions: list[Submission] = []
        preempts = queue is not None and queue.preemption == LOWER_PRIORITY
        self.preemptions = PreemptionTracker(workload.submissions, on_preempt) if preempts else None

    def run(self, progress: Progress, should_stop: Callable[[], bool]) -> bool:
        """Run the replay and return True, or False if it was stopped early."""
        self._register()
        start_time = perf_counter()
        finished = True
        for _ in self._submit_all():
            progress(self.submitted, self.at_ms - ORIGIN_MS)
            if should_stop():
                self.tally.usage.freeze_mean()
                finished = False
                break
        self.wall_s = perf_counter() - start_time
        return finished

    def run_info(self, *, policy: str, finished: bool) -> RunInfo:
        """Return the report inputs that do not come from events."""
        extras: dict[str, object] = {
            "jobs": self.jobs.summary(),
            "entries": self.index,
            "events": self.events,
            "chain": self.chain.hex(),
            "digest": entries.content_digest(self.state),
        }
        if self.preemptions is not None:
            extras["restarted"] = self.preemptions.restarts
            extras["wasted_ms"] = dict(self.preemptions.wasted_ms)
            dropped = self.tally.rejected.total() + self.tally.withdrawn.total()
            requested = self.submitted + self.preemptions.restarts
            extras["waiting"] = requested - self.tally.placed - dropped
        if self._keep_blocks:
            extras["violations"] = self.verify()
        return RunInfo(
            mode="embedded",
            policy=policy,
            speed=1.0,
            nodes=len(self._fleet),
            rows=self._workload.rows,
            submitted=self.submitted,
            skipped=dict(self._workload.skipped),
            acknowledged=self.acknowledged,
            lost=self.lost,
            wall_s=self.wall_s,
            trace_s=(self.at_ms - ORIGIN_MS) / 1000,
            interrupted=not finished,
            extras=extras,
        )

    def verify(self) -> list[str]:
        """Check the invariants and that the blocks reproduce the state; return violations."""
        violations = invariants.check(self.state)
        folded = State.genesis()
        chain = entries.CHAIN_START
        for data in self.blocks:
            block = entries.decode_block(data)
            chain = entries.next_chain(chain, block.index, block.entry, block.events)
            if chain != block.chain:
                violations.append(f"the hash chain is broken at index {block.index}")
            events = entries.decode_events(block.events)
            machine.fold(folded, events, index=block.index, at_ms=block.at_ms)
        if entries.content_digest(folded) != entries.content_digest(self.state):
            violations.append("replaying the events does not reproduce the final state")
        return violations

    def _register(self) -> None:
        self._apply_all(ORIGIN_MS, [SwitchRules(self.rules_version), *self._fleet_commands()])
        if self._queue is not None:
            self._apply(ORIGIN_MS, [self._queue], ())

    def _fleet_commands(self) -> list[Command]:
        return [
            RegisterNode(node.node_id, False, node.capacity, devices=node.devices, static=True)
            for node in self._fleet
        ]

    def _apply_all(self, at_ms: int, commands: Sequence[Command]) -> None:
        for first in range(0, len(commands), COMMANDS_MAX):
            self._apply(at_ms, commands[first : first + COMMANDS_MAX], ())

    def _submit_all(self) -> Iterator[None]:
        blocks = self._workload.batches(commands_max=COMMANDS_MAX, members_max=MEMBERS_MAX)
        for block in blocks:
            at_ms = ORIGIN_MS + block[0].at_ms
            yield from self._tick_until(at_ms)
            self._submit(at_ms, block)
            yield
        self.tally.usage.freeze_mean()
        # Drain the queue as tasks finish, without waiting for tasks that never end.
        horizon_ms = ORIGIN_MS + WAIT_MS
        while self._has_work():
            due_ms = self._next_ms()
            if not due_ms or due_ms >= horizon_ms:
                break
            self._step(due_ms)
            yield

    def _has_work(self) -> bool:
        """Return whether to continue after the last submission."""
        return bool(self.state.pending_count() or self._resubmissions)

    def _tick_until(self, at_ms: int) -> Iterator[None]:
        """Fire each timer due before `at_ms` at its own time, and release what has ended by then."""
        while True:
            due_ms = self._next_ms()
            if not (0 < due_ms < at_ms or self.jobs.next_release_ms() == at_ms):
                return
            self._step(due_ms)
            yield

    def _next_ms(self) -> int:
        """Return the time of the next resubmission, release or timer, or 0 if there is none."""
        times = machine.next_due_ms(self.state), self.jobs.next_release_ms()
        return self.at_ms if self._resubmissions else min(filter(None, times), default=0)

    def _step(self, due_ms: int) -> None:
        """Resubmit victims if there are any; otherwise release finished tasks and fire the timers."""
        resubmissions = self._resubmissions
        self._resubmissions = []
        at_ms = max(due_ms, self.at_ms)
        commands: Sequence[Command] = [each.command for each in resubmissions]
        commands = commands or self.jobs.take_releases(at_ms, COMMANDS_MAX) or [Tick()]
        self._apply(at_ms, commands, (), [each.run_ms for each in resubmissions])

    def _submit(self, at_ms: int, block: Sequence[Submission]) -> None:
        counts = [submission.command.count for submission in block]
        commands = [submission.command for submission in block]
        applied = self._apply(at_ms, commands, counts, [submission.run_ms for submission in block])
        self.submitted += sum(counts)
        for outcome in applied.outcomes:
            if outcome.status == GRANTED:
                granted = range(outcome.subject, outcome.subject + outcome.count)
                self.acknowledged += len(granted)
                self.lost += self.tally.count_missing(granted)

    def _apply(
        self,
        at_ms: int,
        commands: Sequence[Command],
        counts: Sequence[int],
        runs_ms: Sequence[int] = (),
    ) -> machine.ApplyResult:
        self.index += 1
        self.at_ms = at_ms
        envelopes = tuple(CommandEnvelope(command) for command in commands)
        entry = entries.encode_entry(Entry(at_ms, PROPOSER, envelopes))
        applied = machine.apply(self.state, entries.decode_entry(entry), self.index)
        events = entries.encode_events(applied.events)
        self.chain = entries.next_chain(self.chain, self.index, entry, events)
        if self._keep_blocks:
            block = entries.Block(self.index, at_ms, entry, events, self.chain)
            self.blocks.append(entries.encode_block(block))
        self.events += len(applied.events)
        self.tally.add(at_ms, applied.events, counts)
        for position, run_ms in enumerate(runs_ms):
            if run_ms:
                self.jobs.run_ms[applied.outcomes[position].subject] = run_ms
        self.jobs.add(at_ms, applied.events)
        if self.preemptions is not None:
            self._resubmissions += self.preemptions.add(at_ms, applied.events)
        return applied
