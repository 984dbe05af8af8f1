"""Reference model of borrowing, allocation counts and per-agent limits.

Borrowing and lending follow Kueue's `resource_node.go` and KEP-79.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from raftalloc.core.model.quotas.quota_spec import NO_COUNT_LIMIT
from tests.core.oracle.sums import amount_of, counts_as, with_implied_sums

if TYPE_CHECKING:
    from tests.core.oracle.reference import Request, World

UNLIMITED = 1 << 60


@dataclass
class CohortNode:
    """One quota. Unset limits are None, and `own` is the usage without its children."""

    nominal: int | None = None
    borrowing: int | None = None
    lending: int | None = None
    own: int = 0
    children: list[int] = field(default_factory=list)


def nothing(_: int) -> int:
    return 0


class Forest:
    """A tree of Kueue cohorts. Row 0 is the root."""

    def __init__(self, parents: list[int]) -> None:
        self.parents = parents
        self.nodes = [CohortNode() for _ in parents]
        self.load: Callable[[int], int] = self.usage
        self.booked: Callable[[int], int] = nothing
        for row, parent in enumerate(parents):
            if parent >= 0:
                self.nodes[parent].children.append(row)

    def quota(self, row: int) -> int:
        node = self.nodes[row]
        return (node.nominal or 0) + sum(self.quota(c) - self.local(c) for c in node.children)

    def local(self, row: int) -> int:
        lending = self.nodes[row].lending
        return 0 if lending is None else max(0, self.quota(row) - lending)

    def usage(self, row: int) -> int:
        passed = (max(0, self.usage(c) - self.local(c)) for c in self.nodes[row].children)
        return self.nodes[row].own + sum(passed)

    def available(self, row: int, only: int | None = None) -> tuple[int, int]:
        """Return the amount available and the limiting row. `only` ignores other rows' limits."""
        node, used, local = self.nodes[row], self.load(row), self.local(row)
        if self.parents[row] < 0:
            if node.nominal is None or only not in (None, row):
                return UNLIMITED, -1
            return self.quota(row) - used - self.booked(row), row
        lent, limiting = self.available(self.parents[row], only)
        if node.borrowing is not None and only in (None, row):
            stored = self.quota(row) - local
            bound = stored - max(0, used - local) + node.borrowing - self.booked(row)
            if bound < lent:
                lent, limiting = bound, row
        return max(0, local - used) + lent, limiting

    def left(self, row: int) -> int:
        """Return the balance T of KEP-79."""
        node = self.nodes[row]
        below = 0
        for child in node.children:
            left, lending = self.left(child), self.nodes[child].lending
            below += left if lending is None else min(lending, left)
        return (node.nominal or 0) - node.own + below

    def illegal(self) -> list[int]:
        """Return the rows that exceed their borrowing limit."""
        found = []
        for row, node in enumerate(self.nodes):
            open_root = self.parents[row] < 0 and node.nominal is None
            bound = 0 if self.parents[row] < 0 else node.borrowing
            if bound is not None and not open_root and self.left(row) < -bound:
                found.append(row)
        return found


def forest_of(world: World, kind: str) -> tuple[Forest, list[str]]:
    """Return the current tree for one kind, and the names of its rows."""
    names = list(world.quotas)
    names.sort(key=lambda name: name != "root")
    forest = Forest(
        [names.index(q.parent) if q.parent else -1 for q in map(world.quotas.get, names) if q]
    )
    charges = list(world.charges(None))
    for name, node in zip(names, forest.nodes, strict=True):
        rules = world.quotas[name].allowance
        node.nominal = dict(rules.nominal).get(kind)
        node.borrowing = None if rules.soft else dict(rules.borrowing).get(kind)
        node.lending = dict(rules.lending).get(kind)
        if rules.soft and name == "root":
            node.nominal = None
        node.own = sum(a for _, k, q, a in charges if counts_as(k, kind) and q == name)
    return forest, names


def over_spec(world: World, request: Request, members: int, until_ms: int) -> list[tuple[str, str]]:
    """Return the (quota, kind) of each violated rule. The kind of a count is empty."""
    chain, over = world.chain(request.agent_type), []
    for kind, amount in request.demand:
        forest, names = forest_of(world, kind)
        forest.booked = partial(booked_at_row, world, names, kind, until_ms)
        leaf, requested = names.index(chain[0]), amount * members
        free, _ = forest.available(leaf)
        over += [
            (name, kind)
            for name in chain
            if free < requested and forest.available(leaf, names.index(name))[0] < requested
        ]
    if not request.resizes:
        over += over_counts(world, request, chain, members)
    for name, kind, limit in agent_limits_of(world, chain):
        requested = amount_of(request.demand, kind) * members
        if requested and held_by(world, request.agent_id, name, kind) + requested > limit:
            over.append((name, kind))
    return over


def booked_at_row(world: World, names: list[str], kind: str, until_ms: int, row: int) -> int:
    return world.booked_peak(names[row], kind, until_ms)


def full_at_row(
    world: World, names: list[str], kind: str, start_ms: int, end_ms: int, row: int
) -> int:
    return world.window_usage(names[row], kind, start_ms, end_ms)


def over_counts(
    world: World, request: Request, chain: list[str], members: int
) -> list[tuple[str, str]]:
    over = []
    for name in chain:
        rules = world.quotas[name].allowance
        live = [
            x for x in world.charged_allocations() if name in world.chain(world.charged_to(x.grant))
        ]
        if NO_COUNT_LIMIT != rules.allocations_max < len(live) + members and not rules.soft:
            over.append((name, ""))
    limited = [
        n for n in chain if world.quotas[n].allowance.agent_allocations_max != NO_COUNT_LIMIT
    ]
    for name in limited[:1]:
        rules = world.quotas[name].allowance
        held = held_by(world, request.agent_id, name, "")
        if held + members > rules.agent_allocations_max and not rules.soft:
            over.append((name, ""))
    return over


def agent_limits_of(world: World, chain: list[str]) -> list[tuple[str, str, int]]:
    """Return the nearest per-agent (quota, kind, limit) of each kind, unless soft."""
    found: dict[str, tuple[str, str, int]] = {}
    for name in chain:
        limits = world.quotas[name].allowance.agent_limits
        for kind, limit in with_implied_sums(limits, world.known_kinds()).items():
            found.setdefault(kind, (name, kind, limit))
    return [node for node in found.values() if not world.quotas[node[0]].allowance.soft]


def held_by(world: World, agent_id: str, quota: str, kind: str) -> int:
    """Return an agent's usage in a subtree, or its allocation count if `kind` is empty."""
    grants = [
        x.grant
        for x in world.charged_allocations()
        if x.grant.agent_id == agent_id and quota in world.chain(world.charged_to(x.grant))
    ]
    if not kind:
        return len(grants)
    held = sum(amount_of(grant.demand, kind) for grant in grants)
    for reservation in world.reservations.values():
        made = reservation.made
        if reservation.open and made.agent_id == agent_id and quota in world.chain(made.agent_type):
            held += amount_of(world.undrawn(reservation).items(), kind)
    return held


def window_over_spec(world: World, request: Request, start_ms: int, end_ms: int) -> bool:
    """Return whether borrowing or per-agent limits forbid a reservation."""
    chain = world.chain(request.agent_type)
    for kind, amount in request.demand:
        forest, names = forest_of(world, kind)
        forest.load = partial(full_at_row, world, names, kind, start_ms, end_ms)
        if forest.available(names.index(chain[0]))[0] < amount:
            return True
    return any(
        agent_peak(world, request.agent_id, name, kind, start_ms) + amount > limit
        for name, kind, limit in agent_limits_of(world, chain)
        if (amount := amount_of(request.demand, kind))
    )


def agent_peak(world: World, agent_id: str, quota: str, kind: str, at_ms: int) -> int:
    """Return a lower bound on an agent's usage in a window that starts at `at_ms`."""
    holders = [
        x.grant
        for x in world.charged_allocations()
        if world.holds_at(x, at_ms) and not x.grant.reservation_id
    ]
    holders += [
        w.made for w in world.reservations.values() if w.made.start_ms <= at_ms < w.made.end_ms
    ]
    return sum(
        amount_of(each.demand, kind)
        for each in holders
        if each.agent_id == agent_id and quota in world.chain(each.agent_type)
    )
