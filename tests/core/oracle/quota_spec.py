"""Allowances of quota nodes, as naively as the rest of the second allocator: by the words of their sources.

Own quota, borrowing and lending after Kueue's `resource_node.go` and KEP-79, computed anew at each question.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from raftalloc.core.model.quota_spec import NO_COUNT_LIMIT

if TYPE_CHECKING:
    from tests.core.oracle.reference import Wish, World

ENDLESS = 1 << 60


@dataclass
class Naive:
    """One node; unset rules are None."""

    nominal: int | None = None
    borrowing: int | None = None
    lending: int | None = None
    own: int = 0
    children: list[int] = field(default_factory=list)


def nothing(_: int) -> int:
    return 0


class Forest:
    """A tree as Kueue's documents have it. Row 0 is root."""

    def __init__(self, parents: list[int]) -> None:
        self.parents = parents
        self.nodes = [Naive() for _ in parents]
        self.load: Callable[[int], int] = self.usage
        self.booked: Callable[[int], int] = nothing
        for row, parent in enumerate(parents):
            if parent >= 0:
                self.nodes[parent].children.append(row)

    def quota(self, row: int) -> int:
        one = self.nodes[row]
        return (one.nominal or 0) + sum(self.quota(c) - self.local(c) for c in one.children)

    def local(self, row: int) -> int:
        lending = self.nodes[row].lending
        return 0 if lending is None else max(0, self.quota(row) - lending)

    def usage(self, row: int) -> int:
        passed = (max(0, self.usage(c) - self.local(c)) for c in self.nodes[row].children)
        return self.nodes[row].own + sum(passed)

    def available(self, row: int, only: int | None = None) -> tuple[int, int]:
        """What a node may still take, and the row whose rule says so. only: as if that row alone had one."""
        one, used, local = self.nodes[row], self.load(row), self.local(row)
        if self.parents[row] < 0:
            if one.nominal is None or only not in (None, row):
                return ENDLESS, -1
            return self.quota(row) - used - self.booked(row), row
        lent, because = self.available(self.parents[row], only)
        if one.borrowing is not None and only in (None, row):
            stored = self.quota(row) - local
            bound = stored - max(0, used - local) + one.borrowing - self.booked(row)
            if bound < lent:
                lent, because = bound, row
        return max(0, local - used) + lent, because

    def left(self, row: int) -> int:
        """T of KEP-79."""
        one = self.nodes[row]
        below = 0
        for child in one.children:
            left, lending = self.left(child), self.nodes[child].lending
            below += left if lending is None else min(lending, left)
        return (one.nominal or 0) - one.own + below

    def illegal(self) -> list[int]:
        """Rows that have gone further than they may borrow; root may not at all."""
        found = []
        for row, one in enumerate(self.nodes):
            open_root = self.parents[row] < 0 and one.nominal is None
            bound = 0 if self.parents[row] < 0 else one.borrowing
            if bound is not None and not open_root and self.left(row) < -bound:
                found.append(row)
        return found


def forest_of(world: World, kind: str) -> tuple[Forest, list[str]]:
    """The tree of one kind as it is now, and the names of its rows."""
    names = list(world.quotas)
    names.sort(key=lambda name: name != "root")
    forest = Forest(
        [names.index(q.parent) if q.parent else -1 for q in map(world.quotas.get, names) if q]
    )
    for name, one in zip(names, forest.nodes, strict=True):
        rules = world.quotas[name].allowance
        one.nominal = dict(rules.nominal).get(kind)
        one.borrowing = None if rules.soft else dict(rules.borrowing).get(kind)
        one.lending = dict(rules.lending).get(kind)
        if rules.soft and name == "root":
            one.nominal = None
        one.own = sum(a for _, k, q, a in world.charges(None) if (k, q) == (kind, name))
    return forest, names


def over_allowance(world: World, wish: Wish, members: int, until_ms: int) -> list[tuple[str, str]]:
    """(quota, kind) of each rule beyond limits that does not allow it; kind '' where allocations are counted."""
    chain, over = world.chain(wish.agent_type), []
    for kind, amount in wish.demand:
        forest, names = forest_of(world, kind)
        forest.booked = partial(booked_at_row, world, names, kind, until_ms, wish.request_id)
        leaf, asked = names.index(chain[0]), amount * members
        free, _ = forest.available(leaf)
        over += [
            (name, kind)
            for name in chain
            if free < asked and forest.available(leaf, names.index(name))[0] < asked
        ]
    if not wish.resizes:
        over += too_many(world, wish, chain, members)
    for name, kind, limit in deciding(world, chain):
        asked = dict(wish.demand).get(kind, 0) * members
        if asked and held_by(world, wish.agent_id, name, kind) + asked > limit:
            over.append((name, kind))
    return over


def booked_at_row(
    world: World, names: list[str], kind: str, until_ms: int, own: int, row: int
) -> int:
    return world.booked_peak(names[row], kind, until_ms) + claimed(world, names[row], kind, own)


def claimed(world: World, quota: str, kind: str, own: int) -> int:
    """What others have been promised as preemptors, at and below a quota, but for what their victims still hold."""
    total = 0
    for ident, promised in world.promises.items():
        agent_type = world.waiting[ident].queued.agent_type
        charged = agent_type if agent_type in world.quotas else "default"
        if ident == own or not promised.held or quota not in world.chain(charged):
            continue
        victims = [x.grant for x in world.live.values() if x.preemptor == ident]
        held = sum(
            dict(v.demand).get(kind, 0) for v in victims if quota in world.chain(v.agent_type)
        )
        total += max(0, dict(promised.demand).get(kind, 0) * promised.members - held)
    return total


def full_at_row(
    world: World, names: list[str], kind: str, start_ms: int, end_ms: int, row: int
) -> int:
    return world.fullest(names[row], kind, start_ms, end_ms)


def too_many(world: World, wish: Wish, chain: list[str], members: int) -> list[tuple[str, str]]:
    over = []
    for name in chain:
        rules = world.quotas[name].allowance
        live = [x for x in world.live.values() if name in world.chain(world.charged_to(x.grant))]
        if NO_COUNT_LIMIT != rules.allocations_max < len(live) + members and not rules.soft:
            over.append((name, ""))
    limited = [
        n for n in chain if world.quotas[n].allowance.agent_allocations_max != NO_COUNT_LIMIT
    ]
    for name in limited[:1]:
        rules = world.quotas[name].allowance
        held = held_by(world, wish.agent_id, name, "")
        if held + members > rules.agent_allocations_max and not rules.soft:
            over.append((name, ""))
    return over


def deciding(world: World, chain: list[str]) -> list[tuple[str, str, int]]:
    """(quota, kind, limit) of each agent's limits, where nobody nearer says otherwise; none of soft ones."""
    found: dict[str, tuple[str, str, int]] = {}
    for name in chain:
        for kind, limit in world.quotas[name].allowance.agent_limits:
            found.setdefault(kind, (name, kind, limit))
    return [one for one in found.values() if not world.quotas[one[0]].allowance.soft]


def held_by(world: World, agent_id: str, quota: str, kind: str) -> int:
    """What an agent holds at and below a quota: allocations where kind is ''."""
    mine = [
        x.grant
        for x in world.live.values()
        if x.grant.agent_id == agent_id and quota in world.chain(world.charged_to(x.grant))
    ]
    if not kind:
        return len(mine)
    held = sum(dict(grant.demand).get(kind, 0) for grant in mine)
    for window in world.windows.values():
        made = window.made
        if window.open and made.agent_id == agent_id and quota in world.chain(made.agent_type):
            held += world.undrawn(window).get(kind, 0)
    return held


def window_over_allowance(world: World, wish: Wish, start_ms: int, end_ms: int) -> bool:
    """Whether what may be lent then, or what the agent may hold, forbids a window."""
    chain = world.chain(wish.agent_type)
    for kind, amount in wish.demand:
        forest, names = forest_of(world, kind)
        forest.load = partial(full_at_row, world, names, kind, start_ms, end_ms)
        if forest.available(names.index(chain[0]))[0] < amount:
            return True
    ahead = [
        w.made for w in world.windows.values() if not w.open and w.made.agent_id == wish.agent_id
    ]
    for name, kind, limit in deciding(world, chain):
        booked = sum(dict(made.demand).get(kind, 0) for made in ahead)
        asked = dict(wish.demand).get(kind, 0)
        if asked and held_by(world, wish.agent_id, name, kind) + booked + asked > limit:
            return True
    return False
