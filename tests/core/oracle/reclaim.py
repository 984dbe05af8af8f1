"""Whether it was right to take something back, as naively as the rest of the second allocator: in fractions, anew."""

from __future__ import annotations

from fractions import Fraction
from typing import TYPE_CHECKING

from raftalloc.core.model import commands, events
from tests.core.oracle.quota_spec import ENDLESS, Forest, forest_of

if TYPE_CHECKING:
    from tests.core.oracle.reference import Live, World

Place = tuple[str, bool]
"""A quota, and whether only what is charged at the very node is meant."""


class Tree:
    """The quotas as they would be if some allocations were gone and a request were there."""

    def __init__(self, world: World, gone: list[Live], waits: events.Promised | None) -> None:
        self.world = world
        self.kinds = world.kinds_known()
        self.forests: dict[str, tuple[Forest, list[str]]] = {}
        for kind in self.kinds:
            forest, names = forest_of(world, kind)
            for live in gone:
                row = names.index(live.grant.agent_type)
                forest.nodes[row].own -= dict(live.grant.demand).get(kind, 0)
            if waits is not None:
                row = names.index(charged_to(world, waits.request_id))
                forest.nodes[row].own += dict(waits.demand).get(kind, 0) * waits.members
            self.forests[kind] = forest, names

    def beyond(self, place: Place, kind: str) -> int:
        """What somebody has beyond its own."""
        forest, names = self.forests[kind]
        row = names.index(place[0])
        return forest.nodes[row].own if place[1] else forest.usage(row) - forest.quota(row)

    def share(self, place: Place) -> tuple[Fraction, Fraction]:
        """Kueue's dominant resource share; of who has no weight above all, and then without it."""
        name, itself = place
        weight = Fraction(1) if itself else self.world.weight(name)
        found = Fraction(0)
        for kind in self.kinds:
            over = self.beyond(place, kind)
            if over > 0:
                forest, names = self.forests[kind]
                lender = names.index(name if itself else self.world.quotas[name].parent)
                could = potential(forest, lender)
                could = self.world.total(kind) if could >= ENDLESS else could
                found = max(found, Fraction(over, could or over))
        if not weight:
            return (Fraction(10**30) if found else found), found
        return found / weight, Fraction(0)


def potential(forest: Forest, row: int) -> int:
    """What a node could have with nothing charged."""
    kept, forest.load = forest.load, lambda _: 0
    try:
        return forest.available(row)[0]
    finally:
        forest.load = kept


def charged_to(world: World, request_id: int) -> str:
    agent_type = world.waiting[request_id].queued.agent_type
    return agent_type if agent_type in world.quotas else "default"


def way(world: World, name: str) -> list[Place]:
    """Where somebody stands, from below root down."""
    rules = world.quotas["default"].allowance
    has_rules = bool(rules.nominal or rules.borrowing or rules.lending)
    no_groups = ("root",) if has_rules else ("root", "default")
    found = [(each, False) for each in world.path(name) if each not in no_groups]
    if name in no_groups or any(each.parent == name for each in world.quotas.values()):
        found.insert(0, (name, True))
    return found[::-1]


def parting(one: list[Place], other: list[Place]) -> int:
    return next(
        at for at, (mine, theirs) in enumerate(zip(one, other, strict=False)) if mine != theirs
    )


def weighs(world: World, place: Place) -> Fraction:
    return Fraction(1) if place[1] else world.weight(place[0])


def reclaimed_rightly(world: World, claim: events.Promised) -> None:
    """Nobody goes who had not more than its own; the rest is for owners, or for who has less all the same."""
    victims = [x for x in world.live.values() if x.preemptor == claim.request_id and x.quota]
    if not victims:
        return
    before, after = Tree(world, [], claim), Tree(world, victims, claim)
    mine = way(world, charged_to(world, claim.request_id))
    priority = world.waiting[claim.request_id].queued.priority
    for live in victims:
        kinds = [kind for kind, _ in live.grant.demand]
        theirs = way(world, live.grant.agent_type)
        at = parting(mine, theirs)
        assert live.quota == theirs[at][0]
        over = [k for k in kinds if all(before.beyond(each, k) > 0 for each in theirs[at:])]
        assert over, f"{live.grant.agent_type} had no more than its own"
        if all(after.beyond(mine[at], kind) <= 0 for kind, _ in claim.demand):
            continue
        assert world.queue.reclaim == commands.RECLAIM_FAIR
        assert live.grant.priority <= priority
        less = after.share(mine[at]) <= after.share(theirs[at])
        assert less or weighs(world, mine[at]) > weighs(world, theirs[at]) == 0
        assert all(after.beyond(each, k) >= 0 for each in theirs[at:] for k in over)
