"""Fair shares as exact fractions, and a cache of computed shares.

Shares are compared by cross-multiplication in Python ints, since the product of two fleet totals
overflows int64. A share path lists the shares from a child of the root down to an agent type. Paths
compare lexicographically, with the shorter one padded with zeros.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any

from raftalloc.core.model.quantities import Vector

Share = tuple[int, int]
"""A non-negative (numerator, denominator). Usage under a weight of 0 has denominator 0 and compares
as infinite.
"""
Levels = tuple[Share, ...]
"""Shares from the top of the tree down. Never empty."""
BEYOND_ALL = (1 << 63) - 1
NOTHING: Share = (0, 1)


def is_less(one: Share, other: Share) -> bool:
    """Return whether `a < b`, exactly."""
    return one[0] * other[1] < other[0] * one[1]


def compare(one: Levels, other: Levels) -> int:
    """Return -1, 0 or 1 as path `a` sorts before, with or after path `b`."""
    for mine, theirs in zip_longest(one, other, fillvalue=NOTHING):
        left, right = mine[0] * theirs[1], theirs[0] * mine[1]
        if left != right:
            return -1 if left < right else 1
    return 0


def greatest(shares: Iterable[Share]) -> Share:
    """Return the largest share, or `ZERO_SHARE` if there are none."""
    found = NOTHING
    for share in shares:
        if is_less(found, share):
            found = share
    return found


def millionths(share: Share) -> int:
    """Convert a share to millionths for display, rounded down and capped at int64."""
    if not share[1]:
        return BEYOND_ALL
    return min(share[0] * 1_000_000 // share[1], BEYOND_ALL)


@dataclass(slots=True)
class Shares:
    """Derived results of `core.fairshare`, keyed by quota row unless stated otherwise.

    Attributes:
        by_row: Each quota's share.
        groups: Rescaled usage of a quota's children, for hierarchical DRF.
        paths: Share paths, by top-level row and then by (row, kind).
        dominant: Dominant kind, by demand.
        historical: Fair Tree usage of a subtree. The key `~row` holds the quota's direct usage.
        weights: Fair Tree weight total of a quota's children.
        child_groups: Children that have children of their own.
        groups_by_level: The same groups by level, valid until usage changes.
        groups_depth: Maximum nesting of groups, or -1 if not computed.
    """

    own: dict[int, Share] = field(default_factory=dict)
    groups: dict[int, Any] = field(default_factory=dict)
    levels: dict[int, dict[tuple[int, int], Levels]] = field(default_factory=dict)
    dominant: dict[Vector, int] = field(default_factory=dict)
    past: dict[int, Share] = field(default_factory=dict)
    weights: dict[int, int] = field(default_factory=dict)
    groups_below: dict[int, list[int]] = field(default_factory=dict)
    groups_at: dict[int, dict[int, list[tuple[int, Share]]]] = field(default_factory=dict)
    groups_depth: int = -1

    def clear(self) -> None:
        """Drop everything after a change to the weights, the tree or the fleet."""
        self.own.clear()
        self.groups.clear()
        self.levels.clear()
        self.dominant.clear()
        self.past.clear()
        self.weights.clear()
        self.groups_below.clear()
        self.groups_at.clear()
        self.groups_depth = -1

    def forget(self, chain: Sequence[int]) -> None:
        """Drop the entries for a quota and its ancestors after its usage changed."""
        self.groups_at.clear()
        for row in chain:
            self.own.pop(row, None)
            self.groups.pop(row, None)
            self.levels.pop(row, None)
            if self.past:
                self.past.pop(row, None)
                self.past.pop(~row, None)
