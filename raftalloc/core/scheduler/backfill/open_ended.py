"""Find the allocations that plans treat as having no duration.

Work without a duration is usually released long before the end that a window gives it. A plan that counted
on that end would start days from now, and keep nothing today. With the rule `open_ended_plans`:

- No plan counts on an imposed end, or on that of a named draw without a duration that runs on another node.
- A hold can await such work, and the unreserved kinds of any draw without a duration.

Reservations still count on imposed ends, which exist to make way for them.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.model.scheduling.saved_request import decode_saved_request
from raftalloc.core.placement import timeline
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.pools import usable_providers
from raftalloc.core.state.root import State


def has_ignored_end(state: State, rows: Column | slice) -> Mask:
    """Select the allocation rows that have an end on which no plan counts."""
    is_ignored: Mask = state.allocations.table.columns["end_imposed"][rows] != 0
    if state.reservations.by_id:
        is_ignored |= _is_open_ended_fallback(state, rows)
    return is_ignored & state.rules.open_ended_plans


def _is_open_ended_fallback(state: State, rows: Column | slice) -> Mask:
    """Select the named draws on other nodes whose end comes only from their window."""
    columns = state.allocations.table.columns
    saved_ids = columns["wish"][rows]
    selected: Mask = saved_ids != 0
    if not selected.any():
        return selected
    ends = columns["ends_ms"][rows]
    groups = work.counted(state.reservations.groups.values(), 1)
    selected &= np.isin(ends, [group.first.until_ms for group in groups if group.first.open])
    selected &= (columns["id"][rows] > 0) & (columns["reservation_id"][rows] == 0)
    following = []
    for saved_id in work.counted(np.unique(saved_ids[selected]).tolist(), 5):
        saved = decode_saved_request(state.strings.text(saved_id))
        if saved.window_id and not saved.end_ms:
            following.append(saved_id)
    selected &= np.isin(saved_ids, following)
    return selected


def lacks_duration(state: State, rows: Column) -> Mask:
    """Select the allocation rows without an end on which a plan can count."""
    is_endless: Mask = state.allocations.table.columns["ends_ms"][rows] == 0
    return is_endless | has_ignored_end(state, rows)


def free_once_released(state: State, row: int, at_ms: int) -> Column:
    """Return a fleet row's free kinds at a time, if its work without a duration has ended."""
    rows = timeline.allocations_on(state, row)
    is_draw = state.allocations.table.columns["reservation_id"][rows] != 0
    ended = rows[lacks_duration(state, rows) & ~is_draw]
    _, free, _ = timeline.build_profile(state, row, np.array([at_ms]), ended=ended)
    kinds: Column = free[0]
    return kinds


def blocks_provider(state: State, demand: Demand) -> bool:
    """Return True if a provider kind certainly stays short until work without an end is released."""
    if demand.roles:
        return False  # Each role chooses its own providers.
    return any(
        all(
            _stays_short(state, row, column, amount)
            for row in usable_providers(state, demand, column)
        )
        for column, amount in demand.provider_parts
    )


def _stays_short(state: State, provider: int, column: int, amount: int) -> bool:
    """Return whether a provider is too small for an amount, or lacks it and has no work with a known end."""
    matrix = state.fleet.matrix
    if matrix.capacity.item(provider, column) < amount:
        return True
    if matrix.free.item(provider, column) + matrix.held.item(provider, column) >= amount:
        return False
    rows = timeline.allocations_on(state, provider)
    work.spend(5 + len(rows) // 20)
    columns = state.allocations.table.columns
    return not any(
        columns[name][rows].any() for name in ("ends_ms", "preempt_ms", "reservation_id")
    )


def may_exist(state: State) -> bool:
    """Return False if `rows_since` is certainly empty."""
    allocations = state.allocations
    has_windows = bool(allocations.imposed or allocations.by_reservation)
    if has_windows or allocations.timed_count < state.live_count():
        return True
    rows = slice(allocations.table.high_water)
    return bool(state.reservations.by_id and has_ignored_end(state, rows).any())


def rows_since(state: State, since_ms: int, request_id: int) -> Column:
    """Return other requests' allocations, granted from `since_ms` on, that may end at any time."""
    rows = state.allocations.live_rows()
    columns = state.allocations.table.columns
    is_open_ended = lacks_duration(state, rows)
    if state.allocations.by_reservation:
        # A draw's reserved kinds return to its reservation, so only the others are worth awaiting.
        is_open_ended &= (columns["reservation_id"][rows] == 0) | (columns["ends_ms"][rows] == 0)
        is_open_ended |= np.isin(rows, open_ended_draws(state))
    is_open_ended &= columns["preempt_ms"][rows] == 0
    is_of_others = columns["request_id"][rows] != request_id
    is_recent = columns["granted_ms"][rows] >= since_ms
    selected: Column = rows[is_open_ended & is_of_others & is_recent]
    return selected


def open_ended_draws(state: State) -> Column:
    """Return the draws that may have unreserved kinds, and whose end comes only from a window."""
    allocations = state.allocations
    if not (state.rules.open_ended_plans and allocations.by_reservation):
        return np.zeros(0, np.int64)
    draws: list[int] = []
    for reservation_id, members in work.counted(allocations.by_reservation.items(), 1):
        if state.reservations.by_id[reservation_id].unreserved:
            draws += members
    work.spend(30 + len(draws) // 10)
    columns = allocations.table.columns
    rows = np.array(draws, np.int64)
    rows = rows[(columns["ends_ms"][rows] > 0) & (columns["replaces"][rows] == 0)]
    untimed = [
        saved
        for saved in work.counted(np.unique(columns["wish"][rows]).tolist(), 5)
        if not decode_saved_request(state.strings.text(saved)).end_ms
    ]
    selected: Column = rows[np.isin(columns["wish"][rows], untimed)]
    return selected


def unreserved_returns(state: State, draws: Column) -> timeline.Changes:
    """Return the unreserved capacity that draws free when they end."""
    columns = state.allocations.table.columns
    reservation_ids = columns["reservation_id"][draws]
    returns = []
    for reservation_id in np.unique(reservation_ids).tolist():
        reservation = state.reservations.by_id[reservation_id]
        rows = draws[reservation_ids == reservation_id]
        ends = np.minimum(columns["ends_ms"][rows], reservation.until_ms)
        freed = timeline.releases_of(state, rows, ends)
        kinds = np.where(freed.slots < 0, GPU_COLUMN, freed.slots)
        reserved = [state.kinds.column(kind) for kind in reservation.remaining]
        returns.append(freed.select(~np.isin(kinds, reserved)))
    return timeline.join_changes(*returns)
