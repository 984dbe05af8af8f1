"""Filter and group stored rows as a query and its caller's scope demand."""

from collections.abc import Callable, Sequence
from copy import copy

import numpy as np

from raftalloc.analytics.rollups.chunks import NODE_TOTALS, Table
from raftalloc.analytics.rollups.frames import AMOUNT, AT, MOMENT, Array, Columns, Frame, Value
from raftalloc.analytics.rollups.measures import (
    AGENT_TYPE,
    BLOCKER,
    CAPACITY,
    CAUSE,
    GPU_MODEL,
    NODE_CLASS,
    OTHERS,
    PATH,
    POOL,
    PRICE_CLASS,
    TEAM,
    WIDE_DIMENSIONS,
    Measure,
)
from raftalloc.analytics.rollups.query import Query
from raftalloc.core.access.scope import Scope
from raftalloc.core.model.accounting.pricing import split_price_class
from raftalloc.core.model.scheduling.blockers import hide_foreign_pool
from raftalloc.core.state.quotas.tree import DEFAULT

Path = tuple[str, ...]


class Visibility:
    """Decides which rows and quota names a caller sees, by each row's quota path at its time."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self.is_cluster_wide = scope.is_cluster_wide
        # The work in a pool may use providers that are dedicated to other tenants.
        self.sees_providers = scope.is_cluster_wide or not scope.pools

    def mask(self, frame: Frame) -> Array:
        """Return a mask of the visible rows."""
        is_visible = np.full(len(frame), self.is_cluster_wide)
        if not self.is_cluster_wide:
            if PATH in frame.columns:
                is_visible |= frame.where(PATH, self._owns)
            if POOL in frame.columns:
                is_visible |= frame.where(POOL, self._scope.pools.__contains__)
        return is_visible

    def sees(self, path: Path, pool: str) -> bool:
        return self.is_cluster_wide or self._owns(path) or pool in self._scope.pools

    def team(self, path: Path, level: int) -> str:
        """Return the quota at a depth, or the first one below it that the tenant may see.

        As in scheduling, each quota directly under `default` is a team of its own.
        """
        if level == 1 and path[1:2] == (DEFAULT,):
            level = 2
        if not self.is_cluster_wide:
            root = self._scope.find_root(path)
            level = max(level, path.index(root) if root else len(path))
        return path[min(level, len(path) - 1)] if path else ""

    def _owns(self, path: Path) -> bool:
        return bool(self._scope.find_root(path))


class Selection:
    """The rows and dimensions of one query.

    Attributes:
        wide: The wide dimension in use, or "".
        merged: The dimensions in which a value that the query needs may be hidden in `OTHERS`.
    """

    def __init__(self, query: Query, visibility: Visibility) -> None:
        self._query = query
        self._visibility = visibility
        self._is_supply = False
        self.group_by = query.group_by
        used = (*query.group_by, *query.filters)
        self.wide = next((name for name in WIDE_DIMENSIONS if name in used), "")
        self.merged: dict[str, None] = {}

    def of_supply(self) -> Selection:
        """Return a selection to which rows have only the dimensions of capacity."""
        supply = copy(self)
        supply._is_supply = True
        return supply

    def table(self, measure: Measure) -> Table:
        """Return the smallest of a measure's tables that has the dimensions in use."""
        query = self._query
        table = Table(measure, self.wide if self.wide in measure.wide else "")
        used = (*query.group_by, *query.filters)
        needs_owner = (
            query.under
            or not self._visibility.is_cluster_wide
            or any(name in used for name in (AGENT_TYPE, TEAM, CAUSE))
        )
        is_enough = table[:2] == NODE_TOTALS[:2] and (self._is_supply or not needs_owner)
        return NODE_TOTALS if is_enough else table

    def apply(self, frame: Frame) -> Frame:
        """Return the selected rows, with the numeric columns and those of `group_by`."""
        query = self._query
        if self._is_supply:
            kept = (AT, AMOUNT, MOMENT, *CAPACITY.dimensions, *CAPACITY.wide)
            frame = Frame(
                {name: frame.columns[name] for name in kept if name in frame.columns}, frame.values
            )
        if query.filters or query.under or not self._visibility.is_cluster_wide:
            frame = frame.take(self._mask(frame))
        columns: Columns = {
            name: frame.columns[name] for name in (AT, AMOUNT, MOMENT) if name in frame.columns
        }
        values = {}
        for name in self.group_by:
            values[name], columns[name] = self._dimension(frame, name)
        return Frame(columns, values)

    def _mask(self, frame: Frame) -> Array:
        query = self._query
        mask = self._visibility.mask(frame)
        if query.under:
            has_path = PATH in frame.columns
            mask &= has_path and frame.where(PATH, lambda path: query.under in path)
        for name, wanted in query.filters.items():
            values, inverse = self._dimension(frame, name)
            if (
                name == self.wide
                and OTHERS in values
                and mask[inverse == values.index(OTHERS)].any()
            ):
                self.merged[name] = None
            mask &= np.fromiter(map(wanted.__contains__, values), np.bool_, len(values))[inverse]
        return mask

    def _dimension(self, frame: Frame, name: str) -> tuple[Sequence[Value], Array]:
        """Return a dimension's values, and each row's index into them."""
        derived: dict[str, tuple[str, Callable[[Value], str] | None]] = {
            AGENT_TYPE: (PATH, lambda path: path[-1] if path else ""),
            TEAM: (PATH, lambda path: self._visibility.team(path, self._query.level)),
            NODE_CLASS: (NODE_CLASS, lambda label: split_price_class(label)[0]),
            GPU_MODEL: (
                NODE_CLASS,
                lambda label: "+".join(dict.fromkeys(split_price_class(label)[1])),
            ),
            PRICE_CLASS: (NODE_CLASS, None),
        }
        stored, derive = derived.get(name, (name, None))
        if stored not in frame.columns:
            return [""], np.zeros(len(frame), np.int64)
        values, inverse = frame.used(stored) if derive else frame.listed(stored)
        if name == BLOCKER and not self._visibility.is_cluster_wide:
            return [hide_foreign_pool(str(each)) for each in values], inverse
        return list(map(derive, values)) if derive else values, inverse
