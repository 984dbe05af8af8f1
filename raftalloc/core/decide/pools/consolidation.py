"""Empty the elastic nodes that other nodes can relieve, so that their cooldown can begin."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.decide.migration.moves import (
    MOVES_MAX,
    check_migratable,
    place_replacement,
    target_mask,
)
from raftalloc.core.decide.reservations.guarantees import move_to_fixed_node
from raftalloc.core.model.commands import Migrate
from raftalloc.core.model.events import ReservationMoved
from raftalloc.core.model.pools import PoolSet
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.pipeline import place
from raftalloc.core.placement.pools import pool_nodes
from raftalloc.core.preemption.eligibility import column, is_row_preemptible
from raftalloc.core.scheduler.capacity_waits.replacements import build_replacement_request
from raftalloc.core.scheduler.feasibility import compile_pending, end_time_ms
from raftalloc.core.scheduler.pools.sizes import PoolSize
from raftalloc.core.state.fleet.inventory import Mask
from raftalloc.core.state.root import State

NODES_TRIED: Final = 8
TURN_MS: Final = 60_000
"""One call examines a few nodes. In a larger pool, they take turns of this length."""


def plan_moves(state: State, pool: PoolSet, size: PoolSize) -> Iterator[ReservationMoved | Migrate]:
    """Yield the moves that are due. Apply each before asking for the next."""
    if not state.rules.adaptive_scaling or size.ready <= pool.min_nodes:
        return
    fleet = state.fleet
    booked = state.reservations.on_supplier
    ready = [row for row in pool_nodes(state, pool.name) if fleet.is_ready[row]]
    rows = [row for row in work.counted(ready[::-1], 3) if fleet.is_elastic[row]]
    consolidates = pool.consolidate and not (size.needed or size.ordered)
    if (fleet.is_node & fleet.is_ready & ~fleet.is_elastic).any():
        movable = [row for row in rows if consolidates or not fleet.allocations[row]]
        for row in _in_turn(state, [row for row in movable if booked(fleet.ids[row])]):
            yield from _move_reservations(state, pool, row)
    if not consolidates:
        return
    busy = [row for row in rows if fleet.allocations[row] and not booked(fleet.ids[row])]
    for row in _in_turn(state, sorted(busy, key=lambda row: -fleet.matrix.score.item(row))):
        work.spend(len(rows) + state.live_count() // 100)
        targets = ~fleet.is_elastic
        targets[[each for each in rows if fleet.allocations[each] and each != row]] = True
        leaving = column(state, "node")[column(state, "replacement") > 0]
        targets[leaving[leaving >= 0]] = False
        if targets[ready].sum() >= pool.min_nodes:
            yield from _plan_migrations(state, pool, row, targets)


def _in_turn(state: State, rows: list[int]) -> list[int]:
    turns = max(-(-len(rows) // NODES_TRIED), 1)
    return rows[state.now_ms // TURN_MS % turns * NODES_TRIED :][:NODES_TRIED]


def _move_reservations(state: State, pool: PoolSet, row: int) -> Iterator[ReservationMoved]:
    reservations = state.reservations.on_supplier(state.fleet.ids[row])
    reservations = sorted(reservations, key=lambda each: (each.event.start_ms, each.rank()))
    for reservation in work.counted(reservations):
        is_distant = reservation.event.start_ms > state.now_ms + pool.startup_ms + pool.cooldown_ms
        moved = move_to_fixed_node(state, reservation) if is_distant else None
        if moved is not None:
            yield moved
        elif not (is_distant and reservation.event.pool):
            return  # It keeps the node.


def _plan_migrations(state: State, pool: PoolSet, source: int, targets: Mask) -> list[Migrate]:
    """Place all of a node's allocations on `targets`, or none."""
    allocations = state.allocations
    ids = sorted(state.allocations.ids_on_supplier(source))
    rows = [allocations.row(each) for each in work.counted(ids, 1)]
    if len(rows) > MOVES_MAX or not _is_worth_moving(state, pool, rows):
        return []
    capacity = FreeCapacity(state).copy()
    moves = []
    capacity.planned_starts = state.planned_starts
    for allocation_id, row in work.counted(list(zip(ids, rows, strict=True)), 100):
        queued = build_replacement_request(state, row)
        demand = replace(compile_pending(state, queued), provider_parts=())
        placement = place(state, capacity, demand, end_time_ms(state, queued), targets)
        if placement is None:
            return []
        target = state.fleet.ids[placement.node]
        if isinstance(place_replacement(state, row, target_mask(state, source, target)), Rejection):
            return []
        capacity.take(demand, placement)
        moves.append(Migrate(allocation_id, target, pool.cooldown_ms))
    return moves


def _is_worth_moving(state: State, pool: PoolSet, rows: list[int]) -> bool:
    """Leave a node alone if any work is new or protected, or if all of it ends soon anyway."""
    ends_ms = column(state, "ends_ms")[rows]
    return (
        bool(np.any((ends_ms == 0) | (ends_ms > state.now_ms + pool.cooldown_ms)))
        and not np.any((ends_ms > 0) & (ends_ms <= state.now_ms))
        and int(column(state, "granted_ms")[rows].max()) + pool.cooldown_ms <= state.now_ms
        and all(
            is_row_preemptible(state, row) and check_migratable(state, row, "") is None
            for row in work.counted(rows, 10)
        )
    )
