"""Find the queue buckets that a grant can delay (the rule `backfill_lanes`).

A bucket *competes* with a grant if both are under a bounded quota, if both request a provider's kind, or if
it could use a node on which the grant fits. Nodes do not count while the bucket has room elsewhere.

For example, requests for an API and 4 cores wait for the API, and ten nodes are idle. A grant of cores
cannot delay them, so it neither ranks nor plans them.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import cached_property
from typing import NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.placement import timeline
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import fits_devices
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.scheduler.backfill.lanes import split_by_shape
from raftalloc.core.scheduler.backfill.planned_quota import bounded_quotas
from raftalloc.core.scheduler.bucket_groups import quota_paths
from raftalloc.core.scheduler.feasibility import compile_pending, known_parts
from raftalloc.core.state.queue.buckets import has_plain_demand
from raftalloc.core.state.root import State


class Footprint(NamedTuple):
    """The most that a grant, or a run of grants, may take.

    Attributes:
        kinds: The columns of the kinds that need capacity.
        nodes: The nodes on which a member fits.
        members: The number of members.
        quotas: The highest bounded quota of each agent type that has one.
        totals: The sum of each kind, if the members are separate grants.
    """

    kinds: Collection[int]
    nodes: Mask
    members: int
    quotas: list[int]
    totals: dict[int, int] | None = None


def footprint_of(state: State, queued: Queued) -> Footprint:
    """Describe the next start of a request, by any of its options."""
    free = state.fleet.matrix.free
    kinds: list[int] = []
    nodes = np.zeros(len(free), np.bool_)
    for _, demand in work.counted(known_parts(state, queued), 20 + len(free) // 100):
        kinds += [column for column, _ in demand.supplied_parts]
        fits = eligible_nodes(state, demand)
        for column, amount in demand.node_parts:
            fits = fits & (free[:, column] >= amount)
        nodes |= fits
    members = queued.count if queued.gang else 1
    return Footprint(kinds, nodes, members, bounded_quotas(state, queued.agent_type)[-1:])


class Competitors:
    """The buckets that compete with a footprint, or all without one. Valid while the state is unchanged.

    Attributes:
        groups: Those buckets by shape. The ones that compete for nodes are apart from the others.
    """

    def __init__(self, state: State, footprint: Footprint | None) -> None:
        self._state = state
        (slots,) = state.queue.buckets.plannable_slots().nonzero()
        shapes, self._is_exact = split_by_shape(state, slots)
        self.groups = shapes
        if footprint is not None:
            parts = (part for shape in shapes for part in self._select(shape, footprint))
            self.groups = [part for part in parts if len(part)]

    def _select(self, slots: Column, footprint: Footprint) -> tuple[Column, ...]:
        state = self._state
        work.spend(40 + (len(slots) + len(footprint.nodes)) // 50)
        head = state.queue.requests[state.queue.buckets.head.item(slots[0])].queued
        if not has_plain_demand(head):
            return (slots,)
        demand = compile_pending(state, head)
        for_nodes = self._compete_for_nodes(slots, demand, footprint)
        others = slots[~for_nodes]
        if not any(column in footprint.kinds for column, _ in demand.provider_parts):
            others = self._under(others, footprint.quotas)
        return slots[for_nodes], others

    def _under(self, slots: Column, quota_rows: list[int]) -> Column:
        if not (quota_rows and len(slots)):
            return slots[:0]
        if self._state.reservations.shared:
            return slots  # A sharer's draw is charged to the reservation's quota.
        selected: Column = slots[np.isin(quota_paths(self._state, slots), quota_rows).any(axis=0)]
        return selected

    def _compete_for_nodes(self, slots: Column, demand: Demand, footprint: Footprint) -> Mask:
        state = self._state
        columns = [column for column, _ in demand.node_parts]
        shares_kind = any(column in footprint.kinds for column in columns)
        if not (shares_kind and self._is_exact):
            return np.full(len(slots), shares_kind)
        usable = usable_nodes(state, demand)
        (shared,) = (usable & footprint.nodes).nonzero()
        needs = state.queue.buckets.node_needs_of(slots, columns)
        if not len(shared) or self._have_room(slots, demand, needs, usable, footprint):
            return np.zeros(len(slots), np.bool_)
        sizes = state.fleet.matrix.capacity.T.take(columns, axis=0).take(shared, axis=1)
        fits: Mask = np.logical_and.reduce(needs <= sizes.max(axis=1, keepdims=True))
        return fits

    def _have_room(
        self, slots: Column, demand: Demand, needs: Column, usable: Mask, footprint: Footprint
    ) -> bool:
        """Return whether the largest request still has a node for each member if some are taken."""
        fleet = self._state.fleet
        if self._state.reservations.shared:
            return False  # A sharer may need the reservation's own nodes.
        fits = usable
        largest = dict(zip(demand.node_kinds.tolist(), needs.max(axis=1).tolist(), strict=True))
        for column, amount in largest.items():
            fits = fits & (fleet.matrix.free[:, column] >= amount)
            if np.count_nonzero(fits) <= 1:
                return False
            if column == GPU_COLUMN:
                fits &= fits_devices(fleet.device_free, fleet.model_mask(demand.models), amount)
        (rows,) = (fits & self._is_uncommitted).nonzero()
        spare_count = len(rows) - self._count_taken(rows, largest, footprint)
        return bool(spare_count >= self._state.queue.buckets.members[slots].max())

    def _count_taken(self, rows: Column, needs: dict[int, int], footprint: Footprint) -> int:
        """Bound how many of the nodes with room for `needs` count as taken at a footprint's last grant."""
        totals = footprint.totals
        if totals is None or (GPU_COLUMN in needs and GPU_COLUMN in totals):
            return footprint.members
        filled_count = 0
        for column, amount in needs.items():
            # The earlier grants fill the most nodes if they take those with the least to spare.
            filling = np.sort(self._state.fleet.matrix.free[rows, column]) - amount + 1
            filled_count += int(np.count_nonzero(filling.cumsum() <= totals.get(column, 0)))
        return min(footprint.members, filled_count + 1)

    @cached_property
    def _is_uncommitted(self) -> Mask:
        """The nodes whose free capacity any request can keep for ever."""
        state = self._state
        planned = map(
            state.fleet.row, [*state.planned_starts.suppliers(), *state.waits.by_supplier]
        )
        rows = [row for row in planned if row >= 0] + timeline.booked_rows(state)
        work.spend(len(rows) // 4)
        is_uncommitted = ~state.fleet.is_throttled
        is_uncommitted[rows] = False
        return is_uncommitted


def usable_nodes(state: State, demand: Demand) -> Mask:
    """Return a `(rows,)` mask of the eligible nodes that have one of a demand's GPU models."""
    usable = eligible_nodes(state, demand)
    if demand.gpu and demand.models:
        usable = usable & state.fleet.model_mask(demand.models).any(axis=1)
    return usable
