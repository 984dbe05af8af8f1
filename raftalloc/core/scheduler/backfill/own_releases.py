"""Place a certain start on the capacity that its owner will release, so that it keeps little capacity idle.

For example, a team with a limit of 4 GPUs holds cards 3 and 4 of six until 10:00, and waits for 3 more.
Ordinary placement would plan cards 0 to 2, and keep all three idle. This plans cards 0, 3 and 4.

This is part of the rule `certain_starts_keep_capacity`.
"""

from bisect import bisect_left
from collections.abc import Callable
from functools import partial

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.scheduler.backfill.forecast import total_resources
from raftalloc.core.state.root import State

Place = Callable[[FreeCapacity], list[Placement] | None]


def prefer_releases(
    state: State,
    released_rows: Column,
    capacity: FreeCapacity,
    placements: list[Placement],
    place: Place,
) -> list[Placement]:
    """Improve `placements` by narrowing `capacity` step by step, as long as `place` still succeeds."""
    amounts, device_units = total_resources(state, released_rows)
    columns = dict.fromkeys(column for each in placements for column in each.suppliers)
    lacking_columns = []
    for column in columns:
        narrowed = _only_released_amounts(capacity, amounts, column)
        if place(narrowed):
            capacity = narrowed
        else:
            lacking_columns.append(column)
    if amounts[:, lacking_columns].any():
        ranks = _rank_suppliers(
            state, amounts[:, lacking_columns] @ capacity.weights[lacking_columns]
        )
        for is_candidate in (state.fleet.is_node, ~state.fleet.is_node):
            narrow = partial(_only_first_suppliers, capacity, ranks, is_candidate)
            capacity = _narrowest(narrow, int(ranks.max()) + 1, place)
    if any(each.devices for each in placements):
        narrow = partial(_only_some_idle_cards, capacity, device_units == 0)
        capacity = _narrowest(narrow, device_units.shape[1], place)
    return place(capacity) or placements


def _narrowest(narrow: Callable[[int], FreeCapacity], widest: int, place: Place) -> FreeCapacity:
    """Bisect for the smallest width that fits. `narrow(widest)` removes nothing."""
    return narrow(bisect_left(range(widest), True, key=lambda width: bool(place(narrow(width)))))


def _rank_suppliers(state: State, released_by_row: Column) -> Column:
    """Return the position of each fleet row, if those on which the most is released come first."""
    rows = np.array(state.fleet.rows_in_order())  # Row numbers may differ after a restore.
    ordered = rows[np.argsort(-released_by_row[rows], kind="stable")]
    ranks = np.zeros(len(released_by_row), np.int64)
    ranks[ordered] = np.arange(len(ordered))
    return ranks


def _only_released_amounts(capacity: FreeCapacity, amounts: Column, column: int) -> FreeCapacity:
    narrowed = capacity.copy()
    narrowed.free[:, column] = np.minimum(capacity.free[:, column], amounts[:, column])
    return narrowed


def _only_first_suppliers(
    capacity: FreeCapacity, ranks: Column, is_candidate: Mask, count: int
) -> FreeCapacity:
    narrowed = capacity.copy()
    narrowed.free[is_candidate & (ranks >= count)] = 0
    return narrowed


def _only_some_idle_cards(capacity: FreeCapacity, is_unreleased: Mask, count: int) -> FreeCapacity:
    """Keep the released cards, and the first `count` others on each node."""
    is_idle = is_unreleased & (capacity.device_free > 0)
    narrowed = capacity.copy()
    narrowed.device_free[is_idle & (np.cumsum(is_idle, axis=1) > count)] = 0
    return narrowed
