"""Project free capacity into the future, for one row or the whole fleet.

Capacity returns when an allocation reaches its end time or a reservation closes. It falls only when
a reservation starts. So the minimum over an interval lies at its beginning or at a reservation's
start, and no other time needs checking.

For example, a node has 8 CPUs. An allocation uses 6 until 10:00, and a reservation books 4 from
11:00 to 12:00. Then 2 are free now, 8 from 10:00, 4 from 11:00 and 8 from 12:00. The minimum from
10:30 to 13:00 is 4. Such a series of free amounts is a profile. Each row's profile at the starts of
its reservations is cached in the spare capacity table.

Projections count only on releases that are certain:

- An allocation without an end time runs forever. Lease expiry is ignored: leases can be renewed.
- A draw (an allocation made from a reservation) returns its capacity to the reservation, so that
  capacity is free only when the reservation closes.
- A victim's preemption deadline counts as its end only with `victims=True`, because a preemption
  can still be cancelled.

The bookings of an open reservation have start 0, and are already missing from the free capacity.

Projections do not subtract plans. `time_points` lists them for the caller.

`row` is a fleet row, except where a docstring says allocation rows, which index the allocation table.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.state.allocations.table import Part
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.reservations.bookings import (
    FOREVER_MS,
    BookingColumns,
    accumulate,
    join_bookings,
)
from raftalloc.core.state.reservations.spare_capacity import CapacityProfile as CapacityProfile
from raftalloc.core.state.reservations.spare_capacity import SpareCapacity
from raftalloc.core.state.root import State

_PROJECTIONS_MAX = 16
"""Maximum number of cached fleet projections: 2.6 MB each at 10,000 nodes."""


class Changes(NamedTuple):
    """Timed changes to free capacity, as parallel arrays.

    Attributes:
        rows: The fleet row that changes.
        slots: The kind column or, for a GPU device, the negative value `~number`.
        amounts: Positive if capacity is freed, and negative if it is taken.
    """

    rows: Column
    slots: Column
    times: Column
    amounts: Column

    def select(self, which: Column | NDArray[np.bool_] | slice) -> Changes:
        return Changes(self.rows[which], self.slots[which], self.times[which], self.amounts[which])

    def add_to(self, free: Column, device_free: Column) -> None:
        """Apply all changes to `(rows, kinds)` and `(rows, devices)` arrays."""
        kinds = self
        is_device = self.slots < 0
        if is_device.any():
            kinds = self.select(~is_device)
            devices = self.select(is_device)
            np.add.at(device_free, (devices.rows, ~devices.slots), devices.amounts)
        np.add.at(free, (kinds.rows, kinds.slots), kinds.amounts)


def join_changes(*changes: Changes) -> Changes:
    return Changes(*map(np.concatenate, zip(*changes, strict=True)))


def booking_changes(bookings: BookingColumns) -> Changes:
    """Return the capacity that bookings take and return. Open ones have already taken theirs."""
    taken = np.where(bookings.start_ms > 0, bookings.amount, 0)
    return join_changes(
        Changes(bookings.row, bookings.slot, bookings.start_ms, -taken),
        Changes(bookings.row, bookings.slot, bookings.end_ms, bookings.amount),
    )


def releases_of(state: State, rows: Column, times: Column) -> Changes:
    """Return the capacity freed if each of the allocation `rows` ends at its entry of `times`."""
    work.spend(30 + len(rows) // 8)
    changes = _kind_releases(state, rows, times)
    work.spend(len(rows) // 8)
    with_devices = state.allocations.table.columns["devices"][rows].nonzero()[0]
    if not len(with_devices):
        return changes
    return join_changes(changes, _device_releases(state, rows[with_devices], times[with_devices]))


def _kind_releases(state: State, rows: Column, times: Column) -> Changes:
    """Return one change per allocation and resource kind."""
    columns = state.allocations.table.columns
    # An allocation's parts fill the first `kind_count` positions of its row.
    kind_counts = columns["kind_count"][rows]
    width = kind_counts.max(initial=0)
    is_freed = np.arange(width)[:, None] < kind_counts  # (positions, rows)
    # A migration's replacement does not free the provider capacity that it shares with its original.
    for index in work.counted(columns["replaces"][rows].nonzero()[0].tolist(), 15):
        parts = state.allocations.parts(rows[index])
        supplied = state.supplied_parts(rows[index])
        is_freed[: len(parts), index] = [part in supplied for part in parts]
    cells = np.flatnonzero(is_freed)

    def freed(column: Column) -> Column:
        # Several times faster than indexing by row and position.
        return column.T[:width].take(rows, axis=1).take(cells).astype(np.int64)

    return Changes(
        rows=freed(columns["suppliers"]),
        slots=freed(columns["kinds"]),
        times=times.take(cells, mode="wrap"),
        amounts=freed(columns["amounts"]),
    )


def _device_releases(state: State, rows: Column, times: Column) -> Changes:
    """Return one change per allocation and GPU device."""
    columns = state.allocations.table.columns
    device_numbers = np.arange(state.fleet.device_free.shape[1])
    # The `devices` column has one bit per device.
    uses_device = (columns["devices"][rows][:, None] >> device_numbers) & 1
    indexes, devices = uses_device.nonzero()
    owners = rows[indexes]
    return Changes(
        columns["node"][owners], ~devices, times[indexes], columns["device_amount"][owners]
    )


def release_times(
    state: State, rows: Column | slice, *, victims: bool, endless: Mask | None = None
) -> Column:
    """Return when each of the allocation `rows` frees its capacity.

    That is `FOREVER_MS` for a draw, an allocation without an end, and an unused row. With `victims`, an
    earlier preemption deadline counts as the end. `endless` selects the rows whose end time does not count.
    """
    columns = state.allocations.table.columns
    ends = np.where(columns["ends_ms"][rows] > 0, columns["ends_ms"][rows], FOREVER_MS)
    if endless is not None:
        ends[endless] = FOREVER_MS
    if victims:
        deadlines = columns["preempt_ms"][rows]
        np.minimum(ends, deadlines, out=ends, where=deadlines > 0)
    ends[columns["reservation_id"][rows] != 0] = FOREVER_MS
    return ends


# One row


def allocations_on(state: State, row: int) -> Column:
    """Return the rows of the allocations on a node or provider."""
    return np.array(state.allocations.supplier_index.rows(row), np.int64)


def build_profile(
    state: State, row: int, times: Column, *, victims: bool = False, ended: Column | None = None
) -> CapacityProfile:
    """Project a row to ascending `times` in one pass, without the allocation rows in `ended`."""
    rows = allocations_on(state, row)
    ends = release_times(state, rows, victims=victims)
    if ended is not None:
        ends[np.isin(rows, ended)] = 0  # Released before the first time.
    changes = releases_of(state, rows, ends)
    if victims and state.allocations.by_reservation:
        changes = join_changes(changes, *_preempted_draws(state, rows))
    if state.reservations.by_id and len(times):
        bookings = state.reservations.bookings.on_row(row, times.item(0), times.item(-1) + 1)
        changes = join_changes(changes, booking_changes(bookings))
    # The allocations also free capacity on their other suppliers.
    changes = changes.select(changes.rows == row)
    work.spend(50 + len(changes.rows) // 8)
    free_now = state.fleet.matrix.free[row]
    devices_now = state.fleet.device_free[row]
    # The extra step collects the changes after the last time.
    free = np.zeros((len(times) + 1, len(free_now)), np.int64)
    device_free = np.zeros((len(times) + 1, len(devices_now)), np.int64)
    free[0] = free_now
    device_free[0] = devices_now
    # These arrays are indexed by time step, so reuse the `rows` field for the first step at or after each
    # change. The cumulative sum then carries it to the later steps.
    changes_by_step = changes._replace(rows=times.searchsorted(changes.times))
    changes_by_step.add_to(free, device_free)
    return CapacityProfile(times, free[:-1].cumsum(axis=0), device_free[:-1].cumsum(axis=0))


def _preempted_draws(state: State, rows: Column) -> Iterator[Changes]:
    """Yield the changes that move the return of a victim's unreserved kinds from its end to its deadline."""
    columns = state.allocations.table.columns
    get = state.allocations.get
    is_victim = (columns["shared_draw"][rows] != 0) & (columns["preempt_ms"][rows] > 0)
    for row in rows[is_victim & (columns["replaces"][rows] == 0)].tolist():
        reservation = state.reservations.by_id[get(row, "reservation_id")]
        end_ms = min(get(row, "ends_ms") or FOREVER_MS, reservation.until_ms)
        deadline_ms = min(get(row, "preempt_ms"), end_ms)
        freed = releases_of(state, np.array([row]), np.array([deadline_ms]))
        kinds = np.where(freed.slots < 0, GPU_COLUMN, freed.slots)
        freed = freed.select(np.isin(kinds, [kind for kind, _, _ in state.unreserved_parts(row)]))
        yield freed
        yield freed._replace(times=np.full_like(freed.times, end_ms), amounts=-freed.amounts)


def build_booked_profile(state: State, row: int) -> CapacityProfile:
    """Project a row to the starts of its upcoming reservations."""
    starts = state.reservations.bookings.on_row(row).start_ms
    return build_profile(state, row, np.unique(starts[starts > 0]))


def booked_rows(state: State) -> list[int]:
    """Return the fleet rows that have upcoming reservations."""
    rows = map(state.fleet.row, state.reservations.upcoming_suppliers())
    return [row for row in rows if row >= 0]


def spare_table(state: State) -> SpareCapacity:
    """Return the spare capacity table, emptied if the fleet's arrays have grown. Rows may be missing."""
    rows, kinds = state.fleet.matrix.free.shape
    shape = rows, kinds, state.fleet.device_free.shape[1]
    if state.caches.spare.shape != shape:
        state.caches.spare.reset(shape, booked_rows(state))
    return state.caches.spare


def full_spare_table(state: State) -> SpareCapacity:
    """Return `spare_table` with no row missing."""
    spare = spare_table(state)
    for row in work.counted(list(spare.missing), 1):
        if state.reservations.any_upcoming_on(state.fleet.ids[row]):
            spare.fill(row, build_booked_profile(state, row))
    spare.missing.clear()  # The rest have no upcoming reservation, and so no points.
    return spare


def booked_profile(state: State, row: int) -> CapacityProfile:
    """Return the cached `build_booked_profile`. The arrays must not be modified."""
    spare = spare_table(state)
    if row in spare.missing:
        spare.fill(row, build_booked_profile(state, row))
    return spare.get(row)


def capacity_profile(state: State, row: int) -> list[tuple[int, Column, Column]]:
    """Return `booked_profile` as `(start_ms, free, device_free)` tuples."""
    if not state.reservations.any_upcoming_on(state.fleet.ids[row]):
        return []
    times, free, device_free = booked_profile(state, row)
    return list(zip(times.tolist(), free, device_free, strict=True))


class TimePoint(NamedTuple):
    """A row's capacity at a future time that a placement must check.

    Attributes:
        free: Read-only, `(kinds,)`.
        device_free: Read-only, `(devices,)`.
        planned_starts: Starts active at that time, not yet subtracted.
        has_ended: Whether the members being placed have ended by then. That happens only at a claim.
    """

    free: Column
    device_free: Column
    planned_starts: list[PlannedStart]
    has_ended: bool


def time_points(
    state: State,
    row: int,
    planned_starts: Sequence[PlannedStart],
    *,
    until_ms: int,
    is_end_imposed: bool,
) -> Iterator[TimePoint]:
    """Yield the lowest points of a row's capacity for members that end at `until_ms` (0 for never).

    There is a point for:

    - each planned start before `until_ms`
    - each claim, however late, because no other request may use what its victims free
    - with `is_end_imposed` (a reservation sets `until_ms`), the planned start of every pending request,
      as if the members never ended
    - the reservations that start before `until_ms`
    """
    starts = dict.fromkeys(plan.event.start_ms for plan in planned_starts)
    claim_starts = dict.fromkeys(
        plan.event.start_ms for plan in planned_starts if plan.kind.is_claim
    )
    request_starts = dict.fromkeys(
        plan.event.start_ms for plan in planned_starts if not plan.kind.is_wait
    )
    for time_ms in starts:
        is_claimed = time_ms in claim_starts
        ignores_end = is_end_imposed and time_ms in request_starts
        has_ended = 0 < until_ms <= time_ms and not ignores_end
        if has_ended and not is_claimed:
            continue
        active = [plan for plan in planned_starts if plan.is_active(time_ms)]
        # A claim relies on its victims, so at its start their deadlines count as their ends.
        free, device_free = project_row_cached(state, row, time_ms, victims=is_claimed)
        yield TimePoint(free, device_free, active, has_ended)
    if state.reservations.any_upcoming_on(state.fleet.ids[row]):
        yield from _reservation_points(state, row, planned_starts, until_ms or FOREVER_MS)


def _reservation_points(
    state: State, row: int, planned_starts: Sequence[PlannedStart], until_ms: int
) -> Iterator[TimePoint]:
    """Yield the minimum at reservation starts, for each interval in which the same plans are active."""
    times, free, device_free = booked_profile(state, row)
    starts = dict.fromkeys(plan.event.start_ms for plan in planned_starts)
    wait_starts = dict.fromkeys(plan.event.start_ms for plan in planned_starts if plan.kind.is_wait)
    ends = [plan.event.end_ms for plan in planned_starts]
    # The active plans change only at these edges. A plan without an end adds a harmless extra 0.
    edges = sorted([0, *starts, *ends, until_ms])
    for from_ms, to_ms in pairwise(edge for edge in edges if edge <= until_ms):
        # Skip a reservation that starts together with a plan, because `time_points` has covered that time.
        # A wait's start is the exception: its point may count a migration's victims as ended. Checking it
        # again without them keeps this check as strict as `lookahead.booked_horizons`.
        is_checked = from_ms in starts and from_ms not in wait_starts
        first_ms = from_ms + 1 if is_checked else from_ms
        first, last = times.searchsorted((first_ms, to_ms)).tolist()
        if first < last:
            active = [plan for plan in planned_starts if plan.is_active(from_ms)]
            least_free = free[first:last].min(axis=0)
            least_device_free = device_free[first:last].min(axis=0)
            yield TimePoint(least_free, least_device_free, active, has_ended=False)


def project_row(
    state: State, row: int, at_ms: int, *, victims: bool = False
) -> tuple[Column, Column]:
    """Return a row's free `(kinds,)` and `(devices,)` arrays at a future time."""
    _, free, device_free = build_profile(state, row, np.array([at_ms]), victims=victims)
    return free[0], device_free[0]


def project_row_cached(
    state: State, row: int, at_ms: int, *, victims: bool = False
) -> tuple[Column, Column]:
    """Return `project_row`, cached by row, time and `victims`. The arrays must not be modified."""
    work.spend(15)
    points = state.caches.timelines.setdefault(row, {})
    if (at_ms, victims) not in points:
        # If a reservation starts at that time, the spare capacity table already has the answer.
        if not victims and state.reservations.any_upcoming_on(state.fleet.ids[row]):
            times, free, device_free = booked_profile(state, row)
            index = times.searchsorted(at_ms)
            if index < len(times) and times[index] == at_ms:
                return free[index], device_free[index]
        points[at_ms, victims] = project_row(state, row, at_ms, victims=victims)
    return points[at_ms, victims]


def update_projections(
    state: State, allocation_row: int, rows: Iterable[int], parts: Sequence[Part], sign: int
) -> None:
    """Update cached projections after an allocation starts (`sign` +1) or ends (-1).

    `rows` are the fleet rows that supply it, and `parts` its `(kind, amount, supplier)`. Projections at or
    after its end time are unaffected. The allocation must not be a draw.
    """
    allocations = state.allocations
    ends_ms = allocations.get(allocation_row, "ends_ms")
    known_end_ms = allocations.known_end_ms(allocation_row)
    for row in rows:
        for free, device_free in _projections_before(state, row, ends_ms, known_end_ms):
            for kind, amount, supplier in parts:
                if supplier == row:
                    free[kind] -= sign * amount
            if allocations.get(allocation_row, "node") == row:
                for device in allocations.devices(allocation_row):
                    device_free[device] -= sign * allocations.get(allocation_row, "device_amount")


def _projections_before(
    state: State, row: int, ends_ms: int, known_end_ms: int
) -> Iterator[tuple[Column, Column]]:
    """Yield the cached arrays that precede an allocation's end, indexed by kind and by device.

    `known_end_ms` is its end if a preemption deadline counts too.
    """
    for (at_ms, victims), projection in state.caches.timelines.get(row, {}).items():
        released_ms = known_end_ms if victims else ends_ms
        has_ended = 0 < released_ms <= at_ms
        if not has_ended:
            yield projection
    if state.caches.spare.size and spare_table(state).arrays.counts[row]:
        times, free, device_free = state.caches.spare.get(row)
        count = times.searchsorted(ends_ms or FOREVER_MS)
        # These views put the kind or device first, so that one update reaches all the points.
        yield free[:count].T, device_free[:count].T


# The whole fleet


def min_free_during(
    state: State,
    start_ms: int,
    end_ms: int,
    *,
    moving_id: int = 0,
    ended: Column | None = None,
    expected: BookingColumns | None = None,
) -> tuple[Column, Column]:
    """Return each row's minimum free capacity in `[start_ms, end_ms)`, net of bookings.

    The arrays are `(rows, kinds)` and `(rows, devices)`. The capacity of reservation `moving_id` and
    of the allocation rows in `ended` counts as free. The bookings in `expected` count as made.
    """
    # An empty window stands for the instant `start_ms`.
    end_ms = max(end_ms, start_ms + 1)
    ends = release_times(state, slice(state.allocations.table.high_water), victims=False)
    if ended is not None:
        ends[ended] = start_ms
    bookings = state.reservations.bookings.during(start_ms, end_ms)
    if expected is not None:
        # A booking without a supplier has row -1, and takes nothing.
        bookings = join_bookings(bookings, expected.where(expected.row >= 0))
    # Cancel the moving reservation's bookings in this copy, by ending them when they start. If one is
    # open, its capacity returns at once.
    is_moving = bookings.reservation_id == moving_id
    bookings.end_ms[is_moving] = bookings.start_ms[is_moving]
    changes = booking_changes(bookings)
    free, device_free = _free_without(state, ends <= start_ms)
    work.spend(200 + len(free) // 20 + len(changes.rows) // 8 + len(ends) // 200)
    changes.select(changes.times <= start_ms).add_to(free, device_free)
    # Capacity can fall below its level at `start_ms` only if a booking starts inside the window.
    if (bookings.start_ms > start_ms).any():
        rows = np.flatnonzero((ends > start_ms) & (ends < end_ms))
        changes = join_changes(releases_of(state, rows, ends[rows]), changes)
        later = changes.select((changes.times > start_ms) & (changes.times < end_ms))
        _deepest_dips(later, len(free)).add_to(free, device_free)
    return free, device_free


def _free_without(state: State, has_ended: NDArray[np.bool_]) -> tuple[Column, Column]:
    """Return new free arrays in which the allocations selected by `has_ended` are gone.

    The last result is cached, because reservations that move in succession often need the same one.
    """
    fleet = state.fleet
    shapes = fleet.matrix.free.shape, fleet.device_free.shape
    key = fleet.matrix.version, shapes, has_ended.tobytes()
    if state.caches.released is not None:
        cached_key, free, device_free = state.caches.released
        if cached_key == key:
            return free.copy(order="F"), device_free.copy()
    free = fleet.matrix.free.copy(order="F")
    device_free = fleet.device_free.copy()
    rows = np.flatnonzero(has_ended)
    releases_of(state, rows, np.zeros_like(rows)).add_to(free, device_free)
    state.caches.released = key, free, device_free
    return free.copy(order="F"), device_free.copy()


def _deepest_dips(changes: Changes, row_count: int) -> Changes:
    """Reduce changes to the largest net decrease of each row and slot.

    Successive changes of +2, -5 and +4 have running totals of 2, -3 and 1, so the dip is -3. The
    result's times have no meaning.
    """
    cell_keys = changes.slots * row_count + changes.rows  # One number per (row, slot) pair.
    steps = accumulate(cell_keys, changes.times, changes.amounts)
    cells, firsts = np.unique(steps.keys, return_index=True)
    lowest_levels = np.minimum.reduceat(steps.levels, firsts)
    dips = np.minimum(lowest_levels, 0)
    return Changes(cells % row_count, cells // row_count, steps.times[firsts], dips)


def allocations_released_by(state: State, at_ms: int, *, victims: bool = False) -> Column:
    """Return the allocation rows whose quota is available to others by `at_ms`."""
    table = state.allocations.table
    if victims or at_ms >= FOREVER_MS:
        is_released = release_times(state, slice(table.high_water), victims=victims) <= at_ms
    else:  # This usual case reads one column of the table.
        ends = table.columns["ends_ms"][: table.high_water]
        is_released = (ends > 0) & (ends <= at_ms)
    # A draw is charged to its reservation, whose quota returns only when it closes.
    for reservation_id, draws in state.allocations.by_reservation.items():
        is_released[list(draws)] = state.reservations.by_id[reservation_id].until_ms <= at_ms
    # A migration is charged once, so leave out its replacement.
    return state.charged_rows(np.flatnonzero(is_released))


def project_fleet(releases: ReleaseSchedule, at_ms: int) -> tuple[Column, Column]:
    """Return free `(rows, kinds)` and `(rows, devices)`, net of bookings."""
    return _project_fleet(releases, at_ms, booked_before_ms=at_ms + 1)


def project_releases(releases: ReleaseSchedule, at_ms: int) -> tuple[Column, Column]:
    """Project the fleet without upcoming reservations, so that the result never decreases with time."""
    return _project_fleet(releases, at_ms, booked_before_ms=0)


def _project_fleet(
    releases: ReleaseSchedule, at_ms: int, *, booked_before_ms: int
) -> tuple[Column, Column]:
    """Project the fleet, counting open reservations and those that start before `booked_before_ms`."""
    free, device_free = releases.free_at(at_ms)
    work.spend(50 + len(free) // 20)
    reservations = releases.state.reservations
    if reservations.by_id:
        bookings = reservations.bookings.during(at_ms, booked_before_ms)
        if len(bookings.row):
            changes = booking_changes(bookings)
            changes.select(changes.times <= at_ms).add_to(free, device_free)
    return free, device_free


class ReleaseSchedule:
    """Releases sorted by time. Valid only while the state is unchanged.

    A backfill search projects one state to many times. Each projection extends the nearest earlier
    one, so a search costs about one pass over the allocations plus a matrix copy per time.
    """

    def __init__(self, state: State, ends: Column) -> None:
        """`ends` has the `release_times` of every allocation row."""
        self.state = state
        rows = np.flatnonzero(ends < FOREVER_MS)
        # Sorting the allocations first leaves the second sort only a few ordered runs to merge.
        rows = rows[np.argsort(ends[rows], kind="stable")]
        changes = releases_of(state, rows, ends[rows])
        work.spend(len(rows) // 8)
        self._changes = changes.select(np.argsort(changes.times, kind="stable"))
        # Free arrays by the number of changes applied, so times with the same releases share one.
        self._cache: dict[int, tuple[Column, Column]] = {}

    def free_at(self, at_ms: int) -> tuple[Column, Column]:
        """Return new `(rows, kinds)` and `(rows, devices)` arrays with releases applied."""
        change_count = int(np.searchsorted(self._changes.times, at_ms, side="right"))
        if change_count not in self._cache:
            if len(self._cache) >= _PROJECTIONS_MAX:
                oldest = next(iter(self._cache))
                del self._cache[oldest]
            self._cache[change_count] = self._project(change_count)
        free, device_free = self._cache[change_count]
        return free.copy(order="F"), device_free.copy()

    def first_fit_ms(self, shortfall: Column, columns: list[int]) -> int:
        """Return when some row has first regained its `(columns, rows)` shortfall, or `FOREVER_MS`.

        This counts what `project_releases` does, but bisects on the given kind columns alone.
        """
        changes = self._changes
        if (returned := self._returned_bookings()) is not None:
            changes = join_changes(changes, returned)
            changes = changes.select(np.argsort(changes.times, kind="stable"))
        work.spend(200 + len(changes.rows) // 30 + shortfall.size // 30)
        # Changes to other kinds and to devices go to an extra line, which nothing reads.
        lines = np.full(len(changes.slots), len(columns))
        for line, column in enumerate(columns):
            lines[changes.slots == column] = line
        cells = lines * shortfall.shape[1] + changes.rows
        surplus = np.concatenate([-shortfall, np.zeros_like(shortfall[:1])])
        if (surplus[:-1] >= 0).all(axis=0).any():
            return 0
        # `surplus` has the first `low` changes applied, which are too few. `high` of them suffice, if any do.
        low = 0
        high = len(cells) + 1
        while high - low > 1:
            middle = (low + high) // 2
            trial = surplus.copy()
            np.add.at(trial.reshape(-1), cells[low:middle], changes.amounts[low:middle])
            if (trial[:-1] >= 0).all(axis=0).any():
                high = middle
            else:
                low = middle
                surplus = trial
        return int(changes.times[low]) if low < len(cells) else FOREVER_MS

    def _returned_bookings(self) -> Changes | None:
        """Return the capacity that open reservations free when they close, if any."""
        bookings = self.state.reservations.bookings.during(0, 0)
        if not len(bookings.row):
            return None
        return Changes(bookings.row, bookings.slot, bookings.end_ms, bookings.amount)

    def _project(self, change_count: int) -> tuple[Column, Column]:
        """Apply the first `change_count` changes, continuing from the nearest cached projection."""
        fleet = self.state.fleet
        applied = max((count for count in self._cache if count <= change_count), default=0)
        work.spend((change_count - applied) // 16)
        free, device_free = self._cache.get(applied, (fleet.matrix.free, fleet.device_free))
        free = free.copy(order="F")
        device_free = device_free.copy()
        self._changes.select(slice(applied, change_count)).add_to(free, device_free)
        return free, device_free
