"""Find what must be released so that a whole gang fits, or a request that overlaps reservations."""

from bisect import bisect_left

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.quantities import GPU
from raftalloc.core.model.records import ADD, FREE, Change
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import feasible_nodes
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.gang import place_gang
from raftalloc.core.placement.pools import ready_providers
from raftalloc.core.placement.timeline import min_free_during, releases_of
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.root import State


class ReleaseSearch:
    """Compares the capacity that is free for a whole run with that of an emptied fleet."""

    def __init__(self, state: State, demand: Demand, end_ms: int) -> None:
        self._state = state
        self._demand = demand
        live = state.allocations.live_rows()
        # A draw would only return to its reservation.
        self._releasable = live[state.allocations.table.columns["reservation_id"][live] == 0]
        self._current = self._capacity_until(end_ms, None)
        self._emptied = self._capacity_until(end_ms, self._releasable)

    def find_releases(self, members: int) -> list[Change] | None:
        """Return releases on few nodes, the closest to fitting first, or None if none suffice."""
        nodes = self._rank_nodes()
        if self._place(members, nodes) is None:
            return None
        count = bisect_left(
            range(len(nodes)), True, key=lambda size: self._place(members, nodes[:size]) is not None
        )
        needs = self._place(members, nodes[:count])
        assert needs is not None, "the search ended on a size that fits"
        return self._to_changes(*needs)

    def find_additions(self) -> list[Change]:
        """Return the new node and providers that one member needs."""
        state = self._state
        demand = self._demand
        free = self._current.free
        parts = [
            (column, amount)
            for column, amount in demand.provider_parts
            if free[ready_providers(state, demand, column), column].max(initial=0) < amount
        ]
        if not feasible_nodes(state, self._current, demand).any():
            parts += demand.node_parts
        return [Change(ADD, "", state.kinds.names[column], amount) for column, amount in parts]

    def _capacity_until(self, end_ms: int, ended: Column | None) -> FreeCapacity:
        state = self._state
        capacity = FreeCapacity(self._state)
        capacity.planned_starts = None
        capacity.free, capacity.device_free = min_free_during(
            state, state.now_ms, end_ms or FOREVER_MS, ended=ended
        )
        return capacity

    def _rank_nodes(self) -> Column:
        nodes = np.flatnonzero(feasible_nodes(self._state, self._emptied, self._demand))
        missing = np.zeros(len(nodes), np.int64)
        for column, amount in self._demand.node_parts:
            missing += (
                np.clip(amount - self._current.free[nodes, column], 0, amount) * 100 // amount
            )
        return nodes[np.lexsort((self._state.fleet.serial[nodes], missing))]

    def _place(self, members: int, nodes: Column) -> tuple[Column, Column] | None:
        """Empty the providers and `nodes`, and return the members' needs by kind and by device."""
        capacity = self._current.copy()
        rows = np.concatenate([nodes, np.flatnonzero(~self._state.fleet.is_node)])
        capacity.free[rows] = self._emptied.free[rows]
        capacity.device_free[rows] = self._emptied.device_free[rows]
        placements = place_gang(self._state, capacity, self._demand, members, members, 0)
        if placements is None:
            return None
        left = capacity.copy()
        for placement in work.counted(placements):
            left.take(self._demand, placement)
        return capacity.free - left.free, capacity.device_free - left.device_free

    def _to_changes(self, needs: Column, device_needs: Column) -> list[Change]:
        """Count on no allocation to end by itself, so that it does not matter which are released."""
        state = self._state
        rows = self._releasable
        amounts = needs - self._emptied.free
        devices = device_needs - self._emptied.device_free
        releases_of(state, rows, np.zeros_like(rows)).add_to(amounts, devices)
        amounts *= needs > np.maximum(self._current.free, 0)
        if self._demand.gpu:
            devices *= device_needs > np.maximum(self._current.device_free, 0)
            column = state.kinds.column(GPU)
            amounts[:, column] = np.maximum(amounts[:, column], devices.sum(axis=1))
        return [
            Change(FREE, state.fleet.ids[row], state.kinds.names[column], amounts.item(row, column))
            for row, column in work.counted(np.argwhere(amounts > 0).tolist())
        ]
