"""Who is next by what is held of the fleet: dominant shares (DRF; Ghodsi et al., NSDI'11, section 4), over the tree.

The dominant share of a node is the greatest, over kinds, of what is charged at and below it (used, and held for open
reservations) by what the whole fleet has, divided by its weight.

Agent types are compared level by level from the top (`shares.Levels`): first what the children of root on their ways
count for (`rescaling`), then their children, and last their own shares. Types that hang below root, and all that hang
below `default`, which is no group but where those stand that nobody gave a place, have one level: among them it is
plain DRF. What is charged at a node that has nodes below it stands beside them, with a weight of 1.

All is kept until what it depends on changes: of a grant, only what is below the same child of root.

What a group counts for in the order by share: hierarchical DRF without the starvation of the naive one.

Bhattacharya et al., "Hierarchical Scheduling for Diverse Datacenter Workloads" (SoCC'13). Naively a group's share is
what all of it holds: then one member that holds all GPUs keeps its sibling, which wants nothing but a core, from ever
having a turn. The paper scales every member down to the share of the one who asks, before it adds them up. So here, of
the member who asks with share M, for a demand that is above all one of kind d:

    share(group) = max( sum of what members hold of d,
                        max over kinds k: sum over members of min(what each holds of k, M x its weight) ) / weight

each as a part of the fleet. Of the kind that is asked for everything counts, so many members that hold little each do
not push in before another group; of other kinds no member counts for more than the one who asks. There are two
differences from the paper, so that the order is total and one of the state alone: M is the share of whoever asks, not
the least of those that are not blocked (who is blocked is tried, fails, and the next asks with its own); and amounts
are cut off kind by kind instead of whole vectors being scaled, so that sums stay exact.

Members are kept in order of amount / weight, with sums: a share costs O(kinds log members).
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
"""An agent type, and the kind that its demand is above all one of; ANY_KIND: no matter."""


def share_of(state: State, agent_type: str) -> Share:
    """The weighted dominant share of one node, with all below it."""
    row = state.quotas.row(agent_type)
    if row < 0:
        return NOTHING
    known = state.shares.own.get(row)
    if known is None:
        held, weight = counted(state, row), state.quotas.weights[row]
        known = state.shares.own[row] = dominant(state, held, weight, parts_of(state))
    return known


def shown_share(state: State, agent_type: str) -> Share:
    """The part of the fleet by which an agent type stands where it does: what it has used where that decides."""
    if state.queue.by_tree():
        return fair_tree.part_used(state, state.quotas.row(agent_type))
    return share_of(state, agent_type)


def levels_of(state: State, asker: Asker) -> Levels:
    """The shares by which an agent type stands in the order, from the top of the tree down."""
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
    """The same with the node of each level; a node that has others below it is named once more for what is its own."""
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
    """Whether what one of two agent types is given may change where the other stands."""
    if state.queue.by_tree():
        return True  # others may tie with it, or no longer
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
    """What is charged at a node itself."""
    held = counted(state, row)
    for child in state.quotas.below.get(row, ()):
        for kind, amount in counted(state, child).items():
            held[kind] -= amount
    return {kind: amount for kind, amount in held.items() if amount}


def minds_kinds(state: State) -> bool:
    """Whether it matters to where an agent type stands what it asks for."""
    return not (is_flat(state) or state.queue.by_tree())


def asker_of(state: State, agent_type: str, demand: Vector) -> Asker:
    """By what a request stands: its agent type, and where groups share the kind that it asks most of the fleet of."""
    if not minds_kinds(state):
        return agent_type, ANY_KIND
    known = state.shares.dominant.get(demand)
    if known is None:
        known = state.shares.dominant[demand] = _dominant_kind(state, demand)
    return agent_type, known


def _dominant_kind(state: State, demand: Vector) -> int:
    """Of equals the first in the demand."""
    found, most = ANY_KIND, NOTHING
    for name, amount in demand:
        kind = state.kinds.column(name)
        share = (amount, (state.fleet.totals[kind] or amount) if kind >= 0 else amount)
        if compare((most,), (share,)) < 0:
            found, most = kind, share
    return found


def least_of(state: State, askers: Iterable[Asker]) -> list[Asker]:
    """Those that stand first; several where they stand equally."""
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
    """The place of each, from 0; who stand equally have equal places."""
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


Member = tuple[int, dict[int, int]]
"""Its weight in thousandths, and what it holds by kind; never 0."""


@dataclass(frozen=True, slots=True)
class Column:
    """What members hold of one kind, least for its weight first, and the sums before and from each place on."""

    total: int
    amounts: list[int]
    weights: list[int]
    before: list[int]
    behind: list[int]

    @property
    def held(self) -> int:
        """By all of them."""
        return self.before[-1]

    def cut(self, most: Share) -> int:
        """The first place whose share is above `most`."""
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
    """The members of one node by kind. weight: of the node, in thousandths."""

    weight: int
    columns: dict[int, Column]

    def share(self, asks: Share, kind: int) -> Share:
        """What the group counts for where a member with this share asks, above all for this kind (-1: for none)."""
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
    """A group as its members are. totals: of the fleet by kind, in whole units of which amounts are parts."""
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
    # A kind that the fleet has lost altogether counts as taken whole.
    return Column(total or before[-1], amounts, weights, before, behind)
