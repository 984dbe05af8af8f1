"""Find the start times at which a reservation might fit, in one sweep over the future.

A window fits only if it begins when something is freed, and no shortage falls within it. The sweep
checks nodes, providers and quota limits. It ignores single devices and the other quota rules, so
callers must verify a result.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

import numpy as np

from raftalloc.core import work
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
from raftalloc.core.state.fleet.inventory import Mask
from raftalloc.core.state.fleet.matrix import Column
from raftalloc.core.state.quotas.tree import NO_LIMIT
from raftalloc.core.state.reservations.bookings import FOREVER_MS, accumulate
from raftalloc.core.state.root import State


class _Requirement(NamedTuple):
    """At least `minimum` of `rows` must keep a non-negative `surplus`, given by kind column."""

    rows: Column
    surplus: Mapping[int, Column]
    changes: Changes
    minimum: int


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

    `window` is the earliest start and the duration, 0 meaning no end. The allocation rows in
    `ended` count as gone.
    """
    from_ms, duration_ms = window
    ends = release_times(state, slice(state.allocations.table.high_water), victims=False)
    ends[ended] = from_ms
    changes = _changes(state, ends)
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

    Free capacity falls only when a booking starts, so a run ends where the window meets another.
    """
    met = state.reservations.bookings.starts().searchsorted(starts + duration_ms)
    edges: list[int] = (np.flatnonzero(np.diff(met)) + 1).tolist() if duration_ms else []
    for run in np.split(starts, edges) if len(starts) else ():
        yield run.tolist()


def _changes(state: State, ends: Column, quotas: Mask | None = None) -> Changes:
    """Return all future changes or, given a mask of quota rows, those charged to them."""
    rows = np.flatnonzero(ends < FOREVER_MS)
    booked = state.reservations.bookings.columns
    entries = booked.amount > 0
    if quotas is not None:
        rows = rows[quotas[state.allocations.table.columns["quota"][rows]]]
        entries &= quotas[booked.quota]
    found = state.reservations.bookings.select(np.flatnonzero(entries))
    return join_changes(releases_of(state, rows, ends[rows]), booking_changes(found))


def _capacity_requirements(
    state: State, demand: Demand, nodes: int, changes: Changes, eligible: Mask
) -> Iterator[_Requirement]:
    matrix = state.fleet.matrix
    for column, amount in demand.provider_parts:
        rows = np.array(ready_providers(state, demand, column), np.int64)
        yield _Requirement(rows, {column: matrix.free[rows, column] - amount}, changes, 1)
    rows = np.flatnonzero(eligible)
    needs: dict[int, int | Column] = dict(demand.node_parts)
    if not demand.parts:
        rows = rows[suits_whole(state, demand)[rows]]
        columns = np.flatnonzero(matrix.capacity[rows].any(axis=0)).tolist()
        needs = {column: matrix.capacity[rows, column] for column in columns}
    if needs:
        surplus = {column: matrix.free[rows, column] - need for column, need in needs.items()}
        yield _Requirement(rows, surplus, changes, nodes)


def _quota_requirements(
    state: State, agent_type: str, demand: Demand, nodes: int, ends: Column
) -> Iterator[_Requirement]:
    quotas = state.quotas
    for quota in quotas.chain(quotas.charged_row(agent_type)):
        surplus = {
            column: np.array([max(quotas.free(quota, column) - amount * nodes, -NO_LIMIT)])
            for column, amount in demand.parts
            if quotas.limit[quota, column] != NO_LIMIT and quota not in quotas.soft
        }
        if surplus:
            inside = np.zeros(len(quotas.parents), np.bool_)
            for row in work.counted(quotas.rows_in_order(), 2):
                inside[row] = quotas.in_subtree(row, quota)
            changes = _changes(state, ends, inside)
            changes.rows[:] = 0
            yield _Requirement(np.zeros(1, np.int64), surplus, changes, 1)


def _is_met(requirement: _Requirement, starts: Column, from_ms: int, duration_ms: int) -> Mask:
    """Return a mask of the starts from which enough rows stay free for the duration."""
    rows, surplus, changes, minimum = requirement
    spans = [
        _blocked_spans(rows, amounts, changes.select(changes.slots == column), from_ms, duration_ms)
        for column, amounts in surplus.items()
    ]
    owners, firsts, lasts = map(np.concatenate, zip(*spans, strict=True))
    work.spend(200 + len(changes.rows) * len(surplus) // 4)
    # Spans of one row can overlap, so first find when each row becomes blocked or free.
    signs = np.repeat([1, -1], len(owners))
    depth = accumulate(np.tile(owners, 2), np.concatenate([firsts, lasts]), signs)
    flips: Column = np.diff(np.append(0, np.minimum(depth.levels, 1)))
    blocked = accumulate(np.zeros_like(flips), depth.times, flips)
    levels = np.append(0, blocked.levels)[blocked.times.searchsorted(starts, "right")]
    is_met: Mask = len(rows) - levels >= minimum
    return is_met


def _blocked_spans(
    rows: Column, surplus: Column, changes: Changes, from_ms: int, duration_ms: int
) -> tuple[Column, Column, Column]:
    """Return `(row, first, last)` for the half-open ranges of starts that meet a shortage."""
    changes = changes.select(np.isin(changes.rows, rows) & (changes.times < FOREVER_MS))
    steps = accumulate(
        np.concatenate([rows, changes.rows]),
        np.maximum(np.concatenate([np.zeros_like(rows), changes.times]), from_ms),
        np.concatenate([surplus, changes.amounts]),
    )
    is_last = np.diff(steps.keys, append=-1) != 0
    until = np.where(is_last, FOREVER_MS, np.roll(steps.times, -1))
    firsts = steps.times - duration_ms + 1 if duration_ms else np.zeros_like(steps.times)
    is_short = steps.levels < 0
    return steps.keys[is_short], firsts[is_short], until[is_short]
