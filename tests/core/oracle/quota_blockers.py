"""Verify quota blockers against docs/concepts/quotas.md and Kueue's formulas.

Each rule on the path to the root is an independent inequality, `requested <= left`, computed from
views.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from raftalloc.core.model.commands import Allocate
from raftalloc.core.model.quotas.quota_spec import NO_COUNT_LIMIT
from raftalloc.core.model.records import Quota
from raftalloc.core.query import reservations as reservation_views
from raftalloc.core.query import views
from raftalloc.core.state.root import State
from tests.core.oracle.budgets import LONGEST_MS
from tests.core.oracle.quota_spec import Forest


@dataclass
class Rule:
    """One rule of one quota. The kind of an allocation count is empty."""

    name: str
    quota: str
    kind: str
    requested: int
    left: int
    raised: bool = False


class Tree:
    def __init__(self, state: State, request: Allocate) -> None:
        self.request = request
        self.known = {quota.name: quota for quota in views.quotas(state, with_implicit=True)}
        self.leaf = request.agent_type if request.agent_type in self.known else "default"
        self.chain = list(self.above(self.leaf))
        self.allocations = views.allocations(state, limit=1 << 30)
        self.reservations = {
            each.reservation_id: each for each in reservation_views.reservations(state)
        }

    def above(self, name: str) -> Iterator[str]:
        while name:
            yield name
            name = self.known[name].parent

    def rules(self, members: int) -> Iterator[Rule]:
        """Yield every strict rule on the path to the root."""
        for quota in (self.known[name] for name in self.chain):
            used, limits = dict(quota.used), dict(quota.limits)
            for kind, amount in self.request.demand:
                if kind in limits and not quota.spec.soft:
                    left = limits[kind] - used.get(kind, 0)
                    yield Rule("limit", quota.name, kind, amount * members, left)
        for kind, amount in self.request.demand:
            for name, left in self.lent(kind):
                yield Rule("borrowing", name, kind, amount * members, left)
        for quota in (self.known[name] for name in self.chain):
            most = quota.spec.allocations_max
            if most != NO_COUNT_LIMIT and not quota.spec.soft:
                yield Rule("allocations", quota.name, "", members, most - quota.allocations)
        yield from self.agent_rules(members)
        for quota in (self.known[name] for name in self.chain):
            for use in quota.budgets if not quota.spec.soft else ():
                kind, longest = use.budget.kind, LONGEST_MS[use.budget.period]
                requested = dict(self.request.demand).get(kind, 0) * members
                span_ms = min(self.request.duration_ms or 1, longest)
                if requested:
                    seconds = -(-requested * span_ms // 1000)
                    yield Rule("budget", quota.name, kind, seconds, use.left)

    def lent(self, kind: str) -> Iterator[tuple[str, int]]:
        """Yield each quota with the amount that its borrowing limit alone would allow."""
        forest, names = self.forest(kind)
        own = 0
        for name in self.chain:
            row = names.index(name)
            one, used, local = forest.nodes[row], forest.usage(row), forest.local(row)
            if name == "root":
                if one.nominal is not None:
                    yield name, forest.quota(row) - used + own
                return
            own += max(0, local - used)
            if one.borrowing is not None:
                stored = forest.quota(row) - local
                yield name, stored - max(0, used - local) + one.borrowing + own

    def forest(self, kind: str) -> tuple[Forest, list[str]]:
        names = sorted(self.known, key=lambda name: name != "root")
        quotas = [self.known[name] for name in names]
        forest = Forest([names.index(q.parent) if q.parent else -1 for q in quotas])
        for quota, one in zip(quotas, forest.nodes, strict=True):
            rules = quota.spec
            one.nominal = dict(rules.nominal).get(kind)
            one.borrowing = None if rules.soft else dict(rules.borrowing).get(kind)
            one.lending = dict(rules.lending).get(kind)
            if rules.soft and quota.name == "root":
                one.nominal = None
            below = [other for other in quotas if other.parent == quota.name]
            one.own = _used(quota, kind) - sum(_used(other, kind) for other in below)
        return forest, names

    def agent_rules(self, members: int) -> Iterator[Rule]:
        """Yield the nearest per-agent limit of each kind, and of the allocation count."""
        seen: set[str] = set()
        for quota in (self.known[name] for name in self.chain):
            for kind, limit in quota.spec.agent_limits:
                requested = dict(self.request.demand).get(kind, 0)
                if kind not in seen and requested and not quota.spec.soft:
                    left = limit - self.held(quota, kind)
                    yield Rule("agent", quota.name, kind, requested * members, left)
                seen.add(kind)
        for quota in (self.known[name] for name in self.chain):
            most = quota.spec.agent_allocations_max
            if most != NO_COUNT_LIMIT:
                if not quota.spec.soft:
                    left = most - self.held(quota, "")
                    yield Rule("agent_allocations", quota.name, "", members, left)
                return

    def held(self, quota: Quota, kind: str) -> int:
        """Return the agent's usage in a subtree, or its allocation count if `kind` is empty."""
        held = 0
        for one in self.allocations:
            reservation = self.reservations.get(one.reservation_id)
            charged = reservation.agent_type if reservation else one.agent_type
            if one.agent_id == self.request.agent_id and quota.name in self.above(charged):
                held += dict(one.demand).get(kind, 0) if kind else 1
        for reservation in self.reservations.values():
            mine = reservation.open and reservation.agent_id == self.request.agent_id
            if mine and kind and quota.name in self.above(reservation.agent_type):
                held += dict(reservation.remaining).get(kind, 0)
        return held


def _used(quota: Quota, kind: str) -> int:
    return dict(quota.used).get(kind, 0)
