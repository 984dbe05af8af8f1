"""Slurm's Fair Tree ordering and classic fair-share factor, based on historical usage.

A quota's level fairshare is S / U: its fraction of its siblings' total weight over its fraction of
their usage. Fair Tree ranks users (agent types here) depth first, highest value first. Tied users
share a rank, a user tied with a group gets the rank of the group's best user, and tied groups merge
their members. Slurm documents the merge but does not implement it.

This module gets the same order by comparing U / S lexicographically from the root, lowest first. A
user tied with groups continues with the levels of their best member.

U uses the dominant resource, which matches Slurm for one kind and avoids charging twice for a task
that is heavy in two. Usage charged directly to a group counts as an extra child of weight 1.

Sources: Slurm's doc/html/fair_tree.shtml and doc/html/classic_fair_share.shtml.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cmp_to_key
from itertools import pairwise
from typing import Final

from raftalloc.core.fairshare.hierarchy import dominant, is_group, members_of, past_use, path_of
from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.state.quotas import DEFAULT, ROOT
from raftalloc.core.state.root import State
from raftalloc.core.state.shares import NOTHING, Levels, Share, compare, is_less
from raftalloc.core.state.usage_history import ONE, power_of_two

LAST: Final[Share] = (1, 0)
"""An infinite share, which ranks zero-weight quotas last regardless of usage."""
MILLION: Final = 1_000_000
Member = tuple[int, int]
"""`(parent row, row)`. Equal rows denote usage charged directly to that quota."""


def levels_of(state: State, row: int) -> Levels:
    """Return U / S at each level down to an agent type. `row` is -1 for an unknown type."""
    levels = tuple(_level(state, member) for member in _way_to(state, row)) or (NOTHING,)
    return levels + _best_below(state, _tied(state, levels))


def named_levels(state: State, row: int) -> list[tuple[str, Share]]:
    """Return `(quota name, U / S)` per level, without the tie-breaking levels."""
    way = _way_to(state, row)
    return [(state.quotas.names[member[1]], _level(state, member)) for member in way]


def part_used(state: State, row: int) -> Share:
    """Return a subtree's dominant historical usage as a fraction of the fleet."""
    return _use(state, row) if row >= 0 else NOTHING


def shown_factors(state: State) -> dict[str, int]:
    """Return fair-share factors in millionths, or nothing if usage history is disabled."""
    quotas = state.quotas
    if not quotas.past.on:
        return {}
    if state.queue.by_tree():
        return factors(state)
    rows = [row for row in quotas.rows_in_order() if quotas.names[row] not in (ROOT, DEFAULT)]
    return {quotas.names[row]: classic_factor(state, row) for row in rows}


def factors(state: State) -> dict[str, int]:
    """Return each agent type's Fair Tree factor in millionths; the top rank has factor 1.

    Agent types are leaves and quotas with direct usage. O(quotas log quotas).
    """
    found = [(levels_of(state, row), row) for row in _users(state)]
    found.sort(key=cmp_to_key(_compare))
    ranked: dict[str, int] = {}
    rank, before = len(found), (NOTHING,) if not found else found[0][0]
    for place, (levels, row) in enumerate(found):
        if compare(before, levels):
            rank, before = len(found) - place, levels
        ranked[state.quotas.names[row]] = rank * MILLION // len(found)
    return ranked


def _compare(one: tuple[Levels, int], other: tuple[Levels, int]) -> int:
    return compare(one[0], other[0])


def _users(state: State) -> Iterator[int]:
    top = state.quotas.row(ROOT)
    rows = [top]
    for row in rows:
        members = list(members_of(state, row))
        rows += members
        if row != top and (not members or _own_use(state, row)[0]):
            yield row


def _way_to(state: State, row: int) -> list[Member]:
    if row < 0:
        return []
    path = [*path_of(state, row), state.quotas.row(ROOT)]
    way = [(above, each) for each, above in pairwise(path)]
    return [*reversed(way), (row, row)] if is_group(state, row) else way[::-1]


def _level(state: State, member: Member) -> Share:
    above, row = member
    weight = WEIGHT_ONE if above == row else state.quotas.weights[row]
    if not weight:
        return LAST
    part, whole = _own_use(state, row) if above == row else _use(state, row)
    if not part:
        return NOTHING
    most, of = _use(state, above)
    return part * of * _weights(state, above), whole * most * weight


def _use(state: State, row: int) -> Share:
    """Return a subtree's dominant historical usage, cached."""
    known = state.shares.past.get(row)
    if known is None:
        amounts, parts = past_use(state, row)
        known = state.shares.past[row] = dominant(state, amounts, WEIGHT_ONE, parts)
    return known


def _own_use(state: State, row: int) -> Share:
    """Return the dominant historical usage charged directly to a quota, cached."""
    known = state.shares.past.get(~row)
    if known is None:
        amounts, parts = past_use(state, row)
        for each in members_of(state, row):
            for kind, amount in past_use(state, each)[0].items():
                amounts[kind] -= amount
        known = state.shares.past[~row] = dominant(state, amounts, WEIGHT_ONE, parts)
    return known


def _weights(state: State, above: int) -> int:
    known = state.shares.weights.get(above)
    if known is None:
        known = sum(state.quotas.weights[each] for each in members_of(state, above))
        state.shares.weights[above] = known
    return known


def _tied(state: State, levels: Levels) -> list[int]:
    """Return the groups whose path from the root has exactly these levels."""
    groups = [state.quotas.row(ROOT)]
    if len(levels) > _groups_depth(state):
        return []
    for level in levels:
        groups = [each for above in groups for each in _groups_at(state, above, level)]
    return groups


def _groups_at(state: State, above: int, level: Share) -> list[int]:
    """Return the child groups with this U / S. The index is cached between grants."""
    known = state.shares.groups_at.get(above)
    if known is None:
        known = state.shares.groups_at[above] = {}
        for each in _groups_below(state, above):
            found = _level(state, (above, each))
            known.setdefault(_bucket(found), []).append((each, found))
    return [each for each, other in known.get(_bucket(level), ()) if _is_equal(other, level)]


def _bucket(level: Share) -> int:
    """Hash a fraction so that equal values collide and unequal ones rarely do."""
    part, whole = level
    return part * ONE // whole if whole else -1


def _groups_depth(state: State) -> int:
    """Return the number of group levels in the tree."""
    if state.shares.groups_depth < 0:
        depth, groups = -1, [state.quotas.row(ROOT)]
        while groups:
            depth += 1
            groups = [each for above in groups for each in _groups_below(state, above)]
        state.shares.groups_depth = depth
    return state.shares.groups_depth


def _groups_below(state: State, above: int) -> list[int]:
    known = state.shares.groups_below.get(above)
    if known is None:
        known = [each for each in members_of(state, above) if is_group(state, each)]
        state.shares.groups_below[above] = known
    return known


def _best_below(state: State, groups: list[int]) -> Levels:
    """Merge the groups' members and return the remaining levels of the best agent type."""
    members = [(above, each) for above in groups for each in members_of(state, above)]
    members += [(group, group) for group in groups if _own_use(state, group)[0]]
    if not members:
        return ()
    levels = [_level(state, member) for member in members]
    least = levels[0]
    for level in levels:
        least = level if is_less(level, least) else least
    best = [
        row
        for (above, row), level in zip(members, levels, strict=True)
        if above != row and is_group(state, row) and _is_equal(level, least)
    ]
    return (least, *_best_below(state, best))


def _is_equal(one: Share, other: Share) -> bool:
    return one[0] * other[1] == other[0] * one[1]


# Classic fair-share factor


def classic_factor(state: State, row: int) -> int:
    """Return 2^(-U / S) in rounded millionths, for effective usage U and normalized weight S."""
    (part, whole), (share, of) = effective_use(state, row), _part_by_weight(state, row)
    if not share:
        return 0
    power = power_of_two(part * of, whole * share)
    return (MILLION * ONE + power // 2) // power


def effective_use(state: State, row: int) -> Share:
    """Return normalized usage, pulled toward the parent's by the weight among siblings."""
    parent, root = _parent_of(state, row), state.quotas.row(ROOT)
    part, whole = _part_of_use(state, row)
    if parent == root:
        return part, whole
    above, of = effective_use(state, parent)
    weight, weights = state.quotas.weights[row], _weights(state, parent) or 1
    # U + (parent's U - U) * weight / weights
    return part * of * (weights - weight) + above * whole * weight, whole * of * weights


def _part_of_use(state: State, row: int) -> Share:
    (part, whole), (most, of) = _use(state, row), _use(state, state.quotas.row(ROOT))
    return (part * of, whole * most) if most else NOTHING


def _part_by_weight(state: State, row: int) -> Share:
    part, whole, root = 1, 1, state.quotas.row(ROOT)
    while row != root:
        parent = _parent_of(state, row)
        part, whole = part * state.quotas.weights[row], whole * (_weights(state, parent) or 1)
        row = parent
    return part, whole


def _parent_of(state: State, row: int) -> int:
    """Return the parent row, skipping `default`."""
    path = list(path_of(state, row))
    return path[1] if len(path) > 1 else state.quotas.row(ROOT)
