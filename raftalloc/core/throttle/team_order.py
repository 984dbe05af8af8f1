"""Order the waiters of one limit and priority by team: hierarchical start-time fair queuing.

Tokens go to the department with the lowest tag, in it to the team with the lowest tag, and in that to the
holder with the lowest. A slot goes to the one that holds fewest for its weight, and among equals to the one
that has held slots for the shortest time. `evolve.team_shares` advances the tags.

Every grant changes the order, so only siblings are kept sorted. The queue is generated from its front, as if
each waiter got its earmark in turn, and readers stop after a few.
"""

from bisect import bisect_left
from collections.abc import Iterator
from heapq import heappop, heappush
from itertools import islice
from typing import Final

from raftalloc.core.fairshare.hierarchy import top_rows
from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.throttling.throttle import REQUESTS, SLOTS, cost_dimension
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.buckets import Limit
from raftalloc.core.state.throttle.limits import Provider
from raftalloc.core.state.throttle.sleepers import earmarked_scopes
from raftalloc.core.state.throttle.teams import Key, Path, Team, TeamTree, department_name
from raftalloc.core.throttle.callers import Route

FRONT_MAX: Final = 64
"""The most waiters that one decision visits. The earmarks of any others ahead are estimated."""
FRONT_MIN: Final = 4
"""A caller this close to the front gets an exact wait."""

_Stream = tuple[Key, Team, Iterator[RateDrawn]]
"""A child's position, the child, and its remaining waiters."""


def team_path(state: State, agent_type: str) -> Path:
    """Return a team's place in the quota tree. A department's own agents are a team of weight 1 in it."""
    quotas = state.quotas
    top = top_rows(state)
    row = quotas.charged_row(agent_type)
    weight = WEIGHT_ONE
    if quotas.names[row] == agent_type and (row in top or not quotas.child_counts[row]):
        weight = quotas.weights[row]
        row = quotas.parents[row]
    path = [(agent_type, weight)]
    departments = (each for each in quotas.chain(row) if each not in top)
    path += ((department_name(quotas.names[each]), quotas.weights[each]) for each in departments)
    return [(name, max(weight, 1)) for name, weight in reversed(path)]  # Tags divide by it.


def team_clock(route: Route) -> int:
    """Return the tag of a new holder. A new team starts from the provider's clock, which is the latest."""
    tree = route.provider.trees.get((route.scopes[-1], route.rank))
    team = tree.teams.get(route.agent_type) if tree else None
    return team.clock if team else route.provider.clock


def count_outranked(route: Route) -> int:
    """Count the waiters of lower priorities, which get no part of a round, at the limit that has most."""
    most = 0
    for scope in route.scopes:
        trees = (route.provider.trees.get((scope, rank)) for rank in range(route.rank))
        most = max(most, sum(tree.waiters for tree in trees if tree))
    return most


def service_ns(limit: Limit, cost: Vector) -> int:
    """Return the time that a limit's slowest rate takes to refill `cost`."""
    longest = 0
    for dimension, amount in cost:
        for bucket in limit.buckets:
            if bucket.dimension == dimension:
                longest = max(longest, amount * bucket.scale * 1_000_000 // max(bucket.rate, 1))
    return longest


class TeamOrder:
    """The queue of one tree, as of the time to which `limit` is refilled."""

    def __init__(self, provider: Provider, tree: TeamTree, limit: Limit) -> None:
        self._holders = provider.holders
        self._limit = limit
        self.by_slots = _lacks_slots(tree, limit)

    def waiters(self, node: Team) -> Iterator[RateDrawn]:
        """Generate the waiters of a subtree in order."""
        return self.merge(node) if node.children else self.members(node, len(node.places))

    def members(self, team: Team, count: int, without: str = "") -> Iterator[RateDrawn]:
        """Yield those of a team's first waiters whose earmarks have not lapsed."""
        for _, holder in islice(team.places, count):
            record = self._holders[holder]
            is_live = record.sleeps_for or record.claim_until_ms > self._limit.updated_ms
            if is_live and holder != without:
                yield record

    def merge(self, parent: Team, own: _Stream | None = None) -> Iterator[RateDrawn]:
        """Interleave the waiters of a node's children. With `own`, stop at its first turn without one."""
        own_node = own[1] if own else None
        started = [own] if own else []
        keys = iter(parent.by_slots if self.by_slots else parent.by_tag)
        upcoming = next(keys, None)
        while started or upcoming:
            if upcoming and not (started and started[0][0] < upcoming):
                level, tie, name = upcoming
                upcoming = next(keys, None)
                node = parent.children[name]
                if node is own_node:
                    continue
                waiters = self.waiters(node)
            else:
                (level, tie, name), node, waiters = heappop(started)
            if record := next(waiters, None):
                yield record
                level += node.weighted(self._size(record.claim))
                heappush(started, ((level, tie, name), node, waiters))
            elif node is own_node:
                return

    def _size(self, cost: Vector) -> int:
        return dict(cost).get(REQUESTS, 0) if self.by_slots else service_ns(self._limit, cost)


def _lacks_slots(tree: TeamTree, limit: Limit) -> bool:
    """Return whether the free slots cover no more of the earmarks than the tokens of any rate do.

    A limit has one order at a time. With two, the first for a slot and the first for a token could block each other.
    """
    if not limit.spec.concurrency:
        return False
    if len(limit.buckets) == 1:
        return True
    free = [(each.dimension, each.tokens - limit.held_in(each)) for each in limit.buckets]
    slots = dict(free)[SLOTS]
    return all(
        slots * tree.earmarked[dimension] <= tokens * tree.earmarked[REQUESTS]
        for dimension, tokens in free
        if tree.earmarked.get(dimension)
    )


class TeamPosition:
    """A caller's position under a limit for which other teams wait.

    Attributes:
        teammates: The number of its team's waiters, including itself.
    """

    def __init__(
        self, state: State, route: Route, limit: Limit, holder: str, freed_slots: int
    ) -> None:
        """`freed_slots` are those that the caller is releasing, which the tree still counts."""
        self._tree = tree = route.provider.trees[limit.scope, route.rank]
        self._order = TeamOrder(route.provider, tree, limit)
        self._limit = limit
        self._holder = holder
        self._freed_slots = freed_slots
        self._team = tree.teams.get(route.agent_type) or _newcomer(state, tree, route.agent_type)
        self._lineage = self._team.lineage()
        previous = route.provider.holders.get(holder)
        is_waiting = previous is not None and limit.scope in earmarked_scopes(previous)
        self.teammates = max(1, self._team.waiters + (not is_waiting))
        # The team's share among those that wait, as a fraction.
        self._weight = 1
        self._total_weight = 1
        for node, parent in self._lineage:
            self._weight *= node.weight
            self._total_weight *= parent.waiting_weight + (0 if node.waiters else node.weight)

    def portion(self, amount: int, dimension: str) -> int:
        """Return the caller's part of a burst or a refill. The slots that its team holds count against it."""
        share = amount * self._weight // self._total_weight
        if dimension == SLOTS:
            share -= self._team.slots - self._freed_slots
        return share // self.teammates

    def earmarked_before(self, place: tuple[int, str], need: Vector) -> dict[str, int]:
        """Return what the waiters ahead have earmarked. `place` is the caller's within its team."""
        position = bisect_left(self._team.places, place)
        earmarked: dict[str, int] = {}
        for count, record in enumerate(self._waiters_ahead(position), 1):
            for dimension, amount in record.claim:
                earmarked[dimension] = earmarked.get(dimension, 0) + amount
            # No one knows when a slot will be free, so that wait needs no precision.
            is_far = self._order.by_slots or count + position > FRONT_MIN
            if count == FRONT_MAX or (is_far and self._must_wait(earmarked, need)):
                return self._extrapolate(earmarked, position)
        return earmarked

    def _waiters_ahead(self, position: int) -> Iterator[RateDrawn]:
        ahead = self._order.members(self._team, position, without=self._holder)
        for node, parent in self._lineage:
            ahead = self._order.merge(parent, (self._key(node), node, ahead))
        return ahead

    def _key(self, node: Team) -> Key:
        if not self._order.by_slots:
            return node.tag, 0, node.name
        slot_tag = node.slot_tag_at(self._limit.updated_ms) if self._freed_slots else node.slot_tag
        return node.weighted(node.slots - self._freed_slots), slot_tag, node.name

    def _must_wait(self, earmarked: dict[str, int], need: Vector) -> bool:
        amounts = dict(need)
        for bucket in self._limit.buckets:
            dimension = cost_dimension(bucket.dimension)
            left = bucket.tokens - self._limit.held_in(bucket) - earmarked.get(dimension, 0)
            if amounts.get(dimension, 0) > max(0, left):
                return True
        return False

    def _extrapolate(self, at_least: dict[str, int], position: int) -> dict[str, int]:
        """Estimate the earmarks ahead from their mean size and the team's share of the turns."""
        tree = self._tree
        turns = min(tree.waiters, (position + 1) * self._total_weight // self._weight - 1)
        return {
            dimension: max(at_least.get(dimension, 0), total * turns // tree.waiters)
            for dimension, total in tree.earmarked.items()
        }


def _newcomer(state: State, tree: TeamTree, agent_type: str) -> Team:
    node = tree.root
    for name, weight in team_path(state, agent_type):
        node = node.child(name, weight)
    return node
