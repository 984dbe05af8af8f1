"""Invariants of victims and requeueing. `preemption/test_properties.py` checks the selection."""

from dataclasses import replace

from raftalloc.core.model import commands, events
from raftalloc.core.model.events.preemption import FOR_CLOSED_WINDOW, FOR_GANG, FOR_NODE
from raftalloc.core.model.scheduling.saved_request import NO_REQUEUE
from tests.core.oracle import admission
from tests.core.oracle.admission import earliest_backfill_turn
from tests.core.oracle.quota_spec import forest_of
from tests.core.oracle.reference import Live, World, parts

GRANT_FIELDS = ("agent_id", "agent_type", "workflow_id", "principal", "priority", "protected")
SAVED_FIELDS = ("demand", "gpu_models", "constraints", "policy", "duration_ms", "terms")


def earliest_turn(world: World, pending):
    """Return the first request whose turn `pending` may take: its own, a victim's or a longer one's."""
    by_priority = world.queue.preemption == commands.LOWER_PRIORITY
    by_reclaim = world.queue.reclaim != commands.NO_RECLAIM and any(
        world.quotas[name].allowance.nominal for name in world.quotas
    )
    by_share = world.queue.reclaim == commands.RECLAIM_FAIR
    victims = [
        other
        for other in world.waiting.values()
        if not (other.queued.protected or other.queued.reservation_id)
        and (
            by_reclaim
            or by_share
            or (by_priority and other.queued.priority < pending.queued.priority)
        )
    ]
    turns = (earliest_backfill_turn(world, each) for each in (pending, *victims))
    return min(turns, key=world.rank)


def check_victim(world: World, event: events.Preempting, command=None) -> None:
    """A victim must be eligible, and get its grace period."""
    live, settings = world.live[event.allocation_id], world.queue
    if event.preemptor == FOR_NODE:
        _check_drain_notice(world, live, event, command)
        return
    if event.preemptor == FOR_GANG:
        gang_id = live.grant.wish.gang_id
        gang = [each for each in world.live.values() if each.grant.wish.gang_id == gang_id]
        assert gang_id
        assert any(each.preempt_ms for each in gang)
        assert live.grant.again != NO_REQUEUE
        assert event.deadline_ms == world.now_ms + settings.grace_ms
        return
    if event.preemptor == FOR_CLOSED_WINDOW:
        assert isinstance(command, commands.CancelReservation)
        ends = world.now_ms + settings.grace_ms, live.ends_ms, live.preempt_ms
        assert event.deadline_ms == min(filter(None, ends))
        return
    reservation = world.reservations.get(event.preemptor)
    if reservation and live.has_imposed_end and event.deadline_ms >= live.ends_ms:
        _check_imposed_notice(world, live, event, reservation.made)
        return
    assert not live.grant.protected
    if event.preemptor < 0:
        world.check_budget_victim(event, settings.grace_ms)
        return
    assert not live.grant.reservation_id
    if event.quota:
        assert settings.reclaim != commands.NO_RECLAIM
        assert event.quota in world.chain(live.grant.agent_type)
    else:
        assert settings.preemption == commands.LOWER_PRIORITY
    if reservation:
        if live.grant.priority >= reservation.made.priority:
            assert is_outranked_by_due_work(world, live)
        assert event.deadline_ms in (reservation.made.start_ms, world.now_ms + settings.grace_ms)
    elif event.preemptor and not live.preempt_ms:
        assert event.deadline_ms == world.now_ms + settings.grace_ms
        assert live.grant.replaces or live.since_ms + settings.min_run_ms <= world.now_ms
        if event.quota:
            assert _borrows(world, event.quota, live), "reclaimed from a quota within its nominal"
        else:
            claims = {wait.claim_id: wait for wait in world.waits.values()}
            preemptor = claims.get(event.preemptor) or world.waiting[event.preemptor].queued
            assert live.grant.priority < preemptor.priority


def is_outranked_by_due_work(world: World, victim: Live) -> bool:
    """Return whether a higher priority is due the notice of its imposed end, and may pass it on."""
    is_old_enough = victim.since_ms + world.queue.min_run_ms <= world.now_ms
    return any(
        live.has_imposed_end
        and not live.preempt_ms
        and live.ends_ms <= world.now_ms + world.queue.grace_ms
        and live.grant.priority > victim.grant.priority
        and (is_old_enough or victim.preempt_ms or victim.since_ms > live.since_ms)
        for live in world.live.values()
    )


def _check_drain_notice(world: World, live: Live, event: events.Preempting, command) -> None:
    """The deadline must be that of a drain under the allocation or its gang, and near."""
    assert event.deadline_ms <= world.now_ms + world.queue.grace_ms
    if isinstance(command, commands.RemoveNode):
        assert command.node_id in live.grant.suppliers
        return
    gang_id = live.grant.wish.gang_id
    gang = [each for each in world.live.values() if gang_id and each.grant.wish.gang_id == gang_id]
    rows = [world.rows[name] for each in (live, *gang) for name in each.grant.suppliers]
    deadlines = [max(row.deadline_ms, world.now_ms) for row in rows if row.deadline_ms]
    assert max(event.deadline_ms, world.now_ms) in deadlines


def _check_imposed_notice(
    world: World, live: Live, event: events.Preempting, made: events.ReservationMade
) -> None:
    """The reservation must be about to need something that the allocation would still hold."""
    grace_end_ms = world.now_ms + world.queue.grace_ms
    assert world.now_ms < made.end_ms
    assert made.start_ms <= grace_end_ms
    assert live.preempt_ms or event.deadline_ms in (made.start_ms, live.ends_ms, grace_end_ms)
    if live.grant.wish.gang_size or admission.has_quota_rules(world, live.grant.agent_type):
        return
    # Others with an imposed end may have been given the spare capacity, so count them all as staying.
    staying = {
        allocation_id: replace(other, ends_ms=0) if other.has_imposed_end else other
        for allocation_id, other in world.live.items()
    }
    kept, at_ms = world.variant(live=staying), max(made.start_ms, world.now_ms)
    spare = [kept.free(row, kind, at_ms) for row, kind, _ in parts(live.grant)]
    if live.grant.devices:
        spare += kept.devices_free(live.grant.node_id, at_ms)
    assert min(spare) < 0, "a notice without need"


def _borrows(world: World, quota: str, live: Live) -> bool:
    if quota == live.grant.agent_type and world.members(quota):
        return True  # A parent's own usage has no nominal.
    for kind, _ in live.grant.demand:
        forest, names = forest_of(world, kind)
        if forest.usage(names.index(quota)) > forest.quota(names.index(quota)):
            return True
    return False


def check_needed(world: World, event: events.Preempting) -> None:
    is_first = all(live.preemptor != event.preemptor for live in world.live.values())
    if is_first and (pending := world.waiting.get(event.preemptor)):
        assert not admission.must_start(world, pending.queued), "the preemptor fits without victims"


def check_saved_request(grant: events.Granted, source: admission.Source, since_ms: int) -> None:
    """A grant saves its request exactly if it is to be requeued."""
    if not source.requeue:
        assert grant.again == NO_REQUEUE
        return
    wait_ms = source.deadline_ms - since_ms if isinstance(source, events.Queued) else source.wait_ms
    assert grant.again.wait_ms == wait_ms
    if source.constraints and not grant.node_id:
        source = replace(source, terms=replace(source.terms, constrains_providers=True))
    for name in SAVED_FIELDS:
        assert getattr(grant.again, name) == getattr(source, name)


class RequeueChecker:
    """Victims that asked for it return to the queue in the same entry, behind their preemptor."""

    def __init__(self) -> None:
        self._victims: dict[int, Live] = {}

    def note_victim(self, live: Live) -> None:
        if live.grant.again.wait_ms:
            self._victims[live.grant.allocation_id] = live

    def check_queued(self, world: World, event: events.Queued) -> None:
        live = self._victims.pop(event.again_of)
        grant, saved = live.grant, live.grant.again
        assert event.behind == max(0, live.preemptor)
        assert event.deadline_ms == world.now_ms + saved.wait_ms
        assert event.count == (grant.wish.gang_size if event.gang else 1)
        assert (event.started, event.requeue) == (0, True)
        for name in GRANT_FIELDS:
            assert getattr(event, name) == getattr(grant, name)
        for name in SAVED_FIELDS:
            assert getattr(event, name) == getattr(saved, name)

    def check_settled(self) -> None:
        for live in self._victims.values():
            # One request stands for a whole gang, or for both halves of a migration.
            is_part = live.grant.wish.gang_size or live.replacement or live.grant.replaces
            assert is_part, f"{live.grant} was not requeued"
        self._victims.clear()
