"""Shares as exact fractions, and what is known of them until something that they depend on changes.

A share is (numerator, denominator) in Python integers and compared by cross-multiplication: a fleet's total times a
fleet's total does not fit int64. LEVELS are the shares on the way from the child of root down to an agent type, and are
compared from the top; where one way is shorter, nothing stands against what is left of the other.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any

from raftalloc.core.model.quantities import Vector

Share = tuple[int, int]
"""A fraction that is not negative; over 0 it is above all others: what a weight of 0 makes of any use."""
Levels = tuple[Share, ...]
"""From the top of the tree down; never empty."""
BEYOND_ALL = (1 << 63) - 1
NOTHING: Share = (0, 1)


def is_less(one: Share, other: Share) -> bool:
    """Whether one share is below another, exactly."""
    return one[0] * other[1] < other[0] * one[1]


def compare(one: Levels, other: Levels) -> int:
    """Below 0 where the first stands before the second, 0 where neither does."""
    for mine, theirs in zip_longest(one, other, fillvalue=NOTHING):
        left, right = mine[0] * theirs[1], theirs[0] * mine[1]
        if left != right:
            return -1 if left < right else 1
    return 0


def greatest(shares: Iterable[Share]) -> Share:
    """The greatest of some, NOTHING of none."""
    found = NOTHING
    for share in shares:
        if is_less(found, share):
            found = share
    return found


def millionths(share: Share) -> int:
    """A share for people: in millionths of the fleet, rounded down; BEYOND_ALL at most, as of a weight of 0."""
    if not share[1]:
        return BEYOND_ALL
    return min(share[0] * 1_000_000 // share[1], BEYOND_ALL)


@dataclass(slots=True)
class Shares:
    """What has been computed: derived from the state, and never written down.

    own: by row. groups: by row, what `rescaling` made of the members of a node. levels: by the row below root, then
    by (row, kind). dominant: the kind of which a demand is the greatest part of the fleet. Of `fair_tree`, by row:
    past, what was used there (by ~row: at the row itself); weights of its members; groups_below, those with members;
    groups_at, these by their level, until the next grant. groups_depth: how deep groups go; -1: not looked up.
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
        """Weights, the tree, or the fleet have changed."""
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
        """What the first of a chain holds has changed, and with it what all the others do."""
        self.groups_at.clear()
        for row in chain:
            self.own.pop(row, None)
            self.groups.pop(row, None)
            self.levels.pop(row, None)
            if self.past:
                self.past.pop(row, None)
                self.past.pop(~row, None)
