"""Invariants of migrations, drains and resizes."""

from dataclasses import replace

from raftalloc.core.model import commands, events
from raftalloc.core.model.commands import CommandEnvelope
from raftalloc.core.model.events import CORDONED, DRAINING, READY
from raftalloc.core.model.events.preemption import FOR_NODE
from raftalloc.core.model.fleet.drains import DrainTried
from tests.core.oracle import admission
from tests.core.oracle.reference import Request, World, parts


def check_replacement(
    world: World, event: events.Granted, envelope: CommandEnvelope | None
) -> None:
    """A replacement keeps the original's request and any end time, and fits around the plans ahead."""
    old, command = world.live[event.replaces], envelope.command if envelope else None
    assert not old.replacement
    assert not old.preempt_ms or old.preemptor == FOR_NODE
    for name in (
        "agent_id",
        "principal",
        "priority",
        "demand",
        "labels",
        "wish",
        "protected",
        "reservation_id",
    ):
        assert getattr(event, name) == getattr(old.grant, name)
    assert event.ends_ms == old.ends_ms or (
        not old.ends_ms and event.ends_ms in admission.distant_starts(world)
    )
    assert not event.ends_ms or event.expires_ms <= event.ends_ms
    assert event.suppliers != old.grant.suppliers
    if not isinstance(command, commands.Migrate):
        assert any(world.rows[row].state == DRAINING for row in old.grant.suppliers)
    if reservation := world.reservations.get(event.reservation_id):
        assert all(row == reservation.supplier(kind) for row, kind, _ in parts(event))
        return
    shared = [part for part in parts(old.grant) if world.is_cluster_wide(part[1])]
    moving = tuple(part[1:] for part in parts(event) if part not in shared)
    saved = event.wish
    request = Request(moving, saved.gpu_models, saved.constraints, saved.policy, event.agent_type)
    plans = respected = [*world.plans.values(), *world.holds(but=event.replaces)]
    if wait := world.waits.get(event.replaces):
        owners = {key: each.queued for key, each in world.waiting.items()} | world.waits
        respected = [
            plan
            for plan in plans
            if plan.held or (not wait.claim_id and owners[plan.request_id].priority > wait.priority)
        ]
    world = world.variant(respected=respected, rows=dict(world.rows))
    admission.check_fits(world, event, request)
    if respected != plans:
        return
    if isinstance(command, commands.Migrate):
        world.rows[old.grant.node_id] = replace(world.rows[old.grant.node_id], state=CORDONED)
    assert event.node_id == (getattr(command, "to", "") or world.place(request, event.ends_ms)[0])


def check_drain_attempt(world: World, event: DrainTried, envelope: CommandEnvelope | None) -> None:
    """A drain retries with backoff for as long as allocations remain."""
    row, before = world.rows[event.node_id], world.drains.get(event.node_id)
    remains = any(
        event.node_id in live.grant.suppliers and not live.replacement
        for live in world.live.values()
    )
    assert row.state == DRAINING
    # Freed capacity brings the retry of a drain with waits forward.
    assert envelope or before.retry_ms <= world.now_ms or event.node_id in world.waited
    assert bool(event.retry_ms) == (remains and (not envelope or envelope.command.moves))
    if event.retry_ms:
        assert world.now_ms < event.retry_ms <= world.now_ms + event.wait_ms
        reviews = [wait.review_ms for wait in world.waits.values()]
        assert row.deadline_ms or event.retry_ms in (world.now_ms + event.wait_ms, *reviews)
        assert event.wait_ms in (30_000, min(480_000, 2 * (before.wait_ms if before else 0)))


def check_resize(world: World, event: events.Resized, envelope: CommandEnvelope) -> None:
    """A resize stays in place, and grows only into free capacity and quota."""
    live = world.live[event.allocation_id]
    grant = live.grant
    assert envelope.command.demand == event.demand != grant.demand
    assert not grant.reservation_id
    assert not live.preemptor
    assert event.node_id == grant.node_id
    before, growth = {kind: (row, amount) for row, kind, amount in parts(grant)}, []
    planned = world.variant(respected=[*world.plans.values()])
    for row, kind, amount in parts(event):
        old_row, old_amount = before.get(kind, (row, 0))
        assert row == old_row
        if amount > old_amount:
            growth.append((kind, amount - old_amount))
            assert world.rows[row].state == READY
            for at_ms in planned.moments(row, live.ends_ms):
                assert planned.free(row, kind, at_ms) >= amount - old_amount
    request = Request(
        tuple(growth), (), (), 1, grant.agent_type, grant.wish.terms, grant.agent_id, resizes=True
    )
    assert not world.over_quota(request, 1, live.ends_ms)
