"""Group the queue buckets by *shape*: their kinds and suppliers, which do not depend on usage.

The groups are kept until a bucket opens or closes. A grant that competes with none of them then costs
a few comparisons for each shape, however long the queue is.
"""

from functools import cached_property

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.placement.demand import Demand
from raftalloc.core.scheduler.bucket_groups import quota_paths, selector_keys
from raftalloc.core.scheduler.feasibility import compile_pending
from raftalloc.core.state.queue.buckets import has_plain_demand
from raftalloc.core.state.root import State

SHAPES_MAX = 32
"""In a queue with more shapes, only the requested kinds tell buckets apart."""


class Shape:
    """The buckets of one shape.

    Attributes:
        demand: That of one bucket, or None if amounts and suppliers alone do not decide where they fit.
        roomy_rows: Nodes that last had room for the largest request. They are checked before each use.
    """

    def __init__(self, state: State, slots: Column) -> None:
        self._buckets = state.queue.buckets
        head = state.queue.requests[self._buckets.head.item(slots[0])].queued
        self.slots = slots
        self.demand: Demand | None = (
            compile_pending(state, head) if has_plain_demand(head) else None
        )
        self.columns = [column for column, _ in self.demand.node_parts] if self.demand else []
        self.roomy_rows: list[int] = []
        self._quota_rows: dict[int, None] | None = None

    @cached_property
    def needs(self) -> Column:
        """The amounts requested of a node, of shape (columns, slots)."""
        work.spend(10 + len(self.slots) // 50)
        return self._buckets.node_needs_of(self.slots, self.columns)

    @cached_property
    def largest(self) -> dict[int, int]:
        """The most that a member needs of a node, by kind column."""
        return dict(zip(self.columns, np.maximum.reduce(self.needs, axis=1).tolist(), strict=True))

    @cached_property
    def members_max(self) -> int:
        members = self._buckets.members[self.slots]
        return int(members.item(members.argmax()))

    def quota_rows(self, state: State) -> dict[int, None]:
        """Return the quotas that are above some bucket."""
        if self._quota_rows is None:
            counts = np.bincount(quota_paths(state, self.slots).ravel() + 1)
            self._quota_rows = dict.fromkeys(counts[1:].nonzero()[0].tolist())
        return self._quota_rows


class QueueShapes:
    """The shapes of the buckets that can get plans.

    Attributes:
        is_exact: Whether the buckets of each shape may use the same suppliers.
    """

    def __init__(self, state: State) -> None:
        self._buckets = state.queue.buckets
        self._version = self._buckets.version
        (slots,) = self._buckets.plannable_slots().nonzero()
        groups, self.is_exact = split_by_shape(state, slots)
        self.shapes = [Shape(state, group) for group in work.counted(groups, 10)]

    def is_current(self, state: State) -> bool:
        return state.queue.buckets is self._buckets and self._buckets.version == self._version


def queue_shapes(state: State) -> QueueShapes:
    """Return the present shapes of the queue."""
    known = state.caches.shapes
    if not (isinstance(known, QueueShapes) and known.is_current(state)):
        known = state.caches.shapes = QueueShapes(state)
    return known


def split_by_shape(state: State, slots: Column) -> tuple[list[Column], bool]:
    """Group some buckets by shape. Also return whether those of each group may use the same suppliers."""
    by_kinds = _split(slots, state.queue.buckets.kind_set[slots])
    if not (state.pools.by_tenant or np.count_nonzero(state.queue.buckets.selector)):
        return by_kinds, True
    shapes: list[Column] = []
    for group in by_kinds:
        keys = selector_keys(state, group)
        if len(shapes) + len(np.unique(keys)) > SHAPES_MAX:
            return by_kinds, False
        shapes += _split(group, keys)
    return shapes, True


def _split(slots: Column, keys: Column) -> list[Column]:
    groups: list[Column] = []
    while len(slots):
        work.spend(5 + len(slots) // 100)
        is_other = keys != keys[0]
        if not np.count_nonzero(is_other):
            return [*groups, slots]
        groups.append(slots[~is_other])
        slots = slots[is_other]
        keys = keys[is_other]
    return groups
