"""The order of the queue, as naively as the rest of the second allocator: from scratch, in fractions, one by one."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

from raftalloc.core.model import commands, events
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quota_spec import NO_COUNT_LIMIT
from tests.core.oracle.fair_tree import WORST, Ranking
from tests.core.oracle.usage_history import Remembered

ABOVE_ALL = Fraction(10**40)
"""The share of a type without weight that holds anything."""
DEPTH = 40
NOBODY = "(not known yet)"


@dataclass
class Waits:
    """A waiting request."""

    queued: Queued
    started: int
    since_ms: int
    level: int = 0
    look_ms: int = 0


class Standing:
    """What of a World decides who is next."""

    now_ms: int
    queue: events.QueueSet
    waiting: dict[int, Waits]
    quotas: dict[str, events.QuotaSet]
    rows: dict[str, Any]
    past: Remembered

    def take_order(self, event: events.QueueSet | events.Aged | events.Unpromised) -> None:
        match event:
            case events.QueueSet():
                self.queue = event
            case events.Aged():
                self.waiting[event.request_id].level = event.level
            case events.Unpromised():
                self.waiting[event.request_id].look_ms = event.next_ms

    def charges(self, at_ms: int | None) -> Iterator[tuple[str, str, str, int]]:
        raise NotImplementedError

    def charged(self, quota: str, kind: str) -> int:
        raise NotImplementedError

    def shares(self, agent_type: str, demand: Any) -> tuple[Fraction, ...]:
        """What the groups above a type count for, from the top down, and last what it holds itself."""
        if agent_type not in self.quotas:
            return (Fraction(0),) * DEPTH
        kind = max(demand, key=lambda pair: Fraction(pair[1], self.total(pair[0]) or pair[1]))[0]
        path = [name for name in self.path(agent_type) if name not in ("root", "default")]
        if any(node.parent == agent_type for node in self.quotas.values()):
            levels = [self.part(self.itself(agent_type), Fraction(1))]
        else:
            levels = [self.part(self.holds(agent_type), self.weight(path.pop(0)))]
        for group in path:
            levels.insert(0, self.counts(group, levels[0], kind))
        return (*levels, *[Fraction(0)] * (DEPTH - len(levels)))

    def counts(self, group: str, asks: Fraction, asked: str) -> Fraction:
        """What a group counts for where one of its members asks, who has a share already, for one kind above all."""
        members = [(self.itself(group), Fraction(1))]
        members += [(self.holds(each), self.weight(each)) for each in self.members(group)]
        counted: dict[str, Fraction] = {}
        for kind in {kind for held, _ in members for kind in held}:
            sums = [held.get(kind, Fraction(0)) for held, _ in members]
            total = self.total(kind) or sum(sums, Fraction(0))
            for held, weight in members:
                part = held.get(kind, Fraction(0)) / total
                if kind != asked and asks != ABOVE_ALL:
                    part = min(part, asks * weight)
                counted[kind] = counted.get(kind, Fraction(0)) + part
        most = max(counted.values(), default=Fraction(0))
        if most and not self.weight(group):
            return ABOVE_ALL
        return most / self.weight(group) if most else most

    def members(self, group: str) -> list[str]:
        found = [name for name, node in self.quotas.items() if node.parent == group]
        below = [name for name, node in self.quotas.items() if node.parent == "default"]
        return [name for each in found for name in (below if each == "default" else [each])]

    def part(self, held: dict[str, Fraction], weight: Fraction) -> Fraction:
        """The greatest part of the fleet that somebody holds of any kind, by weight."""
        parts = [
            Fraction(amount, self.total(kind) or amount) for kind, amount in held.items() if amount
        ]
        if parts and not weight:
            return ABOVE_ALL
        return max((part / weight for part in parts), default=Fraction(0))

    def holds(self, quota: str) -> dict[str, Fraction]:
        """What is charged at and below a quota, and as much of what it has used as counts."""
        used, parts = self.past.used_by(quota)
        weight = Fraction(self.queue.past_weight, 1000) * self.past.is_on()
        kinds = {kind for _, kind, _, _ in self.charges(None)} | set(used)
        held = {k: self.charged(quota, k) + weight * Fraction(used.get(k, 0), parts) for k in kinds}
        return {kind: amount for kind, amount in held.items() if amount}

    def tree_place(self, agent_type: str) -> Fraction:
        """Its rank by Fair Tree; who is not known yet stands below root and has used nothing."""
        ranking = Ranking(self.users_below, self.tree_level, [NOBODY, *self.quotas])
        ranking.guests = [
            each for each in ranking.guests if each == NOBODY or not self.is_user(each)
        ]
        ranking.visit(["root"])
        return Fraction(ranking.places[agent_type if agent_type in self.quotas else NOBODY])

    def users_below(self, group: str) -> list[str]:
        members = self.members(group) if group in self.quotas else []
        if group == "root":
            return [*members, NOBODY]
        return [group, *members] if members else []

    def is_user(self, name: str) -> bool:
        return not self.members(name) or self.own_use(name) > 0

    def own_use(self, name: str) -> Fraction:
        used, parts = self.past.used_by(name)
        for each in self.members(name):
            for kind, amount in self.past.used_by(each)[0].items():
                used[kind] -= amount
        return self.part(
            {kind: Fraction(amount, parts) for kind, amount in used.items()}, Fraction(1)
        )

    def use(self, name: str) -> Fraction:
        used, parts = self.past.used_by(name)
        return self.part(
            {kind: Fraction(amount, parts) for kind, amount in used.items()}, Fraction(1)
        )

    def tree_level(self, group: str, each: str) -> Fraction:
        """U / S."""
        if each == NOBODY:
            return Fraction(0)
        weight = Fraction(1) if group == each else self.weight(each)
        if not weight:
            return WORST
        used = self.own_use(each) if group == each else self.use(each)
        weights = sum(map(self.weight, self.members(group)), Fraction(0))
        return used / self.use(group) / (weight / weights) if used and weights else Fraction(0)

    def itself(self, quota: str) -> dict[str, Fraction]:
        """What is charged at a quota, and not below it."""
        held = self.holds(quota)
        for name, node in self.quotas.items():
            if node.parent == quota and name != quota:
                for kind, amount in self.holds(name).items():
                    held[kind] -= amount
        return {kind: amount for kind, amount in held.items() if amount}

    def total(self, kind: str) -> int:
        return sum(row.capacity.get(kind, 0) for row in self.rows.values())

    def weight(self, agent_type: str) -> Fraction:
        return Fraction(self.quotas[agent_type].weight, 1000)

    def path(self, name: str) -> Iterator[str]:
        """A quota and all above it."""
        while name:
            yield name
            name = self.quotas[name].parent if name != "root" else ""

    def first_class(self, waits: Waits) -> int:
        """The class a request came in with; 5 is the one in which only arrival counts."""
        if self.queue.order == commands.FIFO:
            return 5
        alone = self.queue.order in (commands.FAIR_SHARE, commands.FAIR_TREE)
        return 4 if alone else waits.queued.priority

    def rank(self, waits: Waits, level: int | None = None) -> tuple[Any, ...]:
        """Lower is next. Who is not the first of its line stands as high as the first."""
        risen = self.first_of_line(waits).level if level is None else level
        standing = min(5, self.first_class(waits) + risen)
        shared = self.queue.order in (commands.FAIR_SHARE, commands.PRIORITY_WITH_FAIRSHARE)
        by_share: tuple[Fraction, ...] = (Fraction(0),) * DEPTH
        if shared and standing < 5:
            by_share = self.shares(waits.queued.agent_type, waits.queued.demand)
        if (
            self.queue.order in (commands.FAIR_TREE, commands.PRIORITY_WITH_FAIR_TREE)
            and standing < 5
        ):
            by_share = (self.tree_place(waits.queued.agent_type), *by_share[1:])
        own, ahead = (-standing, by_share, waits.queued.request_id), self.preemptor_of(waits)
        if ahead is None:
            return own
        before = self.rank(ahead, None if level is None else self.level_now(ahead))
        return max(own, (*before[:2], own[2]))

    def preemptor_of(self, waits: Waits) -> Waits | None:
        """Of a victim that waits again: whom it was ended for, if that waits still."""
        return self.waiting.get(getattr(waits.queued, "behind", 0))

    def first_of_line(self, waits: Waits) -> Waits:
        mine = line_of(waits.queued)
        same = [i for i, w in self.waiting.items() if line_of(w.queued) == mine]
        return self.waiting[min(same)] if waits.queued.request_id in self.waiting else waits

    def level_now(self, waits: Waits) -> int:
        """The classes that it has risen by now, or would have."""
        if not self.queue.ageing_ms:
            return waits.level
        most = 5 - self.first_class(waits)
        risen = min(most, (self.now_ms - waits.since_ms) // self.queue.ageing_ms)
        return max(waits.level, risen)

    def firsts(self) -> dict[int, Waits]:
        """Of each line, the first: of requests that differ only in who asks, and for how long."""
        firsts: dict[object, Waits] = {}
        rules = [quota.allowance for quota in self.quotas.values()]
        apart = any(
            one.agent_limits or one.agent_allocations_max != NO_COUNT_LIMIT for one in rules
        )
        for ident in sorted(self.waiting):
            queued = self.waiting[ident].queued
            line = line_of(queued), queued.agent_id if apart else ""
            firsts.setdefault(line, self.waiting[ident])
        return {waits.queued.request_id: waits for waits in firsts.values()}


def line_of(queued: Queued) -> object:
    """What requests of one line have in common."""
    gang = queued.count if queued.gang else 0
    asks = (queued.demand, queued.gpu_models, queued.constraints, queued.policy)
    return queued.priority, queued.agent_type, asks, gang
