"""Forecast the fleet's free capacity for a start search.

A projection to some time is the capacity free now, plus what ends by then, minus the reservations
and earlier plans in force then. It falls only where a reservation or plan starts. The capacity free
throughout an interval is therefore the minimum over its start and those times within it.

For example, 2 cores are free, 6 more are released at 10:00, and 4 are reserved from 11:00. Then 8
are free throughout 10:00 to 11:00, but only 4 throughout 10:00 to 12:00.
"""

from functools import cached_property

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.scheduling.placement_spec import Label
from raftalloc.core.placement import timeline
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.label_counts import rows_with_label
from raftalloc.core.placement.timeline import ReleaseSchedule
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.scheduler.backfill import open_ended
from raftalloc.core.scheduler.backfill.planned_quota import ChargedRows, QuotaForecast
from raftalloc.core.state.fleet.matrix import score_rows
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State

_PROJECTIONS_MAX = 32
"""Maximum projections of capacity, and of quota, cached per search. Every candidate start reuses them."""
_UNREACHABLE = 1 << 62

EarlierStarts = tuple[PlannedStart, ...]
"""The plans that a search must respect. They are earlier in the queue order, not necessarily in time."""


class ReleaseForecast:
    """Lazily built release schedules. Valid only while the state is unchanged."""

    def __init__(self, state: State) -> None:
        self.state = state
        self._schedules: dict[bool, ReleaseSchedule] = {}
        self._ends: Column | None = None

    def end_times(self) -> Column:
        """Return the distinct future end times of allocations, sorted."""
        if self._ends is None:
            table = self.state.allocations.table
            ends = table.columns["ends_ms"][: table.high_water]
            ends = ends[~open_ended.has_ignored_end(self.state, slice(table.high_water))]
            self._ends = _sorted_unique(ends[ends > self.state.now_ms])
        return self._ends

    def schedule(self, *, victims: bool) -> ReleaseSchedule:
        """Return the schedule. `victims` treats preemption deadlines as end times."""
        # Without victims, both schedules are the same, so build only one.
        victims = victims and bool(self.state.allocations.victims)
        if victims not in self._schedules:
            rows = slice(self.state.allocations.table.high_water)
            endless = open_ended.has_ignored_end(self.state, rows)
            ends = timeline.release_times(self.state, rows, victims=victims, endless=endless)
            self._schedules[victims] = ReleaseSchedule(self.state, ends)
        return self._schedules[victims]


def _sorted_unique(times: Column) -> Column:
    ordered = np.sort(times)
    later = ordered[1:]
    return np.concatenate([ordered[:1], later[later != ordered[:-1]]])


def known_ends(forecast: ReleaseForecast, ahead: EarlierStarts) -> Column:
    """Return the sorted future times at which capacity is released."""
    state = forecast.state
    ends = forecast.end_times()
    other_ends = [reservation.event.end_ms for reservation in state.reservations.by_id.values()]
    other_ends += [planned.event.end_ms for planned in ahead]
    future_ends = [at_ms for at_ms in other_ends if at_ms > state.now_ms]
    if not future_ends:
        return ends
    more = _sorted_unique(np.array(future_ends, np.int64))
    # Merge instead of sorting again. A time past the last end gets the index `len(ends)`, so append a
    # 0, which equals no future time.
    indexes = np.searchsorted(ends, more)
    is_new = np.append(ends, 0)[indexes] != more
    return np.insert(ends, indexes[is_new], more[is_new])


class IntervalCapacity:
    """Minimum free capacity over time intervals, net of reservations and earlier plans.

    `ahead` are the plans to respect. `awaited` holds the rows of allocations that have no end time,
    but are assumed to have ended.
    """

    def __init__(self, forecast: ReleaseForecast, ahead: EarlierStarts, awaited: Column) -> None:
        """Collect reservation and plan starts, the only times at which capacity falls."""
        self._forecast = forecast
        self._ahead = ahead
        self._awaited = awaited
        self.awaited_draws = awaited[:0]
        self._awaited_totals: tuple[Column, Column] | None = None
        self._ignored_returns: timeline.Changes | None = None
        if len(draws := open_ended.open_ended_draws(forecast.state)):
            self._await_with_draws(awaited, draws)
        elif len(awaited):
            self._awaited_totals = total_resources(forecast.state, awaited)
        upcoming = forecast.state.reservations.upcoming()
        starts = [reservation.event.start_ms for reservation in upcoming]
        starts += [planned.event.start_ms for planned in ahead]
        self._starts = dict.fromkeys(starts)
        self._claim_starts = dict.fromkeys(
            planned.event.start_ms for planned in ahead if planned.kind.is_claim
        )
        # Projections by time. They are only read: `free_during` narrows a fresh one in place.
        self._cache: dict[int, tuple[Column, Column]] = {}
        self._quotas: dict[int, QuotaForecast] = {}

    def _await_with_draws(self, awaited: Column, draws: Column) -> None:
        """Total the awaited allocations. Those among `draws` free only their unreserved capacity."""
        state = self._forecast.state
        is_awaited = np.isin(draws, awaited)
        self.awaited_draws = draws[is_awaited]
        self._awaited = awaited[~np.isin(awaited, draws)]
        if len(awaited):
            self._awaited_totals = total_resources(state, self._awaited)
            if is_awaited.any():
                returns = open_ended.unreserved_returns(state, draws[is_awaited])
                returns.add_to(*self._awaited_totals)
        ignored = draws[is_awaited | open_ended.has_ignored_end(state, draws)]
        if len(ignored):
            self._ignored_returns = open_ended.unreserved_returns(state, ignored)

    def _undo_returns(self, at_ms: int, free: Column, device_free: Column) -> None:
        """Take out of a projection what draws return at an end that the search does not count on."""
        if self._ignored_returns is not None:
            returns = self._ignored_returns.select(self._ignored_returns.times <= at_ms)
            returns._replace(amounts=-returns.amounts).add_to(free, device_free)

    def free_during(self, start_ms: int, end_ms: int) -> FreeCapacity:
        """Return the capacity free throughout `[start_ms, end_ms)`; 0 means no end."""
        free, device_free = self._project(start_ms)
        for time_ms in self._starts:
            if time_ms > start_ms and (not end_ms or time_ms < end_ms):
                if time_ms not in self._cache and len(self._cache) < _PROJECTIONS_MAX:
                    self._cache[time_ms] = self._project(time_ms)
                free_then, devices_then = self._cache.get(time_ms) or self._project(time_ms)
                np.minimum(free, free_then, out=free)
                np.minimum(device_free, devices_then, out=device_free)
        return self._wrap(free, device_free)

    def upper_bound(self, at_ms: int) -> FreeCapacity:
        """Return the capacity without reservations and plans, which never decreases with time."""
        releases = self._forecast.schedule(victims=True)
        free, device_free = timeline.project_releases(releases, at_ms)
        self._undo_returns(at_ms, free, device_free)
        return self._wrap(free, device_free)

    def first_room_ms(self, demand: Demand) -> int:
        """Return a time before which `upper_bound` has a member's amounts on no eligible node."""
        state = self._forecast.state
        if not demand.node_parts:
            return 0
        free = state.fleet.matrix.free
        if self._awaited_totals is not None:
            free = free + self._awaited_totals[0]
        shortfall = demand.node_amounts[:, None] - free.T[demand.node_kinds]
        shortfall[0, ~eligible_nodes(state, demand)] = _UNREACHABLE
        releases = self._forecast.schedule(victims=True)
        return releases.first_fit_ms(shortfall, demand.node_kinds.tolist())

    def ended_by(self, at_ms: int) -> Column:
        """Return the rows of the allocations that are gone at `at_ms`."""
        return np.concatenate([self._released_by(at_ms), self._awaited])

    def quota_at(self, at_ms: int) -> QuotaForecast:
        if at_ms not in self._quotas:
            if len(self._quotas) >= _PROJECTIONS_MAX:
                self._quotas.clear()
            state = self._forecast.state
            self._quotas[at_ms] = QuotaForecast(
                state, at_ms, self._released_by(at_ms), self._awaited_usage, self.awaited_draws
            )
        return self._quotas[at_ms]

    @cached_property
    def _awaited_usage(self) -> ChargedRows:
        return ChargedRows(self._forecast.state, self._awaited)

    def _released_by(self, at_ms: int) -> Column:
        state = self._forecast.state
        released = timeline.allocations_released_by(state, at_ms)
        if not len(released):
            return released
        # A draw leaves its reservation's quota when the window closes, even if it runs on.
        is_draw = state.allocations.table.columns["reservation_id"][released] != 0
        certain: Column = released[is_draw | ~open_ended.has_ignored_end(state, released)]
        return certain

    def label_counts(self, label: Label, tenant: str, at_ms: int) -> Column:
        """Count a tenant's allocations with a label that remain on each node at `at_ms`."""
        state = self._forecast.state
        rows = rows_with_label(state, label, tenant)
        remaining = rows[~np.isin(rows, self.ended_by(at_ms))]
        nodes = state.allocations.table.columns["node"][remaining]
        return np.bincount(nodes[nodes >= 0], minlength=len(state.fleet.is_node))

    def _wrap(self, free: Column, device_free: Column) -> FreeCapacity:
        """Build a `FreeCapacity` from a projection, adding what the awaited allocations hold."""
        state = self._forecast.state
        work.spend(50 + free.size // 100)
        capacity = FreeCapacity(state)
        capacity.free = np.asfortranarray(free)
        capacity.device_free = device_free
        capacity.score = score_rows(capacity.free, capacity.weights)
        capacity.planned_starts = None  # The projection has already looked ahead.
        if self._awaited_totals is not None:
            amounts, device_units = self._awaited_totals
            capacity.free += amounts
            capacity.device_free += device_units
            # Best fit takes the lowest score. Scoring by the awaited amounts instead of the free ones
            # makes it prefer the nodes on which the least has yet to end.
            capacity.score = score_rows(amounts, capacity.weights)
        return capacity

    def _project(self, time_ms: int) -> tuple[Column, Column]:
        """Return the amounts and device units that are free at one time."""
        state = self._forecast.state
        # A claim starts on what its victims free, so count them as gone at its start.
        starts_claim = time_ms in self._claim_starts
        free, device_free = self._project_without_plans(time_ms, victims=starts_claim)
        for planned in self._ahead:
            if planned.is_active(time_ms):
                subtract_plan(state, planned, free, device_free)
        if starts_claim and state.rules.uncertain_victims:
            # A victim may be spared, so other plans must also fit if the victims keep running.
            certain, certain_devices = self._project_without_plans(time_ms, victims=False)
            np.minimum(free, certain, out=free)
            np.minimum(device_free, certain_devices, out=device_free)
        return free, device_free

    def _project_without_plans(self, time_ms: int, *, victims: bool) -> tuple[Column, Column]:
        releases = self._forecast.schedule(victims=victims)
        free, device_free = timeline.project_fleet(releases, time_ms)
        self._undo_returns(time_ms, free, device_free)
        return free, device_free


def subtract_plan(state: State, planned: PlannedStart, free: Column, device_free: Column) -> None:
    """Subtract a plan's amounts and device units from the arrays, in place."""
    for node_id, amounts in planned.amounts.items():
        row = state.fleet.row(node_id)
        for kind, amount in amounts.items():
            free[row, state.kinds.column(kind)] -= amount
        for device, units in planned.devices.get(node_id, {}).items():
            device_free[row, device] -= units


def total_resources(state: State, rows: Column) -> tuple[Column, Column]:
    """Total the allocations in `rows` by supplier, as `(fleet rows, kinds)` and `(fleet rows, devices)`."""
    work.spend(len(rows) // 5)
    columns = state.allocations.table.columns
    amounts = np.zeros_like(state.fleet.matrix.free)
    units = np.zeros_like(state.fleet.device_free)
    # Each allocation has a fixed number of entries for kinds, of which the first `kind_count` are in use.
    used = np.arange(columns["kinds"].shape[1]) < columns["kind_count"][rows, None]
    cells = columns["suppliers"][rows][used], columns["kinds"][rows][used]
    np.add.at(amounts, cells, columns["amounts"][rows][used])
    rows = rows[columns["devices"][rows] != 0]
    # Unpack each row's bit mask of devices.
    on_device = (columns["devices"][rows, None] >> np.arange(units.shape[1])) & 1
    np.add.at(units, columns["node"][rows], on_device * columns["device_amount"][rows, None])
    return amounts, units
