"""The teams that share each limit, as a tree of departments. `core.throttle.team_order` reads it.

A tree covers one limit and one priority, and a team stays in it while it has a holder there. Its
departments are those at its latest token request, so moving or deleting a quota visits no waiter.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftalloc.core.model.throttling.throttle import DIMENSIONS, REQUESTS
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.state.throttle.sleepers import earmarked_scopes

SCALE: Final = 1 << 32
"""Keeps the precision of an amount that is divided by a weight."""

Path = list[tuple[str, int]]
"""The name and weight of each of a team's departments, widest first, and then its own."""
Key = tuple[int, int, str]
"""A position among siblings: (use for its weight, tie-breaker, name). The lowest goes first."""


class SavedTeam(NamedTuple):
    """The part of a `Team` that does not follow from the holders. `depth` is 0 for the root."""

    depth: int
    name: str
    numbers: tuple[int, ...]


@dataclass(slots=True)
class Team:
    """A team, a department or the root. The attributes from `holders` on are derived.

    Attributes:
        tag: Virtual time that advances with the service received, divided by the weight.
        slot_tag: The same for the time that slots were held, up to `counted_ms`.
        clock: The tag of a new child or, in a team, of a new holder.
        slot_clock: The `slot_tag` of a new child.
        waiters: The holders that have an earmark on this limit.
        slots: Calls that are running, or granted ahead.
        waiting_weight: The total weight of the children that have waiters.
        by_tag: Those children, in their order for tokens.
        by_slots: Their order for slots.
        places: The sorted (tag, holder) of a team's own waiters.
    """

    name: str
    parent: Team | None = field(default=None, compare=False, repr=False)
    weight: int = 1
    tag: int = 0
    slot_tag: int = 0
    counted_ms: int = 0
    clock: int = 0
    slot_clock: int = 0
    children: dict[str, Team] = field(default_factory=dict)
    holders: int = 0
    waiters: int = 0
    slots: int = 0
    waiting_weight: int = 0
    by_tag: list[Key] = field(default_factory=list)
    by_slots: list[Key] = field(default_factory=list)
    places: list[tuple[int, str]] = field(default_factory=list)

    def child(self, name: str, weight: int) -> Team:
        """Return a child, or a newcomer that is not stored."""
        return self.children.get(name) or Team(name, self, weight, self.clock, self.slot_clock)

    def lineage(self) -> list[tuple[Team, Team]]:
        """Return this node and each of its departments, with their parents."""
        pairs = []
        node = self
        while node.parent:
            pairs.append((node, node.parent))
            node = node.parent
        return pairs

    def weighted(self, amount: int) -> int:
        return amount * SCALE // self.weight

    def slot_tag_at(self, now_ms: int) -> int:
        return self.slot_tag + self.weighted(self.slots * (now_ms - self.counted_ms))

    def dequeue(self, child: Team) -> None:
        """Take a child out of the order, before its weight, tags or counts change."""
        if child.waiters:
            slot_key = child.weighted(child.slots), child.slot_tag, child.name
            del self.by_slots[bisect_left(self.by_slots, slot_key)]
            del self.by_tag[bisect_left(self.by_tag, (child.tag, 0, child.name))]
            self.waiting_weight -= child.weight

    def enqueue(self, child: Team, change: Counts) -> None:
        """Change the counts of a dequeued child, and put it back unless it has no holder left."""
        child.holders += change.holders
        child.waiters += change.waiters
        child.slots += change.slots
        if child.waiters:
            insort(self.by_slots, (child.weighted(child.slots), child.slot_tag, child.name))
            insort(self.by_tag, (child.tag, 0, child.name))
            self.waiting_weight += child.weight
        elif not child.holders:
            del self.children[child.name]

    def reweigh(self, child: Team, weight: int) -> None:
        """Change a child's weight. Service that it received ahead of the others counts at the new one."""
        self.dequeue(child)
        child.tag = self.clock + (child.tag - self.clock) * child.weight // weight
        child.slot_tag = (
            self.slot_clock + (child.slot_tag - self.slot_clock) * child.weight // weight
        )
        child.weight = weight
        self.enqueue(child, Counts())

    def add(self, change: Counts) -> None:
        """Change the counts of this node and its departments."""
        for node, parent in self.lineage():
            parent.dequeue(node)
            parent.enqueue(node, change)

    def save(self, depth: int = 0) -> Iterator[SavedTeam]:
        """Yield this subtree, parents first."""
        numbers = self.weight, self.tag, self.slot_tag, self.counted_ms, self.clock, self.slot_clock
        yield SavedTeam(depth, self.name, numbers)
        for child in self.children.values():
            yield from child.save(depth + 1)


class Counts(NamedTuple):
    """A change to the counts of a `Team`."""

    holders: int = 0
    waiters: int = 0
    slots: int = 0


@dataclass(slots=True)
class TeamTree:
    """The teams of one priority under the limit `scope`.

    Attributes:
        teams: The leaves, by agent type.
        waiters: The number of earmarks.
        earmarked: Their sum, by dimension.
    """

    scope: str
    root: Team = field(default_factory=lambda: Team(""))
    teams: dict[str, Team] = field(default_factory=dict)
    waiters: int = 0
    earmarked: dict[str, int] = field(default_factory=lambda: dict.fromkeys(DIMENSIONS, 0))

    def has_rivals(self, agent_type: str) -> bool:
        """Return whether another team waits."""
        team = self.teams.get(agent_type)
        return self.waiters > (team.waiters if team else 0)

    def place(self, path: Path, clock: int, now_ms: int) -> Team:
        """Return the team at `path`, after adding it with this clock, moving it or changing weights."""
        node = self.root
        for name, weight in path:
            parent = node
            node = parent.children[name] = parent.child(name, weight)
            if not node.holders:
                node.counted_ms = now_ms
            elif node.weight != weight:
                parent.reweigh(node, weight)
        former = self.teams.get(node.name)
        self.teams[node.name] = node
        if former is None:
            node.clock = clock
        elif former is not node:
            node.clock = former.clock
            node.places = former.places
            node.add(Counts(former.holders, former.waiters, former.slots))
            former.add(Counts(-former.holders, -former.waiters, -former.slots))
        return node

    def reweigh(self, path: Path) -> None:
        """Update the weights along as much of a path as is in the tree."""
        parent = self.root
        for name, weight in path:
            if name not in parent.children:
                return
            parent.reweigh(parent.children[name], weight)
            parent = parent.children[name]

    def index(self, team: Team, old: RateDrawn | None, new: RateDrawn | None) -> Counts:
        """Replace a holder's earmark, and return the change to make to its team's counts."""
        waiters_before = self.waiters
        if old and old.claim and self.scope in earmarked_scopes(old):
            del team.places[bisect_left(team.places, (old.tag, old.holder))]
            self._count(old, -1)
        if new and new.claim and self.scope in earmarked_scopes(new):
            insort(team.places, (new.tag, new.holder))
            self._count(new, 1)
        holders = bool(new) - bool(old)
        return Counts(holders, self.waiters - waiters_before, slots_of(new) - slots_of(old))

    def _count(self, record: RateDrawn, sign: int) -> None:
        self.waiters += sign
        for dimension, amount in record.claim:
            self.earmarked[dimension] += sign * amount


Trees = dict[tuple[str, int], TeamTree]
"""By scope and rank."""
SavedTree = tuple[str, int, list[SavedTeam]]


def department_name(quota: str) -> str:
    """Tell a department from the team of its own agents. Names contain no control characters."""
    return quota + "\n"


def slots_of(record: RateDrawn | None) -> int:
    """Return the slots that a holder takes of a concurrency limit."""
    return record.running + dict(record.held).get(REQUESTS, 0) if record else 0


def save_trees(trees: Trees) -> list[SavedTree]:
    return [(scope, rank, list(tree.root.save())) for (scope, rank), tree in trees.items()]


def restore_trees(saved: Iterable[SavedTree], holders: Iterable[RateDrawn]) -> Trees:
    trees = {(scope, rank): _restore_tree(scope, teams) for scope, rank, teams in saved}
    for record in holders:
        for scope in record.scopes:
            if tree := trees.get((scope, record.rank)):
                team = tree.teams[record.agent_type]
                team.add(tree.index(team, None, record))
    return trees


def _restore_tree(scope: str, saved: list[SavedTeam]) -> TeamTree:
    nodes = []
    latest: dict[int, Team] = {}  # By depth.
    for depth, name, (weight, tag, slot_tag, counted_ms, clock, slot_clock) in saved:
        parent = latest.get(depth - 1)
        node = latest[depth] = Team(
            name, parent, weight, tag, slot_tag, counted_ms, clock, slot_clock
        )
        nodes.append(node)
        if parent:
            parent.children[name] = node
    return TeamTree(scope, nodes[0], {node.name: node for node in nodes if not node.children})
