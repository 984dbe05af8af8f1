"""Hierarchical Dominant Resource Fairness (DRF; Ghodsi et al., NSDI'11, section 4).

A quota's dominant share is the largest fraction of any fleet resource charged to its subtree (used,
or held by open reservations), divided by its weight. Agent types are compared level by level from
the root. Children of `root` and `default` have one level, so plain DRF applies among them. Usage
charged directly to a group counts as an extra child of weight 1.

A group's share is not the sum of its members: a member holding every GPU would starve a sibling
that needs one core. Following Bhattacharya et al., "Hierarchical Scheduling for Diverse Datacenter
Workloads" (SoCC'13), members are first scaled down. For a requester with share M and dominant kind
d, with usage as a fraction of the fleet:

    capped[k] = sum over members of min(usage[k], M * member weight)
    share(group) = max(sum over members of usage[d], max over k of capped[k]) / weight

The requested kind counts in full, so a group cannot get ahead by having many small members. Two
departures from the paper make the order total and a function of the state alone:

- M is the requester's share, not the minimum over unblocked members. A blocked request fails its
  attempt and the next one uses its own share.
- Usage is capped per kind instead of scaling whole vectors, which keeps sums exact.

With members sorted by usage / weight and prefix sums, a share costs O(kinds log members). Results
are cached, and a grant invalidates only its own top-level subtree.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cmp_to_key
from itertools import accumulate

from raftalloc.core.fairshare import fair_tree
from raftalloc.core.fairshare.hierarchy import (
    counted,
    dominant,
    is_flat,
    is_group,
    members_of,
    parts_of,
    path_of,
)
from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.model.quantities import Vector
from raftalloc.core.state.root import State
from raftalloc.core.state.shares import NOTHING, Levels, Share, compare, greatest

ANY_KIND = -1
Asker = tuple[str, int]
"""An agent type and the dominant kind of its demand, or `ANY_KIND` if that is irrelevant."""
Member = tuple[int, dict[int, int]]
"""A member's weight in thousandths and its nonzero usage by kind."""


def share_of(state: State, agent_type: str) -> Share:
    """Return the weighted dominant share of a quota's subtree."""
    row = state.quotas.row(agent_type)
    if row < 0:
        return NOTHING
    known = state.shares.own.get(row)
    if known is None:
        held, weight = counted(state, row), state.quotas.weights[row]
        known = state.shares.own[row] = dominant(state, held, weight, parts_of(state))
    return known


def shown_share(state: State, agent_type: str) -> Share:
    """Return the share to display: historical under Fair Tree, current otherwise."""
    if state.queue.by_tree():
        return fair_tree.part_used(state, state.quotas.row(agent_type))
    return share_of(state, agent_type)


def levels_of(state: State, asker: Asker) -> Levels:
    """Return a requester's share at each level of the tree, from the top down."""
    name, kind = asker
    row = state.quotas.row(name)
    if state.queue.by_tree():
        return fair_tree.levels_of(state, row)
    if row < 0:
        return (NOTHING,)
    path = list(path_of(state, row))
    if len(path) == 1 and not is_group(state, row):
        return (share_of(state, name),)
    below = state.shares.levels.setdefault(path[-1], {})
    known = below.get((row, kind))
    if known is None:
        known = below[row, kind] = _levels(state, path, kind)
    return known


def named_levels(state: State, asker: Asker) -> list[tuple[str, Share]]:
    """Return `(quota name, share)` per level. A group appears again for its direct usage."""
    row = state.quotas.row(asker[0])
    if row < 0:
        return [(asker[0], NOTHING)]
    if state.queue.by_tree():
        return fair_tree.named_levels(state, row)
    names = [state.quotas.names[each] for each in path_of(state, row)]
    if is_group(state, row):
        names.insert(0, asker[0])
    return list(zip(reversed(names), levels_of(state, asker), strict=True))


def _levels(state: State, path: list[int], kind: int) -> Levels:
    row, *above = path
    if is_group(state, row):
        share = dominant(state, _held_itself(state, row), WEIGHT_ONE, parts_of(state))
        above = path
    else:
        share = share_of(state, state.quotas.names[row])
    levels = [share]
    for each in above:
        levels.append(_group(state, each).share(levels[-1], kind))
    return tuple(reversed(levels))


def stand_together(state: State, one: str, other: str) -> bool:
    """Return whether a grant to one agent type can change the other's rank."""
    if state.queue.by_tree():
        return True  # Any grant can create or break a tie.
    return one == other or _top(state, one) == _top(state, other)


def _top(state: State, name: str) -> str | int:
    row = state.quotas.row(name)
    return name if row < 0 else list(path_of(state, row))[-1]


def _group(state: State, row: int) -> Group:
    known: Group | None = state.shares.groups.get(row)
    if known is None:
        weight, totals = state.quotas.weights[row], state.fleet.totals
        known = state.shares.groups[row] = group_of(
            weight, _members(state, row), totals, parts_of(state)
        )
    return known


def _members(state: State, row: int) -> Iterator[Member]:
    yield WEIGHT_ONE, _held_itself(state, row)
    for each in members_of(state, row):
        yield state.quotas.weights[each], counted(state, each)


def _held_itself(state: State, row: int) -> dict[int, int]:
    """Return the usage charged to a quota itself, excluding its descendants."""
    held = counted(state, row)
    for child in state.quotas.below.get(row, ()):
        for kind, amount in counted(state, child).items():
            held[kind] -= amount
    return {kind: amount for kind, amount in held.items() if amount}


def minds_kinds(state: State) -> bool:
    """Return whether a request's dominant kind affects its rank."""
    return not (is_flat(state) or state.queue.by_tree())


def asker_of(state: State, agent_type: str, demand: Vector) -> Asker:
    """Return the key by which a request is ranked."""
    if not minds_kinds(state):
        return agent_type, ANY_KIND
    known = state.shares.dominant.get(demand)
    if known is None:
        known = state.shares.dominant[demand] = _dominant_kind(state, demand)
    return agent_type, known


def _dominant_kind(state: State, demand: Vector) -> int:
    """Return the kind with the largest fraction of the fleet; the first wins a tie."""
    found, most = ANY_KIND, NOTHING
    for name, amount in demand:
        kind = state.kinds.column(name)
        share = (amount, (state.fleet.totals[kind] or amount) if kind >= 0 else amount)
        if compare((most,), (share,)) < 0:
            found, most = kind, share
    return found


def least_of(state: State, askers: Iterable[Asker]) -> list[Asker]:
    """Return all requesters tied for the lowest share."""
    least: list[Asker] = []
    lowest: Levels = (NOTHING,)
    for asker in askers:
        levels = levels_of(state, asker)
        order = compare(levels, lowest) if least else -1
        if order < 0:
            least, lowest = [asker], levels
        elif order == 0:
            least.append(asker)
    return least


def ranks_of(state: State, askers: Iterable[Asker]) -> dict[Asker, int]:
    """Return dense ranks starting at 0. Equal shares get equal ranks."""
    found = [(levels_of(state, asker), asker) for asker in dict.fromkeys(askers)]
    found.sort(key=cmp_to_key(_compare))
    ranks: dict[Asker, int] = {}
    rank, before = 0, found[0][0] if found else (NOTHING,)
    for levels, asker in found:
        rank += compare(before, levels) < 0
        ranks[asker], before = rank, levels
    return ranks


def _compare(one: tuple[Levels, Asker], other: tuple[Levels, Asker]) -> int:
    return compare(one[0], other[0])


@dataclass(frozen=True, slots=True)
class Column:
    """The members' usage of one kind, sorted by usage / weight, with cumulative sums."""

    total: int
    amounts: list[int]
    weights: list[int]
    before: list[int]
    behind: list[int]

    @property
    def held(self) -> int:
        """The total usage of all members."""
        return self.before[-1]

    def cut(self, most: Share) -> int:
        """Return the index of the first member whose share exceeds `cap`."""
        part, whole = most
        low, high = 0, len(self.amounts)
        while low < high:
            middle = (low + high) // 2
            above = self.amounts[middle] * WEIGHT_ONE * whole
            if above > part * self.total * self.weights[middle]:
                high = middle
            else:
                low = middle + 1
        return low


@dataclass(frozen=True, slots=True)
class Group:
    """A quota's weight, in thousandths, and its members' usage by kind."""

    weight: int
    columns: dict[int, Column]

    def share(self, asks: Share, kind: int) -> Share:
        """Return the group's share for a requester with this share and dominant kind."""
        return greatest(self._shares(asks, kind))

    def _shares(self, asks: Share, kind: int) -> Iterator[Share]:
        part, whole = asks
        for column_kind, column in self.columns.items():
            if column_kind == kind or not whole:
                yield column.held * WEIGHT_ONE, column.total * self.weight
                continue
            cut = column.cut(asks)
            held = column.before[cut] * WEIGHT_ONE * whole
            held += part * column.total * column.behind[cut]
            if held:
                yield held, whole * column.total * self.weight


def group_of(weight: int, members: Iterable[Member], totals: list[int], unit: int) -> Group:
    """Index members' usage by kind. `totals * unit` is fleet capacity on the same scale."""
    by_kind: dict[int, list[tuple[int, int]]] = {}
    for of_member, held in members:
        for kind, amount in held.items():
            by_kind.setdefault(kind, []).append((amount, of_member))
    return Group(
        weight, {kind: _column(pairs, totals[kind] * unit) for kind, pairs in by_kind.items()}
    )


def _by_weight(one: tuple[int, int], other: tuple[int, int]) -> int:
    return one[0] * other[1] - other[0] * one[1]


def _column(pairs: list[tuple[int, int]], total: int) -> Column:
    if all(weight == pairs[0][1] for _, weight in pairs):
        pairs.sort()
    else:
        pairs.sort(key=cmp_to_key(_by_weight))
    amounts = [amount for amount, _ in pairs]
    weights = [weight for _, weight in pairs]
    before = list(accumulate(amounts, initial=0))
    behind = list(accumulate(reversed(weights), initial=0))[::-1]
    # A kind with no capacity left in the fleet counts as fully used.
    return Column(total or before[-1], amounts, weights, before, behind)
