"""Slurm's Fair Tree ordering and classic fair-share factor, based on historical usage.

A quota's level fairshare is S / U: its fraction of its siblings' total weight over its fraction of
their usage. Fair Tree ranks users (agent types here) depth first, highest value first. Tied users
share a rank, a user tied with a group gets the rank of the group's best user, and tied groups merge
their members. Slurm documents the merge but does not implement it.

This module gets the same order by comparing U / S lexicographically from the root, lowest first. A
user tied with groups continues with the levels of their best member.

U uses the dominant resource, which matches Slurm for one kind and avoids charging twice for a task
that is heavy in two. Usage charged directly to a group counts as an extra child of weight 1. Only
the usage that `contested` selects counts towards U.

Sources: Slurm's doc/html/fair_tree.shtml and doc/html/classic_fair_share.shtml.
"""

from collections.abc import Iterator
from functools import cmp_to_key
from itertools import pairwise
from typing import Final

from raftalloc.core.fairshare import counting
from raftalloc.core.fairshare.hierarchy import (
    dominant_share,
    historical_usage,
    is_group,
    member_rows,
    ranking_path,
    top_rows,
)
from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.state.quotas.shares import (
    ZERO_SHARE,
    Share,
    SharePath,
    compare_share_paths,
    is_less,
)
from raftalloc.core.state.quotas.tree import ROOT
from raftalloc.core.state.quotas.usage_history import FIXED_ONE, Amounts, power_of_two
from raftalloc.core.state.root import State

LAST: Final[Share] = (1, 0)
"""An infinite share, which ranks zero-weight quotas last regardless of usage."""
MILLION: Final = 1_000_000
Member = tuple[int, int]
"""`(parent row, row)`. Equal rows denote usage charged directly to that quota."""


def share_levels(state: State, row: int) -> SharePath:
    """Return U / S at each level down to an agent type. `row` is -1 for an unknown type."""
    if state.caches.shares.is_contest_stale:
        counting.of(state).refresh(state)
    levels = tuple(_level(state, member) for member in _path_from_root(state, row)) or (ZERO_SHARE,)
    return levels + _best_member_levels(state, _tied_groups(state, levels))


def named_levels(state: State, row: int) -> list[tuple[str, Share]]:
    """Return `(quota name, U / S)` per level, without the tie-breaking levels."""
    edges = _path_from_root(state, row)
    return [(state.quotas.names[member[1]], _level(state, member)) for member in edges]


def historical_share(state: State, row: int) -> Share:
    """Return a subtree's dominant historical usage as a fraction of the fleet."""
    return _counted_usage(state, row) if row >= 0 else ZERO_SHARE


def display_factors(state: State) -> dict[str, int]:
    """Return fair-share factors in millionths, or nothing if usage history is disabled."""
    quotas = state.quotas
    if not quotas.history.enabled:
        return {}
    if state.queue.uses_fair_tree():
        return fair_tree_factors(state)
    rows = [row for row in quotas.rows_in_order() if row not in top_rows(state)]
    return {quotas.names[row]: classic_factor(state, row) for row in rows}


def fair_tree_factors(state: State) -> dict[str, int]:
    """Return each agent type's Fair Tree factor in millionths; the top rank has factor 1.

    Agent types are leaves and quotas with direct usage. O(quotas log quotas).
    """
    found = [(share_levels(state, row), row) for row in _agent_type_rows(state)]
    found.sort(key=cmp_to_key(_compare))
    ranked: dict[str, int] = {}
    rank = len(found)
    previous = (ZERO_SHARE,) if not found else found[0][0]
    for index, (levels, row) in enumerate(found):
        if compare_share_paths(previous, levels):
            rank = len(found) - index
            previous = levels
        ranked[state.quotas.names[row]] = rank * MILLION // len(found)
    return ranked


def _compare(first: tuple[SharePath, int], other: tuple[SharePath, int]) -> int:
    return compare_share_paths(first[0], other[0])


def _agent_type_rows(state: State) -> Iterator[int]:
    top = state.quotas.row(ROOT)
    rows = [top]
    for row in rows:
        members = list(member_rows(state, row))
        rows += members
        if row != top and (not members or _direct_usage(state, row)[0]):
            yield row


def _path_from_root(state: State, row: int) -> list[Member]:
    if row < 0:
        return []
    path = [*ranking_path(state, row), state.quotas.row(ROOT)]
    edges = [(parent, child) for child, parent in pairwise(path)]
    return [*reversed(edges), (row, row)] if is_group(state, row) else edges[::-1]


def _level(state: State, member: Member) -> Share:
    parent, row = member
    weight = WEIGHT_ONE if parent == row else state.quotas.weights[row]
    if not weight:
        return LAST
    numerator, denominator = _counted_usage(state, ~row if parent == row else row)
    if not numerator:
        return ZERO_SHARE
    total, total_scale = _subtree_usage(state, parent)
    return numerator * total_scale * _total_member_weight(
        state, parent
    ), denominator * total * weight


def _subtree_usage(state: State, row: int) -> Share:
    """Return a subtree's dominant historical usage, cached."""
    cached = state.caches.shares.historical.get(row)
    if cached is None:
        amounts, scale = historical_usage(state, row)
        cached = state.caches.shares.historical[row] = dominant_share(
            state, amounts, WEIGHT_ONE, scale
        )
    return cached


def _direct_usage(state: State, row: int) -> Share:
    """Return the dominant historical usage charged directly to a quota, cached."""
    cached = state.caches.shares.historical.get(~row)
    if cached is None:
        amounts, scale = _direct_amounts(state, row)
        cached = state.caches.shares.historical[~row] = dominant_share(
            state, amounts, WEIGHT_ONE, scale
        )
    return cached


def _direct_amounts(state: State, row: int) -> tuple[Amounts, int]:
    amounts, scale = historical_usage(state, row)
    for child in member_rows(state, row):
        for kind, amount in historical_usage(state, child)[0].items():
            amounts[kind] -= amount
    return amounts, scale


def _counted_usage(state: State, row: int) -> Share:
    """Return the dominant contested usage of a subtree, or with `~row` of a quota itself, cached."""
    if state.caches.shares.is_contest_stale:
        counting.of(state).refresh(state)
    cached = state.caches.shares.counted.get(row)
    if cached is None:
        amounts, scale = historical_usage(state, row) if row >= 0 else _direct_amounts(state, ~row)
        counted = counting.of(state).counted_usage(state, row, amounts, scale)
        cached = state.caches.shares.counted[row] = dominant_share(
            state, counted, WEIGHT_ONE, scale
        )
    return cached


def _total_member_weight(state: State, parent: int) -> int:
    cached = state.caches.shares.weights.get(parent)
    if cached is None:
        cached = sum(state.quotas.weights[child] for child in member_rows(state, parent))
        state.caches.shares.weights[parent] = cached
    return cached


def _tied_groups(state: State, levels: SharePath) -> list[int]:
    """Return the groups whose path from the root has exactly these levels."""
    groups = [state.quotas.row(ROOT)]
    if len(levels) > _groups_depth(state):
        return []
    for level in levels:
        groups = [child for parent in groups for child in _groups_at(state, parent, level)]
    return groups


def _groups_at(state: State, parent: int, level: Share) -> list[int]:
    """Return the child groups with this U / S. The index is cached between grants."""
    cached = state.caches.shares.groups_by_level.get(parent)
    if cached is None:
        cached = state.caches.shares.groups_by_level[parent] = {}
        for child in _child_groups(state, parent):
            found = _level(state, (parent, child))
            cached.setdefault(_bucket(found), []).append((child, found))
    return [child for child, other in cached.get(_bucket(level), ()) if _is_equal(other, level)]


def _bucket(level: Share) -> int:
    """Hash a fraction so that equal values collide and unequal ones rarely do."""
    numerator, denominator = level
    return numerator * FIXED_ONE // denominator if denominator else -1


def _groups_depth(state: State) -> int:
    """Return the number of group levels in the tree."""
    if state.caches.shares.groups_depth < 0:
        depth = -1
        groups = [state.quotas.row(ROOT)]
        while groups:
            depth += 1
            groups = [child for parent in groups for child in _child_groups(state, parent)]
        state.caches.shares.groups_depth = depth
    return state.caches.shares.groups_depth


def _child_groups(state: State, parent: int) -> list[int]:
    cached = state.caches.shares.child_groups.get(parent)
    if cached is None:
        cached = [child for child in member_rows(state, parent) if is_group(state, child)]
        state.caches.shares.child_groups[parent] = cached
    return cached


def _best_member_levels(state: State, groups: list[int]) -> SharePath:
    """Merge the groups' members and return the remaining levels of the best agent type."""
    members = [(parent, child) for parent in groups for child in member_rows(state, parent)]
    members += [(group, group) for group in groups if _direct_usage(state, group)[0]]
    if not members:
        return ()
    levels = [_level(state, member) for member in members]
    least = levels[0]
    for level in levels:
        least = level if is_less(level, least) else least
    best = [
        row
        for (parent, row), level in zip(members, levels, strict=True)
        if parent != row and is_group(state, row) and _is_equal(level, least)
    ]
    return (least, *_best_member_levels(state, best))


def _is_equal(first: Share, other: Share) -> bool:
    return first[0] * other[1] == other[0] * first[1]


# Classic fair-share factor


def classic_factor(state: State, row: int) -> int:
    """Return 2^(-U / S) in rounded millionths, for effective usage U and normalized weight S."""
    (numerator, denominator), (share, share_scale) = (
        effective_usage(state, row),
        _normalized_weight(state, row),
    )
    if not share:
        return 0
    power = power_of_two(numerator * share_scale, denominator * share)
    return (MILLION * FIXED_ONE + power // 2) // power


def effective_usage(state: State, row: int) -> Share:
    """Return normalized usage, pulled toward the parent's by the weight among siblings."""
    parent = _parent_row(state, row)
    root = state.quotas.row(ROOT)
    numerator, denominator = _normalized_usage(state, row)
    if parent == root:
        return numerator, denominator
    parent_usage, parent_scale = effective_usage(state, parent)
    weight = state.quotas.weights[row]
    weights = _total_member_weight(state, parent) or 1
    # U + (parent's U - U) * weight / weights
    return numerator * parent_scale * (
        weights - weight
    ) + parent_usage * denominator * weight, denominator * parent_scale * weights


def _normalized_usage(state: State, row: int) -> Share:
    (numerator, denominator), (total, total_scale) = (
        _subtree_usage(state, row),
        _subtree_usage(state, state.quotas.row(ROOT)),
    )
    return (numerator * total_scale, denominator * total) if total else ZERO_SHARE


def _normalized_weight(state: State, row: int) -> Share:
    numerator = 1
    denominator = 1
    root = state.quotas.row(ROOT)
    while row != root:
        parent = _parent_row(state, row)
        numerator = numerator * state.quotas.weights[row]
        denominator = denominator * (_total_member_weight(state, parent) or 1)
        row = parent
    return numerator, denominator


def _parent_row(state: State, row: int) -> int:
    """Return the parent row, skipping `default`."""
    path = list(ranking_path(state, row))
    return path[1] if len(path) > 1 else state.quotas.row(ROOT)
