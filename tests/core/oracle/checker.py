"""Check every event and outcome against the reference model.

Each event is checked before it is applied, so against the state in which it was decided. The oracle
does not predict the scheduler. It checks bounds: a grant must be safe, a rejection must be justified,
and after each entry no timer is overdue and no pending request certainly fits.
"""

from raftalloc.core.machine import ApplyResult
from raftalloc.core.model import commands, events, rejections
from raftalloc.core.model.commands import CommandEnvelope, Entry
from raftalloc.core.model.events import (
    DRAINING,
    LOST,
    BudgetDelegated,
    BudgetReached,
    BudgetRenewed,
    DelegationEnded,
    EventRecord,
    NodeMeasured,
)
from raftalloc.core.model.events.preemption import FOR_CLOSED_WINDOW, FOR_NODE
from raftalloc.core.model.fleet.cards import CardsWatched
from raftalloc.core.model.fleet.drains import DrainTried
from raftalloc.core.model.quotas.calendars import next_period_start
from raftalloc.core.model.records import DONE, GRANTED, QUEUED, REJECTED, Outcome
from raftalloc.core.scheduler.backfill.own_limits import ROUTINE_EVENTS
from tests.core.oracle import admission, migration, planned_starts, preemption, reservations
from tests.core.oracle.queue_order import Pending
from tests.core.oracle.reference import Request, World
from tests.core.oracle.rejections import (
    IDEMPOTENCY_CODES,
    check_blocked,
    check_rejection,
    check_waiting_draw,
)

KEPT_MS = 600_000
"""The minimum retention of an outcome."""
FORGOTTEN_MS = 86_400_000
"""After this long, an idempotency key can be used again."""

QUEUEABLE_CODES = (rejections.NO_CAPACITY, rejections.QUOTA_EXCEEDED, rejections.BUDGET_EXCEEDED)

Attempt = tuple[int, int, str, str]


class Oracle:
    """Call `observe` with each entry."""

    def __init__(self) -> None:
        self.world = World()
        self.attempts: dict[Attempt, tuple[CommandEnvelope, Outcome, int]] = {}
        self.used_ids: set[int] = set()
        self.queue_set = False
        self.gang_members_left, self.respected_plans = 0, []
        self.requeue = preemption.RequeueChecker()

    def observe(self, entry: Entry, applied: ApplyResult) -> None:
        self.world.past.pass_time(entry.at_ms)
        for record in applied.events:
            envelope = entry.envelopes[record.cause] if record.cause >= 0 else None
            try:
                self._check(record.event, envelope)
            except AssertionError as error:
                error.add_note(f"at {self.world.now_ms}: {record.event}")
                raise
            self.world.apply(record.event)
            self.world.record_usage()
        assert not self.gang_members_left, "a gang started in part"
        self.requeue.check_settled()
        for row, (envelope, outcome) in enumerate(
            zip(entry.envelopes, applied.outcomes, strict=True)
        ):
            self._check_outcome(envelope, outcome, [r for r in applied.events if r.cause == row])
        self._check_timers()
        reservations.check_guarantees(self.world)
        reservations.check_imposed_ends(self.world)
        self._check_no_pending_request_fits()
        if not all(isinstance(record.event, ROUTINE_EVENTS) for record in applied.events):
            planned_starts.check_no_idle_capacity(self.world)

    def follow(self, entry: Entry, records) -> None:
        """Update the model without checking the entry."""
        self.world.past.pass_time(entry.at_ms)
        for record in records:
            self.world.apply(record.event)

    def _check(self, event: events.Event, envelope: CommandEnvelope | None) -> None:
        world = self.world
        match event:
            case events.Granted():
                self._check_grant(event, envelope)
            case events.Ended():
                self._check_end(event, envelope)
            case events.Queued(again_of=victim) if victim:
                self._new_id(event.request_id)
                self.requeue.check_queued(world, event)
            case events.Queued():
                self._new_id(event.request_id, event.started)
                assert 0 <= event.started < event.count
                assert not (event.gang and event.started)
                if event.reservation_id:
                    check_waiting_draw(world, event)
                else:
                    check_blocked(world, envelope.command, None)
            case events.Renewed() if envelope and isinstance(
                envelope.command, commands.CancelReservation
            ):
                assert event.ends_ms == world.live[event.allocation_id].preempt_ms
            case events.Renewed() if world.is_substitute(world.live[event.allocation_id], event):
                live = world.live[event.allocation_id]
                assert preemption.is_outranked_by_due_work(world, live)
                assert event.expires_ms == min(live.expires_ms, event.ends_ms)
            case events.Renewed():
                live = world.live[event.allocation_id]
                assert event.expires_ms >= live.expires_ms, "a renewal shortened a lease"
                is_lifted = live.has_imposed_end and not event.ends_ms
                assert is_lifted or event.ends_ms >= live.ends_ms, "a renewal shortened a run"
                assert envelope is not None or live.has_imposed_end, "a requested end was moved"
                assert not (event.ends_ms and event.expires_ms > event.ends_ms)
            case events.Resized():
                migration.check_resize(world, event, envelope)
                self._check_device_units(event)
            case events.Withdrawn():
                pending = world.waiting[event.request_id]
                assert event.count == pending.queued.count - pending.started
                if event.reason == events.DEADLINE:
                    assert pending.queued.deadline_ms <= world.now_ms
                if event.reason == events.RESERVATION_ENDED:
                    assert pending.queued.reservation_id not in (0, *world.reservations)
            case DrainTried():
                migration.check_drain_attempt(world, event, envelope)
            case NodeMeasured():
                world.check_load_event(event, envelope.command if envelope else None)
            case CardsWatched():
                world.check_watch(event, envelope.command if envelope else None)
            case events.Aged():
                world.check_aged(event)
            case events.QueueSet():
                assert envelope is not None
                assert event != world.queue or not self.queue_set, "the settings did not change"
                self.queue_set = True
            case events.PastReset():
                begins_ms = next_period_start(event.reset, world.past.since_ms)
                assert world.past.reset == event.reset
                assert begins_ms <= world.now_ms
            case events.Promised():
                planned_starts.check_plan(world, event)
            case events.PromiseDropped():
                planned_starts.check_dropped(world, world.plans[event.request_id])
            case events.Unpromised():
                planned_starts.check_failed_search(world, event)
            case events.Sought():
                assert not 0 < event.next_ms <= world.now_ms
                assert event.request_id in world.waiting
            case events.Preempting():
                preemption.check_victim(world, event, envelope.command if envelope else None)
                preemption.check_needed(world, event)
            case BudgetReached() | BudgetRenewed():
                world.check_budget_event(event)
            case BudgetDelegated() | DelegationEnded():
                if isinstance(event, BudgetDelegated):
                    self._new_id(event.delegation_id)
                world.check_delegation_event(event, envelope)
            case events.Stayed():
                assert world.live[event.allocation_id].replacement
            case events.Spared():
                assert world.live[event.allocation_id].preempt_ms, "spared without a notice"
            case events.Refused():
                assert envelope is not None
                check_rejection(world, event, envelope)
            case events.NodeRemoved():
                on_it = [
                    w for w in world.reservations.values() if event.node_id in w.made.suppliers
                ]
                taken = [x for x in world.live.values() if event.node_id in x.grant.suppliers]
                assert not taken, "a node was removed under an allocation"
                assert not on_it, "a node was removed under a reservation"
            case events.QuotaDeleted():
                charged = [q for _, _, q, _ in world.charges(None) if q == event.name]
                booked = [w for w in world.reservations.values() if w.made.agent_type == event.name]
                below = [q for q in world.quotas.values() if q.parent == event.name]
                assert [*charged, *booked, *below] == [], "a quota in use was deleted"
                if event.unused:
                    assert world.quotas[event.name].implicit, "a configured quota was collected"
                    waiting_types = [p.queued.agent_type for p in world.waiting.values()]
                    assert event.name not in waiting_types, "an awaited quota was collected"
            case events.QuotaSet():
                assert event.name == "root" or event.parent in world.quotas
            case _:
                if isinstance(event, events.ReservationMade):
                    self._new_id(event.reservation_id)
                reservations.check_event(world, event)

    def _new_id(self, item_id: int, started: int = 0) -> None:
        if not started:
            assert item_id not in self.used_ids, f"id {item_id} was given twice"
        self.used_ids.add(item_id)

    def _check_grant(self, event: events.Granted, envelope: CommandEnvelope | None) -> None:
        world, pending = self.world, self.world.waiting.get(event.request_id)
        assert event.token == world.token + 1, "tokens rise by one"
        assert event.allocation_id not in world.live
        assert event.allocation_id not in world.ended
        self._check_device_units(event)
        if pending is None:
            self._new_id(event.allocation_id)
        if event.replaces:
            migration.check_replacement(world, event, envelope)
            return
        source = pending.queued if pending else envelope.command
        since_ms = pending.since_ms if pending else world.now_ms
        assert event.waited_ms == world.now_ms - since_ms
        preemption.check_saved_request(event, source, since_ms)
        expires_ms = world.now_ms + source.lease_ttl_ms if source.lease_ttl_ms else 0
        assert event.expires_ms == min(expires_ms, event.ends_ms or expires_ms)
        if event.reservation_id:
            reservations.check_draw(world, event, source)
            return
        if not self.gang_members_left:  # A gang is decided once, before its first member.
            self.gang_members_left = admission.members_of(source)
            self.respected_plans = admission.respected_plans(world, source)
            admission.check_end_time(world, event, source)
            if event.request_id not in world.plans or not world.plans[event.request_id].held:
                turn = pending and preemption.earliest_turn(world, pending)
                planned_starts.check_head_protected(world, turn.queued if turn else source, event)
                if turn:
                    self._check_order(turn)
        self.gang_members_left -= 1
        admission.check_placement(world, event, Request.of(source), self.respected_plans)
        assert world.over_limits(Request.of(source), 1, event.ends_ms) == []
        # Budgets ignore an imposed end.
        assert world.over_budget(Request.of(source), 1, admission.end_of(world, source)) == []

    def _check_order(self, pending: Pending) -> None:
        """No request that ranks higher may fit instead."""
        rank = self.world.rank(pending)
        for item_id, other in self.world.bucket_heads().items():
            if other.queued.reservation_id:
                continue
            assert self.world.rank(other) >= rank or not admission.must_start(
                self.world, other.queued
            ), f"{item_id} was passed over"

    def _check_device_units(self, event: events.Granted | events.Resized) -> None:
        gpu = dict(event.demand).get("gpu", 0)
        assert sum(units for _, units in event.devices) == gpu

    def _check_end(self, event: events.Ended, envelope: CommandEnvelope | None) -> None:
        world = self.world
        live = world.live[event.allocation_id]
        grant = live.grant
        assert (event.agent_id, event.workflow_id) == (grant.agent_id, grant.workflow_id)
        assert event.node_id == grant.node_id
        command = envelope.command if envelope else None
        match event.reason:
            case events.MIGRATED:
                assert live.replacement in world.live
                due = 0 < live.migrate_ms <= world.now_ms
                assert due or isinstance(command, commands.Release)
            case events.MIGRATION_UNDONE:
                assert 0 < live.migrate_ms <= world.now_ms or any(
                    world.rows[each].state == LOST or world.rows[each].silent
                    for each in grant.suppliers
                )
            case events.RELEASED:
                assert not live.replacement
                assert isinstance(command, commands.Release)
                assert command.allocation_id == event.allocation_id
                assert command.token == grant.token
                assert command.agent_id == grant.agent_id
            case events.LEASE_EXPIRED:
                assert 0 < live.expires_ms <= world.now_ms
                assert not 0 < live.preempt_ms <= world.now_ms
                assert not 0 < live.ends_ms <= world.now_ms
            case events.DURATION_ENDED:
                assert not live.has_imposed_end, "an imposed end came without a notice"
                assert 0 < live.ends_ms <= world.now_ms
            case events.PREEMPTED:
                assert 0 < live.preempt_ms <= world.now_ms
                self.requeue.note_victim(live)
            case events.NODE_REMOVED:
                assert isinstance(command, commands.RemoveNode)
                assert command.force
                assert command.node_id in grant.suppliers
                if live.preempt_ms:
                    self.requeue.note_victim(live)
            case events.DRAINED | events.RESERVATION_ENDED if live.preemptor in (
                FOR_NODE,
                FOR_CLOSED_WINDOW,
            ):
                assert live.preempt_ms <= world.now_ms
                self.requeue.note_victim(live)
            case events.DRAINED:
                drained = [world.rows[s] for s in grant.suppliers]
                assert any(
                    r.state == DRAINING and 0 < r.deadline_ms <= world.now_ms for r in drained
                )
            case _:
                assert event.reason == events.RESERVATION_ENDED
                assert grant.reservation_id

    def _check_outcome(
        self, envelope: CommandEnvelope, outcome: Outcome, caused: list[EventRecord]
    ) -> None:
        emitted = [h.event for h in caused]
        if outcome.status == REJECTED:
            assert outcome.rejection is not None
        else:
            granted = [e for e in emitted if isinstance(e, events.Granted)]
            if outcome.status == GRANTED and not outcome.replayed:
                assert [g.allocation_id for g in granted] == list(
                    range(outcome.subject, outcome.subject + outcome.count)
                )
                assert outcome.token == granted[0].token
            if outcome.status == QUEUED and not outcome.replayed:
                assert outcome.rejection is not None
                assert envelope.command.reservation_id or outcome.rejection.code in QUEUEABLE_CODES
            assert outcome.status in (GRANTED, QUEUED, DONE)
        origin = envelope.origin
        if origin.key or origin.session:
            self._check_retry(envelope, outcome, emitted)

    def _check_retry(
        self, envelope: CommandEnvelope, outcome: Outcome, emitted: list[events.Event]
    ) -> None:
        """A retry has no effect, and returns the first outcome or an idempotency error."""
        origin = envelope.origin
        attempt = (origin.session, origin.sequence, origin.key, origin.key and origin.principal)
        code = outcome.rejection.code if outcome.rejection else ""
        first = self.attempts.get(attempt)
        if origin.key and isinstance(envelope.command, commands.OpenSession):
            # Its key is stored apart, so that another command can still use it.
            attempt = (*attempt, "open")
            first = self.attempts.get(attempt, first)
        of_token = outcome.rejection is not None and outcome.rejection.field == "token"
        if code in IDEMPOTENCY_CODES and not of_token and not outcome.replayed:
            assert [type(e) for e in emitted] == [events.Refused], "a rejected retry had an effect"
            if code == rejections.KEY_EXPIRED and first and not origin.session:
                assert self.world.now_ms - first[2] >= KEPT_MS, "a key expired before its time"
            if code == rejections.KEY_REUSED:
                assert first is not None
                assert first[0] != envelope
            return
        if first is not None and origin.key and self.world.now_ms - first[2] > FORGOTTEN_MS:
            first = None
        if first is None:
            assert not outcome.replayed
            self.attempts[attempt] = (envelope, outcome, self.world.now_ms)
            return
        assert outcome.replayed, "a command was applied twice"
        assert emitted == []
        assert first[0].command == envelope.command
        then, now = first[1], outcome
        assert (then.status, then.subject, then.count, then.token, then.rejection, then.index) == (
            now.status, now.subject, now.count, now.token, now.rejection, now.index
        )  # fmt: skip

    def _check_timers(self) -> None:
        world = self.world
        for item_id, live in world.live.items():
            assert not 0 < live.deadline_ms <= world.now_ms, f"allocation {item_id} is overdue"
        for item_id, pending in world.waiting.items():
            assert pending.queued.deadline_ms > world.now_ms, f"request {item_id} is overdue"
        for item_id, reservation in world.reservations.items():
            assert reservation.made.end_ms > world.now_ms, (
                f"reservation {item_id} should have ended"
            )
            assert reservation.open or reservation.made.start_ms > world.now_ms, (
                f"reservation {item_id} is late"
            )
        for row_id, row in world.rows.items():
            assert not 0 < row.deadline_ms <= world.now_ms, f"the drain of {row_id} is overdue"
        for row_id, report in world.reports.items():
            assert report.event.until_ms > world.now_ms, (
                f"the load report of {row_id} should have expired"
            )
        world.check_budgets_enforced()
        world.check_delegations_expired()

    def _check_no_pending_request_fits(self) -> None:
        for item_id, pending in self.world.waiting.items():
            if pending.queued.reservation_id:
                check_waiting_draw(self.world, pending.queued)
                continue
            assert not admission.must_start(self.world, pending.queued), (
                f"request {item_id} is pending but fits"
            )
