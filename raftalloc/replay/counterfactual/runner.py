"""Compare a recorded log (the baseline) with a counterfactual run under other settings.

Both runs start from the same state and use the same metrics. The baseline folds the recorded
events. The counterfactual decides the same entries at the same indices and times, and its hash
chain is identical until the first difference. After that:

- Requests keep their arrival time, sender and constraints, apart from the overrides.
- Releases, renewals and other follow-ups keep their delay after the grant (see `matching`).
- Request and reservation ids are translated to those that this run assigned.
- The run generates its own ticks, so timers fire when due.
- Node, quota and leadership changes, including node losses and scaling, happen as recorded.
"""

import heapq
from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING, Final

from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.model.commands import (
    ORDER_NAMES,
    POLICY_NAMES,
    UNCHANGED,
    Allocate,
    ApplyQuotas,
    Cancel,
    CancelReservation,
    CloseSession,
    Command,
    CommandEnvelope,
    Entry,
    OpenSession,
    Origin,
    Prioritize,
    RenewWait,
    Reserve,
    SetQueue,
    Tick,
)
from raftalloc.core.model.events import (
    LEASE_EXPIRED,
    Granted,
    Queued,
    ReservationDefined,
    ReservationMade,
    Withdrawn,
)
from raftalloc.core.model.fleet.node_assignments import Rebind, ReplaceVictims
from raftalloc.core.model.fleet.pools import CREATE, SetPool
from raftalloc.core.model.quotas.quota_spec import ANY_VERSION
from raftalloc.core.model.rejections import UNKNOWN_QUOTA
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries
from raftalloc.core.model.throttling.throttle import AcquirePermit, DrawRate, SettlePermit
from raftalloc.core.query import views
from raftalloc.errors import DataDirectoryError, InvalidRequest, Rejected
from raftalloc.replay.counterfactual.matching import BaselineIndex, RequeueTracker, is_skipped
from raftalloc.replay.counterfactual.metrics import RunMetrics
from raftalloc.replay.counterfactual.quota_trial import QuotaMetrics, QuotaTrial
from raftalloc.replay.counterfactual.scaling import RecordedScaling

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.core.model.events import EventRecord
    from raftalloc.core.model.records import Outcome
    from raftalloc.core.state.root import State
    from raftalloc.replay.counterfactual.relief import Relief
    from raftalloc.replay.counterfactual.source import LogSource, StartingPoint

    Observer = Callable[[State, Entry, Sequence[EventRecord]], None]
    """Receives the state after each entry, the entry and its events."""

PROPOSER: Final = "evaluation"
ASSUMPTIONS: Final = (
    "requests arrive at their recorded times, regardless of other outcomes",
    "releases and renewals follow each grant after their recorded delays",
    "a request never granted in the log runs for its duration, or until the log ends",
    "node, quota and leader changes happen as recorded",
)


@dataclass(frozen=True, slots=True)
class Overrides:
    """The settings that differ in the counterfactual run.

    Attributes:
        policy: Placement policy for all requests; 0 keeps the recorded ones.
        queue: Queue settings. Fields left at their defaults keep the recorded values.
        trial: A quota adjustment rule to backtest.
        relief: More capacity or quota for a bottleneck.
    """

    policy: int = 0
    queue: SetQueue = field(default_factory=SetQueue)
    trial: QuotaTrial | None = None
    relief: Relief | None = None

    def queue_settings(self) -> dict[str, int]:
        """Return the overridden queue settings by name."""
        names = (item.name for item in fields(self.queue) if item.name != "initial")
        given = {name: getattr(self.queue, name) for name in names}
        return {name: value for name, value in given.items() if value != UNCHANGED}


class BaselineRun:
    """Folds the recorded events. Call `add_block` for each block, then `finish`."""

    def __init__(self, state: State, chain: bytes, quota: str = "") -> None:
        """Take ownership of `state`. `quota` names a quota to report on separately."""
        self.state = state
        self.chain = chain
        self.metrics = RunMetrics(state)
        self.quota = QuotaMetrics(quota)
        self.observer: Observer | None = None

    def add_block(self, block: entries.Block, records: Sequence[EventRecord]) -> None:
        """Fold one block. Raise DataDirectoryError if the hash chain is broken."""
        self.chain = entries.next_chain(self.chain, block.index, block.entry, block.events)
        if self.chain != block.chain:
            raise DataDirectoryError(f"the log is corrupt or incomplete at index {block.index}")
        machine.fold(self.state, records, index=block.index, at_ms=block.at_ms)
        if not is_skipped(records):
            entry = entries.decode_entry(block.entry)
            self.metrics.add(entry, records)
            self.quota.add(self.state, records)
            if self.observer:
                self.observer(self.state, entry, records)

    def finish(self, at_ms: int) -> None:
        """Close the metrics at the log's end time."""
        self.metrics.finish(at_ms)
        self.quota.advance(at_ms)


class CounterfactualRun:
    """Decides the recorded commands again. Call `add_block` for each block, then `finish`."""

    def __init__(
        self, state: State, chain: bytes, overrides: Overrides, baseline_index: BaselineIndex
    ) -> None:
        """Take ownership of `state`."""
        self.state = state
        self.chain = chain
        self.diverged_at = 0
        """Index of the first entry whose commands or events differ from the baseline, or 0."""
        self.metrics = RunMetrics(state)
        self._overrides = overrides
        self._baseline = baseline_index
        self._shared_id_limit = state.next_id
        self._from_baseline: dict[int, int] = {}
        self._to_baseline: dict[int, int] = {}
        self._rescheduled: dict[int, None] = {}
        self._requeues = RequeueTracker()
        self._scaling = RecordedScaling()
        self._follow_up_heap: list[tuple[int, int, int, CommandEnvelope]] = []
        self._follow_up_sequence = 0
        self.quota = QuotaMetrics(overrides.trial.quota if overrides.trial else "")
        self.observer: Observer | None = None

    def add_block(self, block: entries.Block, records: Sequence[EventRecord]) -> None:
        """Decide one baseline entry again, given the events that it originally produced."""
        if is_skipped(records):
            if not self.diverged_at:
                machine.fold(self.state, records, index=block.index, at_ms=block.at_ms)
                self.chain = block.chain
            return
        self._requeues.add_baseline_events(records)
        self._scaling.add_baseline_events(records)
        entry = entries.decode_entry(block.entry)
        if self._install_overrides(block.index, entry):
            self._diverge(block.index)
        if self.diverged_at:
            self._advance_to(entry.at_ms)
            self._cancel_lapsed(records, entry.at_ms)
            rows = [
                (row, self._translate(block.index, row, envelope))
                for row, envelope in enumerate(entry.envelopes)
            ]
            kept = [
                (row, replace(envelope, command=command))
                for row, envelope in rows
                if envelope is not None
                for command in self._scaling.translate(row, envelope.command)
            ]
        else:
            kept = [
                (row, self._with_overrides(envelope))
                for row, envelope in enumerate(entry.envelopes)
            ]
        if self.diverged_at and not kept:
            return
        index = max(block.index, self.state.index + 1)
        self._shared_id_limit = self._shared_id_limit if self.diverged_at else self.state.next_id
        decided = Entry(entry.at_ms, entry.proposer, tuple(envelope for _, envelope in kept))
        applied, data, events = self._apply(decided, index)
        if not self.diverged_at:
            self.chain = entries.next_chain(self.chain, index, data, events)
            if data != block.entry or events != block.events:
                self._diverge(block.index)
        self._map_ids(kept, applied, records)

    def finish(self, at_ms: int) -> None:
        """Run up to the log's end time and close the metrics."""
        if self.diverged_at:
            self._advance_to(at_ms + 1)
        self.metrics.finish(at_ms)
        self.quota.advance(at_ms)

    # Applying entries

    def _apply(self, entry: Entry, index: int) -> tuple[machine.ApplyResult, bytes, bytes]:
        """Apply an entry through the codec, as a replica does, and update the metrics."""
        data = entries.encode_entry(entry)
        applied = machine.apply(self.state, entries.decode_entry(data), index)
        self.metrics.add(entry, applied.events)
        self.quota.add(self.state, applied.events)
        if self.observer:
            self.observer(self.state, entry, applied.events)
        if self.diverged_at:
            self._reschedule(applied.events, entry.at_ms)
        return applied, data, entries.encode_events(applied.events)

    def _advance_to(self, at_ms: int) -> None:
        """Apply the rescheduled follow-ups and ticks that are due before `at_ms`."""
        while True:
            due_ms = machine.next_due_ms(self.state) or at_ms
            if self._follow_up_heap and self._follow_up_heap[0][0] <= min(due_ms, at_ms - 1):
                follow_up_ms, _, allocation_id, envelope = heapq.heappop(self._follow_up_heap)
                command = self._retarget(envelope.command, allocation_id)
                if command is None:
                    continue  # The allocation has already ended.
                self._apply_one(
                    max(follow_up_ms, self.state.now_ms),
                    CommandEnvelope(command, _without_idempotency(envelope.origin)),
                )
            elif due_ms < at_ms:
                self._apply_one(max(due_ms, self.state.now_ms), CommandEnvelope(Tick()))
            else:
                return

    def _apply_one(self, at_ms: int, envelope: CommandEnvelope) -> None:
        self._apply(Entry(at_ms, PROPOSER, (envelope,)), self.state.index + 1)

    def _install_overrides(self, index: int, entry: Entry) -> bool:
        """Apply missing queue and quota overrides ahead of requests; return whether any were."""
        if not any(isinstance(envelope.command, Allocate) for envelope in entry.envelopes):
            return False
        settings = self.state.queue.settings
        wanted = self._overrides.queue_settings()
        queue_matches = all(getattr(settings, name) == value for name, value in wanted.items())
        rule = self._overrides.trial.install_command(self.state) if self._overrides.trial else None
        relief = self._overrides.relief
        commands = (
            *(() if queue_matches else (self._overrides.queue,)),
            *((rule,) if rule else ()),
            *(relief.install_commands(self.state) if relief else ()),
        )
        if not commands:
            return False
        at_ms = max(self.state.now_ms, entry.at_ms)
        setup_entry = Entry(at_ms, PROPOSER, tuple(map(CommandEnvelope, commands)))
        self._apply(setup_entry, max(self.state.index + 1, index))
        return True

    def _diverge(self, index: int) -> None:
        if not self.diverged_at:
            self.diverged_at = index
            self.state.drop_wait_leases()  # Recorded renewals do not cover a longer wait.

    def _cancel_lapsed(self, records: Sequence[EventRecord], at_ms: int) -> None:
        """Cancel the requests whose callers stopped renewing in the baseline."""
        for item in records:
            if type(item.event) is Withdrawn and item.event.reason == LEASE_EXPIRED:
                request_id = self._translate_id(item.event.request_id)
                if pending := self.state.queue.requests.get(request_id):
                    cancel = Cancel(request_id, pending.queued.agent_id)
                    self._apply_one(
                        at_ms, CommandEnvelope(cancel, Origin(pending.queued.principal))
                    )

    # Translating baseline commands

    def _with_overrides(self, envelope: CommandEnvelope) -> CommandEnvelope:
        """Rewrite a command to respect the overrides."""
        command = envelope.command
        if isinstance(command, Allocate) and self._overrides.policy:
            # Explicit scorers would take precedence over the policy.
            terms = replace(command.terms, scorers=())
            policy = self._overrides.policy
            return CommandEnvelope(replace(command, policy=policy, terms=terms), envelope.origin)
        if isinstance(command, SetQueue):
            masked = {
                name: UNCHANGED
                for name, value in self._overrides.queue_settings().items()
                if getattr(command, name) not in (value, UNCHANGED)
            }
            # int fields only
            return CommandEnvelope(replace(command, **masked), envelope.origin)  # type: ignore[arg-type]
        if isinstance(command, ApplyQuotas) and self._overrides.trial:
            return CommandEnvelope(self._overrides.trial.preserve_rule(command), envelope.origin)
        if self._overrides.relief:
            return CommandEnvelope(self._overrides.relief.preserve(command), envelope.origin)
        return envelope

    def _translate(self, index: int, row: int, envelope: CommandEnvelope) -> CommandEnvelope | None:
        """Adapt a command to the diverged run; return None if it is unneeded or rescheduled."""
        envelope = self._with_overrides(envelope)
        command: Command | None = envelope.command
        if isinstance(
            command, Tick | OpenSession | CloseSession | RenewWait
        ) or self._baseline.is_no_op(index, row):
            return None
        if isinstance(command, DrawRate | AcquirePermit | SettlePermit):
            if not (self.state.rules.billed_calls and self.state.budgets.by_row):
                return None  # Calls affect allocation only by spending budgets.
            if command.caller.allocation_id:
                own_id = self._translate_id(command.caller.allocation_id)
                command = replace(command, caller=replace(command.caller, allocation_id=own_id))
        if isinstance(command, Allocate) and command.renews_wait:
            command = replace(command, renews_wait=False)
        allocation_id = getattr(command, "allocation_id", 0)
        if allocation_id:
            is_moved = allocation_id in self._rescheduled
            command = None if is_moved else self._retarget(envelope.command, allocation_id)
        elif isinstance(command, ApplyQuotas):
            command = without_versions(command)
        elif isinstance(command, Cancel | Prioritize):
            command = replace(command, request_id=self._translate_id(command.request_id))
        elif isinstance(command, SetPool) and command.version != CREATE:
            command = replace(command, version=ANY_VERSION)
        elif isinstance(command, CancelReservation | ExtendSeries) or (
            isinstance(command, Allocate) and command.reservation_id
        ):
            reservation_id = self._translate_reservation(command.reservation_id)
            command = replace(command, reservation_id=reservation_id)
        return (
            None
            if command is None
            else CommandEnvelope(command, _without_idempotency(envelope.origin))
        )

    def _retarget(self, command: Command, allocation_id: int) -> Command | None:
        """Point a command at this run's matching allocation; return None if it is not live."""
        live = views.allocation(self.state, self._translate_id(allocation_id))
        if live is None:
            return None
        if isinstance(command, Rebind):
            command = replace(command, running=tuple(map(self._translate_id, command.running)))
        elif isinstance(command, ReplaceVictims):
            command = replace(command, excluded=tuple(map(self._translate_id, command.excluded)))
        fields: dict[str, int] = {"allocation_id": live.allocation_id}
        if hasattr(command, "token"):
            fields["token"] = live.token
        return replace(command, **fields)  # type: ignore[arg-type]  # the command has these fields

    def _translate_id(self, baseline_id: int) -> int:
        """Translate a baseline id to this run's id, or 0 if it has no counterpart."""
        if baseline_id < self._shared_id_limit:
            return self._requeues.current_id(baseline_id)
        victim = self._requeues.baseline_victim(baseline_id)
        if victim:
            return self._translate_id(victim)
        base = self._baseline.owning_request(baseline_id)
        translated = self._from_baseline.get(base)
        return (
            0 if translated is None else self._requeues.current_id(translated + baseline_id - base)
        )

    def _translate_reservation(self, baseline_id: int) -> int:
        """Translate the id of a template, or of any node of a reservation; 0 if it has none."""
        if baseline_id < self._shared_id_limit:
            return baseline_id
        first_id = self._baseline.owning_request(baseline_id)
        occurrence = self._baseline.occurrence(first_id)
        if occurrence is None:
            return self._from_baseline.get(first_id, 0)
        template_id = self._translate_reservation(occurrence[0])
        end_ms = occurrence[1]
        template = self.state.templates.by_id.get(template_id)
        if template is None or not template.event.cron:
            return template_id  # The id of a conditional reservation stands for its booking.
        booked = (group[0].event for group in self.state.reservations.booked_by(template_id))
        return next((each.reservation_id for each in booked if each.end_ms == end_ms), 0)

    def _map_ids(
        self,
        kept: Sequence[tuple[int, CommandEnvelope]],
        applied: machine.ApplyResult,
        records: Sequence[EventRecord],
    ) -> None:
        """Pair the ids that both runs assigned in an entry, then reschedule its follow-ups."""
        baseline_ids = created_ids(records)
        for (row, envelope), outcome in zip(kept, applied.outcomes, strict=True):
            if (
                isinstance(envelope.command, Allocate | Reserve)
                and row in baseline_ids
                and _has_id(outcome)
            ):
                self._from_baseline[baseline_ids[row]] = outcome.subject
                self._to_baseline[outcome.subject] = baseline_ids[row]
        if self.diverged_at:
            self._reschedule(applied.events, self.state.now_ms)

    def _reschedule(self, records: Sequence[EventRecord], at_ms: int) -> None:
        """Reschedule the follow-ups of grants made at a different time than in the baseline."""
        for item in records:
            event = item.event
            if type(event) is Queued and event.again_of:
                self._on_requeued(event)
            if type(event) is not Granted:
                continue
            restarted_id = self._requeues.on_granted(event)
            if restarted_id:
                self._schedule_follow_ups(restarted_id, at_ms)
                continue
            base = self._to_baseline.get(event.request_id)
            if event.request_id < self._shared_id_limit:
                base = event.request_id
            if base is None:
                continue  # Not mapped yet, or never granted in the baseline.
            baseline_id = base + event.allocation_id - event.request_id
            self._requeues.link(event.allocation_id, baseline_id)
            granted_ms = self._baseline.granted_ms(baseline_id)
            if granted_ms and granted_ms != at_ms and baseline_id not in self._rescheduled:
                self._rescheduled[baseline_id] = None
                self._schedule_follow_ups(baseline_id, at_ms)

    def _schedule_follow_ups(self, baseline_id: int, at_ms: int) -> None:
        """Schedule an allocation's follow-ups at their recorded delays after `at_ms`."""
        granted_ms = self._baseline.granted_ms(baseline_id)
        for recorded_ms, envelope in self._baseline.follow_ups(baseline_id):
            self._follow_up_sequence += 1
            when = at_ms + recorded_ms - granted_ms
            heapq.heappush(
                self._follow_up_heap, (when, self._follow_up_sequence, baseline_id, envelope)
            )

    def _on_requeued(self, event: Queued) -> None:
        """Drop a victim's scheduled follow-ups. They are scheduled again when it restarts."""
        baseline_id = self._requeues.on_requeued(event, self._shared_id_limit)
        if baseline_id:
            self._rescheduled[baseline_id] = None
            self._follow_up_heap = [each for each in self._follow_up_heap if each[2] != baseline_id]
            heapq.heapify(self._follow_up_heap)


def without_versions(command: ApplyQuotas) -> ApplyQuotas:
    """Remove version preconditions: versions are log indices, which differ between runs."""
    nodes = tuple(replace(node, version=ANY_VERSION) for node in command.nodes)
    deleted = tuple((name, ANY_VERSION) for name, _ in command.deleted)
    return replace(command, nodes=nodes, deleted=deleted)


def created_ids(records: Sequence[EventRecord]) -> dict[int, int]:
    """Map each command's index to the id of the request or reservation that it created."""
    found: dict[int, int] = {}
    for item in records:
        if item.cause >= 0 and item.cause not in found:
            event = item.event
            if isinstance(event, Granted | Queued):
                found[item.cause] = event.request_id
            elif isinstance(event, ReservationMade | ReservationDefined):
                found[item.cause] = event.reservation_id
    return found


def _has_id(outcome: Outcome) -> bool:
    return outcome.rejection is None or bool(outcome.subject)


def _without_idempotency(origin: Origin) -> Origin:
    """Keep only the principal. Baseline retries have already been filtered out."""
    return Origin(origin.principal)


async def evaluate(
    history: LogSource,
    overrides: Overrides,
    *,
    index: int = 0,
    time_ms: int = 0,
    start: StartingPoint | None = None,
    progress: Callable[[int, int], None] = lambda _index, _at_ms: None,
    observers: tuple[Observer | None, Observer | None] = (None, None),
) -> dict[str, object]:
    """Run the baseline and the counterfactual, and return their statistics as JSON values.

    Both start at `start`, `index` or `time_ms`, by default at the oldest available state. The log is
    read twice; the second pass calls `progress` with each block's index and time. `observers` follow
    the baseline and the counterfactual.

    Raises:
        Compacted: The starting point is no longer stored.
        InvalidRequest: No entries follow the starting point.
        Rejected: The trial's quota never exists in the log.
    """
    start = start or await history.start(index, time_ms)
    first_index = start.state.index
    first_ms = start.state.now_ms
    baseline_index = BaselineIndex()
    last = 0
    async for block in history.blocks(first_index):
        baseline_index.add_block(block)
        last = block.index
    if not last:
        raise InvalidRequest(
            "since", "the log has no later entries", "use an earlier index or time"
        )
    counterfactual = CounterfactualRun(
        _copy_state(start.state), start.chain, overrides, baseline_index
    )
    quota = overrides.trial.quota if overrides.trial else ""
    baseline = BaselineRun(start.state, start.chain, quota)
    baseline.observer, counterfactual.observer = observers
    async for block in history.blocks(first_index):
        if block.index > last:
            break
        records = entries.decode_events(block.events)
        baseline.add_block(block, records)
        counterfactual.add_block(block, records)
        first_ms = first_ms or block.at_ms
        progress(block.index, block.at_ms)
    end_ms = baseline.state.now_ms
    if quota and not baseline.quota.seen:
        message = f"quota {quota} does not exist in this log"
        raise Rejected(UNKNOWN_QUOTA, message, field="quota", remedy="create the quota first")
    baseline.finish(end_ms)
    counterfactual.finish(end_ms)
    runs: dict[str, BaselineRun | CounterfactualRun] = {"lived": baseline, "other": counterfactual}
    statistics: dict[str, object] = {
        name: run.metrics.summarize(run.state) for name, run in runs.items()
    }
    if quota:
        statistics["quota"] = {name: run.quota.summarize(run.state) for name, run in runs.items()}
    return {
        "policy": POLICY_NAMES.get(overrides.policy, "as asked"),
        "queue_policy": ORDER_NAMES.get(overrides.queue.order, "as set"),
        "queue_settings": overrides.queue_settings(),
        "from_index": first_index + 1,
        "to_index": last,
        "from_ms": first_ms,
        "to_ms": end_ms,
        "arrivals": baseline_index.arrivals,
        "diverged_at": counterfactual.diverged_at,
        "same": not counterfactual.diverged_at and counterfactual.chain == baseline.chain,
        "chain": baseline.chain.hex(),
        **statistics,
        "assumptions": list(ASSUMPTIONS),
    }


def _copy_state(state: State) -> State:
    return entries.decode_state(entries.encode_state(state))
