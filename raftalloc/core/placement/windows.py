"""Find the start times at which a reservation might fit, in one sweep over the future.

The earliest window that fits begins either at the requested time or when something is freed, so
those times are the candidates. Each shortage rules out the starts whose window would overlap it. A
candidate remains if enough nodes, one provider of each kind and every quota limit are not ruled
out.

For example, a node has 8 CPUs. An allocation uses 6 until 10:00, and a reservation books 4 from
11:00 to 12:00. For 6 CPUs and two hours, the candidates are now, 10:00 and 12:00. The node is short
until 10:00 and from 11:00 to 12:00, so only 12:00 remains.

The sweep ignores single devices and the other quota rules. It can therefore return a start that
does not fit, and callers must verify a result.

`_blocked_spans` finds the starts that each row's shortages rule out, and `_is_met` counts the rows
left at each candidate. Both build on `accumulate`, whose `levels` are the running totals of some
deltas over time, separately for each key.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.pools import ready_providers
from raftalloc.core.placement.reservations import suits_whole
from raftalloc.core.placement.timeline import (
    Changes,
    booking_changes,
    join_changes,
    release_times,
    releases_of,
)
from raftalloc.core.state.quotas.tree import NO_LIMIT
from raftalloc.core.state.reservations.bookings import FOREVER_MS, NO_QUOTA, accumulate
from raftalloc.core.state.root import State


class _Requirement(NamedTuple):
    """A condition on a window: at least `minimum` of `rows` have no shortage throughout it.

    Attributes:
        surplus: For each kind column, each row's free amount now minus the amount requested.
        changes: Future changes to those free amounts.
    """

    rows: Column
    surplus: Mapping[int, Column]
    changes: Changes
    minimum: int


class _Spans(NamedTuple):
    """Ranges of start times, `[from_ms, until_ms)`, that a shortage rules out on a row."""

    rows: Column
    from_ms: Column
    until_ms: Column


def possible_starts(
    state: State,
    agent_type: str,
    demand: Demand,
    nodes: int,
    window: tuple[int, int],
    ended: Column,
    eligible: Mask,
) -> Column:
    """Return ascending start times. An empty demand stands for whole nodes.

    `nodes` of the `eligible` nodes must each fit the demand. `agent_type` selects the quota. `window` is
    the earliest start and the duration, 0 meaning no end. The allocation rows in `ended` count as gone.
    """
    from_ms, duration_ms = window
    # Ignore preemption deadlines (`victims=False`), because a preemption can still be cancelled.
    ends = release_times(state, slice(state.allocations.table.high_water), victims=False)
    ends[ended] = from_ms
    changes = _future_changes(state, ends)
    starts = np.unique(np.append(changes.times[changes.amounts > 0], from_ms))
    starts = starts[(starts >= from_ms) & (starts < FOREVER_MS)]
    for requirement in (
        *_capacity_requirements(state, demand, nodes, changes, eligible),
        *_quota_requirements(state, agent_type, demand, nodes, ends),
    ):
        starts = starts[_is_met(requirement, starts, from_ms, duration_ms)]
    return starts


def improving_runs(state: State, starts: Column, duration_ms: int) -> Iterator[list[int]]:
    """Split ascending starts into runs in which a later window fits if an earlier one does.

    A caller can binary-search each run. Free capacity falls only when a booking starts, so a run ends
    where the window reaches another booking. A window without an end reaches all of them.

    For example, a booking starts at 12:00 and the window lasts two hours. Starts at 9:00 and 10:00 form
    one run, and starts at 11:00 and 13:00 the next.
    """
    # For each start, count the bookings that begin before its window ends.
    bookings_reached = state.reservations.bookings.starts().searchsorted(starts + duration_ms)
    if not len(starts):
        return
    run_boundaries: list[int] = []
    if duration_ms:
        run_boundaries = (np.flatnonzero(np.diff(bookings_reached)) + 1).tolist()
    for run in np.split(starts, run_boundaries):
        yield run.tolist()


def _future_changes(state: State, ends: Column, quotas: Mask | None = None) -> Changes:
    """Return all future changes or, given a mask of quota rows, those charged to them.

    `ends` is each allocation row's release time.
    """
    rows = np.flatnonzero(ends < FOREVER_MS)
    booked = state.reservations.bookings.columns
    is_counted = booked.amount > 0  # Unused entries are all zero.
    if quotas is not None:
        rows = rows[quotas[state.allocations.table.columns["quota"][rows]]]
        is_counted &= quotas[booked.quota] & (booked.quota != NO_QUOTA)
    bookings = state.reservations.bookings.select(np.flatnonzero(is_counted))
    return join_changes(releases_of(state, rows, ends[rows]), booking_changes(bookings))


def _capacity_requirements(
    state: State, demand: Demand, nodes: int, changes: Changes, eligible: Mask
) -> Iterator[_Requirement]:
    """Require one provider for each cluster-wide kind, and `nodes` nodes for the other kinds."""
    matrix = state.fleet.matrix
    for column, amount in demand.provider_parts:
        rows = np.array(ready_providers(state, demand, column), np.int64)
        yield _Requirement(rows, {column: matrix.free[rows, column] - amount}, changes, 1)
    rows = np.flatnonzero(eligible)
    needs: dict[int, int | Column] = dict(demand.node_parts)
    if not demand.parts:  # A whole node must be entirely free.
        rows = rows[suits_whole(state, demand)[rows]]
        columns = np.flatnonzero(matrix.capacity[rows].any(axis=0)).tolist()
        needs = {column: matrix.capacity[rows, column] for column in columns}
    if needs:
        surplus = {column: matrix.free[rows, column] - need for column, need in needs.items()}
        yield _Requirement(rows, surplus, changes, nodes)


def _quota_requirements(
    state: State, agent_type: str, demand: Demand, nodes: int, ends: Column
) -> Iterator[_Requirement]:
    """Require each hard limit on the quota's path to the root.

    A limit is modeled as a fleet with the single row 0, whose free capacity is the quota that is left.
    """
    quotas = state.quotas
    for quota in quotas.chain(quotas.charged_row(agent_type)):
        if quota in quotas.soft:
            continue
        surplus: dict[int, Column] = {}
        # Model kinds are left to the exact check: `_future_changes` lacks their releases.
        for column, amount in demand.supplied_parts:
            if quotas.limit[quota, column] != NO_LIMIT:
                remaining = quotas.free(quota, column) - amount * nodes
                surplus[column] = np.array([max(remaining, -NO_LIMIT)])  # Stay within int64.
        if surplus:
            in_subtree = np.zeros(len(quotas.parents), np.bool_)
            for row in work.counted(quotas.rows_in_order(), 2):
                in_subtree[row] = quotas.in_subtree(row, quota)
            changes = _future_changes(state, ends, in_subtree)
            changes.rows[:] = 0  # A change on any supplier affects that one row.
            yield _Requirement(np.zeros(1, np.int64), surplus, changes, 1)


def _is_met(requirement: _Requirement, starts: Column, from_ms: int, duration_ms: int) -> Mask:
    """Return a mask of the starts from which enough rows stay free for the duration."""
    rows, surplus, changes, minimum = requirement
    spans_by_kind = [
        _blocked_spans(rows, amounts, changes.select(changes.slots == column), from_ms, duration_ms)
        for column, amounts in surplus.items()
    ]
    spans = _Spans(*map(np.concatenate, zip(*spans_by_kind, strict=True)))
    work.spend(200 + len(changes.rows) * len(surplus) // 4)
    is_met: Mask = len(rows) - _count_blocked_rows(spans, starts) >= minimum
    return is_met


def _count_blocked_rows(spans: _Spans, starts: Column) -> Column:
    """Count, for each of `starts`, the rows that have a span which contains it."""
    # Spans of one row can overlap, so first count each row's open spans over time.
    open_spans = accumulate(
        keys=np.tile(spans.rows, 2),
        times=np.concatenate([spans.from_ms, spans.until_ms]),
        deltas=np.repeat([1, -1], len(spans.rows)),
    )
    # A flip is +1 when a row becomes blocked, and -1 when it becomes free. Every row ends free, so
    # the difference is also right where one row's steps follow another's.
    is_blocked = np.minimum(open_spans.levels, 1)
    flips: Column = np.diff(np.append(0, is_blocked))
    blocked_rows = accumulate(np.zeros_like(flips), open_spans.times, flips)
    counts: Column = np.append(0, blocked_rows.levels)  # None is blocked before the first flip.
    return counts[blocked_rows.times.searchsorted(starts, "right")]


def _blocked_spans(
    rows: Column, surplus: Column, changes: Changes, from_ms: int, duration_ms: int
) -> _Spans:
    """Return the starts whose window would overlap a shortage of one kind.

    A shortage from 11:00 to 12:00 rules out two-hour windows that start after 9:00 and before 12:00.
    """
    changes = changes.select(np.isin(changes.rows, rows) & (changes.times < FOREVER_MS))
    # Each row begins with its current surplus. Changes before `from_ms` count as made by then.
    times = np.concatenate([np.zeros_like(rows), changes.times])
    steps = accumulate(
        keys=np.concatenate([rows, changes.rows]),
        times=np.maximum(times, from_ms),
        deltas=np.concatenate([surplus, changes.amounts]),
    )
    # Steps are sorted by row and time. Each lasts until its row's next step, or forever.
    is_last_of_row = np.diff(steps.keys, append=-1) != 0
    step_ends = np.where(is_last_of_row, FOREVER_MS, np.roll(steps.times, -1))
    # This is the earliest start whose window reaches the step. A window without an end always does.
    first_starts = steps.times - duration_ms + 1 if duration_ms else np.zeros_like(steps.times)
    is_short = steps.levels < 0
    return _Spans(steps.keys[is_short], first_starts[is_short], step_ends[is_short])
