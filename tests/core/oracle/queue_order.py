"""Reference implementation of the queue orders, in exact fractions."""

from collections.abc import Iterator
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

from raftalloc.core.model import commands, events
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quotas.quota_spec import NO_COUNT_LIMIT
from tests.core.oracle import fair_share, ranking_resources
from tests.core.oracle.fair_tree import WORST, Ranking
from tests.core.oracle.usage_history import UsageHistory

ABOVE_ALL = Fraction(10**40)
"""The share of a type without weight that holds anything."""
DEPTH = 40
UNKNOWN_TYPE = "(not known yet)"


@dataclass
class Pending:
    queued: Queued
    started: int
    since_ms: int
    level: int = 0
    next_plan_ms: int = 0


class QueueOrder:
    """The part of `World` that ranks pending requests."""

    now_ms: int
    queue: events.QueueSet
    waiting: dict[int, Pending]
    quotas: dict[str, events.QuotaSet]
    rows: dict[str, Any]
    past: UsageHistory
    newcomer: Queued | None = None
    """A new request that is being ranked, and so counts as pending."""
    searches: list[tuple[int, int]]
    """The second and the priority of each search for a start."""

    def apply_order_event(self, event: events.QueueSet | events.Aged | events.Unpromised) -> None:
        match event:
            case events.QueueSet():
                self.queue = event
            case events.Aged():
                self.waiting[event.request_id].level = event.level
            case events.Unpromised():
                self.waiting[event.request_id].next_plan_ms = event.next_ms
                self.record_search(event.request_id)

    def record_search(self, request_id: int) -> None:
        self.searches.append((self.now_ms // 1000, self.waiting[request_id].queued.priority))

    def has_searches_left(self, priority: int) -> bool:
        second = self.now_ms // 1000
        return sum(at == second and other >= priority for at, other in self.searches) < 8

    def charges(self, at_ms: int | None) -> Iterator[tuple[str, str, str, int]]:
        raise NotImplementedError

    def shares(self, agent_type: str, demand: Any) -> tuple[Fraction, ...]:
        """Return the share at each level of the quota tree, from the top down."""
        if agent_type not in self.quotas:
            return (Fraction(0),) * DEPTH
        kind = max(demand, key=lambda pair: Fraction(pair[1], self.total(pair[0]) or pair[1]))[0]
        path = self.ranking_path(agent_type)
        if self.has_children(agent_type):
            held = self.counted(agent_type, self.own_holdings(agent_type), direct=True)
            levels = [self.dominant_share(held, Fraction(1))]
        else:
            held = self.counted(agent_type, self.holdings(agent_type))
            levels = [self.dominant_share(held, self.weight(path.pop(0)))]
        for group in path:
            levels.insert(0, self.group_share(group, levels[0], kind))
        return (*levels, *[Fraction(0)] * (DEPTH - len(levels)))

    def has_children(self, quota: str) -> bool:
        return any(node.parent == quota for node in self.quotas.values())

    def ranking_path(self, agent_type: str) -> list[str]:
        return [name for name in self.path(agent_type) if name not in fair_share.top_quotas(self)]

    def shares_of(
        self, resource: ranking_resources.Supply, agent_type: str
    ) -> tuple[Fraction, ...]:
        """Return the share of a ranking resource at each level. A limit ranks only the quotas below it."""
        if agent_type not in self.quotas:
            return (Fraction(0),) * DEPTH
        path = self.ranking_path(agent_type)
        levels = [
            self.dominant_share(self.counted(name, self.holdings(name)), self.weight(name))
            if name in self.path(resource.quota)
            else self.share_of(resource, name, direct=False)
            for name in reversed(path)
        ]
        if self.has_children(agent_type):
            levels.append(self.share_of(resource, agent_type, direct=True))
        return (*levels, *[Fraction(0)] * (DEPTH - len(levels)))

    def share_of(self, resource: ranking_resources.Supply, quota: str, *, direct: bool) -> Fraction:
        amount = ranking_resources.held(self, resource, quota, direct=direct)
        if resource.kind and not direct:
            amount = min(amount, fair_share.borrowed(self, quota, resource.kind))
        if amount <= 0:
            return Fraction(0)
        weight = 1 if direct else self.weight(quota)
        part = Fraction(amount, ranking_resources.total(self, resource) or amount)
        return part / weight if weight else ABOVE_ALL

    def counted(
        self, quota: str, held: dict[str, Fraction], *, direct: bool = False
    ) -> dict[str, Fraction]:
        """Return the contested part of some holdings."""
        unit = Fraction(1)
        if self.queue.order not in (commands.FAIR_TREE, commands.PRIORITY_WITH_FAIR_TREE):
            unit += Fraction(self.queue.past_weight, 1000) * self.past.is_on()
        return fair_share.counted(self, quota, held, unit, self.newcomer, direct=direct)

    def group_share(self, group: str, member_share: Fraction, dominant_kind: str) -> Fraction:
        """Return a group's share, rescaled for a member's share and dominant kind."""
        members = [(self.own_holdings(group), Fraction(1))]
        members += [(self.holdings(each), self.weight(each)) for each in self.members(group)]
        counted: dict[str, Fraction] = {}
        for kind in {kind for held, _ in members for kind in held}:
            sums = [held.get(kind, Fraction(0)) for held, _ in members]
            total = self.total(kind) or sum(sums, Fraction(0))
            for held, weight in members:
                part = held.get(kind, Fraction(0)) / total
                if kind != dominant_kind and member_share != ABOVE_ALL:
                    part = min(part, member_share * weight)
                counted[kind] = counted.get(kind, Fraction(0)) + part
        held = self.holdings(group)
        contested = self.counted(group, held)
        most = max(
            (
                min(counted[kind], amount / (self.total(kind) or held[kind]))
                for kind, amount in contested.items()
            ),
            default=Fraction(0),
        )
        if most and not self.weight(group):
            return ABOVE_ALL
        return most / self.weight(group) if most else most

    def members(self, group: str) -> list[str]:
        found = [name for name, node in self.quotas.items() if node.parent == group]
        below = [name for name, node in self.quotas.items() if node.parent == "default"]
        return [
            name
            for each in found
            for name in (below if each in fair_share.top_quotas(self) else [each])
        ]

    def dominant_share(self, held: dict[str, Fraction], weight: Fraction) -> Fraction:
        """Return the dominant share of some holdings, divided by a weight."""
        parts = [
            Fraction(amount, self.total(kind) or amount) for kind, amount in held.items() if amount
        ]
        if parts and not weight:
            return ABOVE_ALL
        return max((part / weight for part in parts), default=Fraction(0))

    def holdings(self, quota: str) -> dict[str, Fraction]:
        """Return a subtree's current usage plus its weighted historical usage."""
        used, parts = self.past.used_by(quota)
        weight = Fraction(self.queue.past_weight, 1000) * self.past.is_on()
        held = {kind: weight * Fraction(amount, parts) for kind, amount in used.items()}
        for _, kind, charged_to, amount in self.charges(None):
            if quota in self.path(charged_to):
                held[kind] = held.get(kind, 0) + amount
        return {kind: amount for kind, amount in held.items() if amount}

    def tree_place(self, agent_type: str) -> Fraction:
        """Return the Fair Tree rank. An unknown type ranks as an unused child of root."""
        ranking = Ranking(self.users_below, self.tree_level, [UNKNOWN_TYPE, *self.quotas])
        ranking.placeholders = [
            each for each in ranking.placeholders if each == UNKNOWN_TYPE or not self.is_user(each)
        ]
        ranking.visit(["root"])
        return Fraction(ranking.places[agent_type if agent_type in self.quotas else UNKNOWN_TYPE])

    def users_below(self, group: str) -> list[str]:
        members = self.members(group) if group in self.quotas else []
        if group == "root":
            return [*members, UNKNOWN_TYPE]
        return [group, *members] if members else []

    def is_user(self, name: str) -> bool:
        return not self.members(name) or self.own_use(name) > 0

    def past_amounts(self, name: str, *, direct: bool = False) -> dict[str, Fraction]:
        used, parts = self.past.used_by(name)
        for each in self.members(name) if direct else ():
            for kind, amount in self.past.used_by(each)[0].items():
                used[kind] -= amount
        return {kind: Fraction(amount, parts) for kind, amount in used.items()}

    def own_use(self, name: str) -> Fraction:
        return self.dominant_share(self.past_amounts(name, direct=True), Fraction(1))

    def use(self, name: str) -> Fraction:
        return self.dominant_share(self.past_amounts(name), Fraction(1))

    def tree_level(self, group: str, each: str) -> Fraction:
        """Return usage divided by shares, the inverse of Slurm's level fairshare."""
        if each == UNKNOWN_TYPE:
            return Fraction(0)
        weight = Fraction(1) if group == each else self.weight(each)
        if not weight:
            return WORST
        amounts = self.past_amounts(each, direct=group == each)
        used = self.dominant_share(self.counted(each, amounts, direct=group == each), Fraction(1))
        weights = sum(map(self.weight, self.members(group)), Fraction(0))
        return used / self.use(group) / (weight / weights) if used and weights else Fraction(0)

    def own_holdings(self, quota: str) -> dict[str, Fraction]:
        """Return a quota's holdings without those of its children."""
        held = self.holdings(quota)
        for name, node in self.quotas.items():
            if node.parent == quota and name != quota:
                for kind, amount in self.holdings(name).items():
                    held[kind] -= amount
        return {kind: amount for kind, amount in held.items() if amount}

    def total(self, kind: str) -> int:
        return sum(row.capacity.get(kind, 0) for row in self.rows.values())

    def weight(self, agent_type: str) -> Fraction:
        return Fraction(self.quotas[agent_type].weight, 1000)

    def path(self, name: str) -> Iterator[str]:
        while name:
            yield name
            name = self.quotas[name].parent if name != "root" else ""

    def first_class(self, pending: Pending) -> int:
        """Return the class before ageing. Class 5 is ordered by arrival alone."""
        if self.queue.order == commands.FIFO:
            return 5
        alone = self.queue.order in (commands.FAIR_SHARE, commands.FAIR_TREE)
        return 4 if alone else pending.queued.priority

    def is_ahead(self, pending: Pending, other: Pending) -> bool:
        """Return whether a pending request ranks before another, which may be new."""
        self.newcomer = None if other.queued.request_id in self.waiting else other.queued
        try:
            return self.rank(pending) < self.rank(other)
        finally:
            self.newcomer = None

    def rank(self, pending: Pending) -> tuple[Any, ...]:
        """Return the sort key, lowest first. Only the oldest of a bucket can be overdue."""
        is_overdue = pending.level > 0 and self.bucket_oldest(pending) is pending
        standing = 5 if is_overdue else self.first_class(pending)
        shared = self.queue.order in (commands.FAIR_SHARE, commands.PRIORITY_WITH_FAIRSHARE)
        by_share: tuple[Fraction, ...] = (Fraction(0),) * DEPTH
        if shared and standing < 5:
            by_share = self.shares(pending.queued.agent_type, pending.queued.demand)
            awaited = (
                []
                if self.queue.past_weight
                else ranking_resources.resources_of(self, pending.queued)
            )
            paths = (self.shares_of(each, pending.queued.agent_type) for each in awaited)
            by_share = max(paths, default=by_share)
            turns = (
                ranking_resources.team_turn(self, each, pending.queued.agent_type)
                for each in awaited
            )
            by_share += max(turns, default=(0,))
        if (
            self.queue.order in (commands.FAIR_TREE, commands.PRIORITY_WITH_FAIR_TREE)
            and standing < 5
        ):
            by_share = (self.tree_place(pending.queued.agent_type), *by_share[1:])
        fairness: tuple[Any, ...] = ()
        if fair_share.takes_turns(self) and standing < 5:
            by_nominal = fair_share.nominal_rank(self, pending.queued, self.newcomer)
            fairness = by_nominal, by_share, fair_share.agent_turn(self, pending.queued)
        own, ahead = (-standing, fairness, pending.queued.request_id), self.preemptor_of(pending)
        if ahead is None:
            return own
        before = self.rank(ahead)
        return max(own, (*before[:2], own[2]))

    def preemptor_of(self, pending: Pending) -> Pending | None:
        """Return the preemptor of a requeued victim, if it is still pending."""
        return self.waiting.get(getattr(pending.queued, "behind", 0))

    def bucket_oldest(self, pending: Pending) -> Pending:
        own_key = bucket_key(pending.queued)
        same = [i for i, w in self.waiting.items() if bucket_key(w.queued) == own_key]
        return self.waiting[min(same)] if pending.queued.request_id in self.waiting else pending

    def check_aged(self, event: events.Aged) -> None:
        """A request becomes overdue only as the oldest of its bucket, in good time, and alone in its line."""
        pending = self.waiting[event.request_id]
        assert bool(event.level) != bool(pending.level)
        if not event.level:
            return
        oldest = [requests[0] for requests in self.buckets()]
        assert pending in oldest, "only the oldest request of a bucket ages"
        intervals = 5 - self.first_class(pending)
        assert 0 < intervals * self.queue.ageing_ms <= self.now_ms - pending.since_ms
        overdue = (other.queued for other in self.waiting.values() if other.level)
        lines = [(queued.agent_type, queued.priority) for queued in overdue]
        assert (pending.queued.agent_type, pending.queued.priority) not in lines

    def bucket_heads(self) -> dict[int, Pending]:
        def order(pending: Pending) -> tuple[Any, ...]:
            turn = fair_share.takes_turns(self) and fair_share.agent_turn(self, pending.queued)
            return not pending.level, turn, pending.queued.request_id

        heads = (min(requests, key=order) for requests in self.buckets())
        return {pending.queued.request_id: pending for pending in heads}

    def buckets(self) -> list[list[Pending]]:
        """Group the equivalent requests, each group in arrival order."""
        buckets: dict[object, list[Pending]] = {}
        rules = [quota.allowance for quota in self.quotas.values()]
        per_agent = any(
            one.agent_limits or one.agent_allocations_max != NO_COUNT_LIMIT for one in rules
        )
        for item_id in sorted(self.waiting):
            queued = self.waiting[item_id].queued
            key = bucket_key(queued), queued.agent_id if per_agent else ""
            buckets.setdefault(key, []).append(self.waiting[item_id])
        return list(buckets.values())


def bucket_key(queued: Queued) -> object:
    gang = queued.count if queued.gang else 0
    shape = (queued.demand, queued.gpu_models, queued.constraints, queued.policy)
    draw = queued.reservation_id and (queued.reservation_id, queued.principal)
    return queued.priority, queued.agent_type, shape, gang, draw
