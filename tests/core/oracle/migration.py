"""Whether what becomes of a live allocation, another size or another place, is what the naive world allows."""

from __future__ import annotations

from dataclasses import replace

from raftalloc.core.model import commands, events
from raftalloc.core.model.commands import CommandEnvelope
from raftalloc.core.model.drains import DrainTried
from raftalloc.core.model.events import CORDONED, DRAINING, READY
from tests.core.oracle.planned_starts import keeping
from tests.core.oracle.reference import Wish, World


def replaces_rightly(world: World, event: events.Granted, asked: CommandEnvelope | None) -> None:
    """Away from where the other is, by the same rules, beside all promises, and to the same end."""
    old = world.live[event.replaces]
    assert event.token == world.token + 1, "tokens rise by one"
    assert (old.replacement, old.preemptor, old.grant.reservation_id) == (0, 0, 0)
    for name in ("agent_id", "principal", "priority", "demand", "labels", "wish", "protected"):
        assert getattr(event, name) == getattr(old.grant, name)
    assert event.ends_ms == old.ends_ms
    assert not event.ends_ms or event.expires_ms <= event.ends_ms
    kept = event.wish
    terms = replace(kept.terms, labels=event.labels)
    wish = Wish(
        event.demand, kept.gpu_models, kept.constraints, kept.policy, event.agent_type, terms
    )
    left, to = _way(world, old.grant, asked)
    before = world.rows[left].state
    world.rows[left].state = CORDONED
    with keeping(world, [*world.promises.values()]):
        place = world.place(wish, event.ends_ms)
    world.rows[left].state = before
    if not to:
        assert place == (event.node_id, event.suppliers, event.devices)
    assert world.over_quota(wish, 1, event.ends_ms) == []


def _way(world: World, grant: events.Granted, asked: CommandEnvelope | None) -> tuple[str, str]:
    """(what is left, where to if it was said) of a migration, or of a drain, which may try again by itself."""
    if asked is None:
        due = [
            row_id
            for row_id in dict.fromkeys((grant.node_id, *grant.suppliers))
            if row_id in world.drains and world.drains[row_id].retry_ms <= world.now_ms
        ]
        assert due, "nothing moves unasked"
        return due[0], ""
    if isinstance(asked.command, commands.Drain):
        return asked.command.node_id, ""
    assert isinstance(asked.command, commands.Migrate)
    return grant.node_id, asked.command.to


def tries_rightly(world: World, event: DrainTried, asked: CommandEnvelope | None) -> None:
    """After a drain that moves, and when it was said; it goes on while anything stands there, less and less often."""
    row, before = world.rows[event.node_id], world.drains.get(event.node_id)
    on_it = [live for live in world.live.values() if event.node_id in live.grant.suppliers]
    left = [live for live in on_it if not live.replacement]
    assert row.state == DRAINING
    if asked is None:
        assert before is not None
        assert before.retry_ms <= world.now_ms
    else:
        assert isinstance(asked.command, commands.Drain)
        left = left if asked.command.moves else []
    assert bool(event.retry_ms) == bool(left)
    if event.retry_ms:
        assert event.retry_ms == world.now_ms + event.wait_ms
        assert event.wait_ms in (30_000, min(480_000, 2 * (before.wait_ms if before else 0)))


def resizes_rightly(world: World, event: events.Resized, asked: CommandEnvelope | None) -> None:
    """Where it is, and no more of anything than is free beside windows and promises, and allowed."""
    live = world.live[event.allocation_id]
    assert asked is not None
    assert isinstance(asked.command, commands.Resize)
    assert asked.command.demand == event.demand != live.grant.demand
    had = dict(zip(dict(live.grant.demand), live.grant.suppliers, strict=True))
    assert not live.grant.reservation_id
    assert not live.preemptor
    assert event.node_id == live.grant.node_id
    grown = []
    for (kind, amount), supplier in zip(event.demand, event.suppliers, strict=True):
        assert supplier == had.get(kind, supplier)
        more = amount - dict(live.grant.demand).get(kind, 0)
        if more > 0:
            grown.append((kind, more))
            assert world.rows[supplier].state == READY
            with keeping(world, [*world.promises.values()]):
                moments = world.moments(supplier, live.ends_ms)
                assert all(world.free(supplier, kind, t) >= more for t in moments)
    agent_type, agent = live.grant.agent_type, live.grant.agent_id
    wish = Wish(tuple(grown), (), (), 1, agent_type, agent_id=agent, resizes=True)
    wish.terms = live.grant.wish.terms
    assert not world.over_quota(wish, 1, live.ends_ms)
