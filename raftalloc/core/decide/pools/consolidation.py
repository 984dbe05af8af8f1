"""Empty the nodes of an elastic pool whose work fits elsewhere, so that they can be retired.

- Distant reservations move to fixed nodes.
- If the pool has `consolidate` set and is not growing, all allocations of a node migrate to fixed
  nodes or to other busy nodes of the pool. A node's allocations move together or not at all, since
  moving only some would disturb work and free no node.

Nothing moves without the rule `pool_consolidation`, or if the pool is at its minimum size.

A pool's `startup_ms` is the time allowed for a new node to arrive, and its `cooldown_ms` is how long a
node stays idle before it is retired. The cooldown also serves here as the measure of "new" and "soon",
and as the grace period of a migration.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Mask
from raftalloc.core.decide.migration.drains import MOVES_MAX
from raftalloc.core.decide.migration.moves import check_migratable, place_replacement, target_mask
from raftalloc.core.decide.reservations.relocation import move_to_fixed_node
from raftalloc.core.model.commands import Migrate
from raftalloc.core.model.events import ReservationMoved
from raftalloc.core.model.fleet.pools import PoolSet
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.pipeline import place
from raftalloc.core.placement.pools import pool_nodes
from raftalloc.core.preemption.eligibility import column, is_row_preemptible
from raftalloc.core.scheduler.capacity_waits.replacements import build_replacement_request
from raftalloc.core.scheduler.feasibility import compile_pending, end_time_ms
from raftalloc.core.scheduler.pools.sizes import PoolSize
from raftalloc.core.state.root import State

NODES_TRIED: Final = 8
"""Maximum nodes that one call examines for each kind of move, which bounds its cost."""
TURN_MS: Final = 60_000
"""If there are more candidates, groups of them take turns of this length."""


def plan_moves(state: State, pool: PoolSet, size: PoolSize) -> Iterator[ReservationMoved | Migrate]:
    """Yield the moves that are due. Apply each before asking for the next."""
    if not state.rules.pool_consolidation or size.ready <= pool.min_nodes:
        return
    fleet = state.fleet
    ready = [row for row in pool_nodes(state, pool.name) if fleet.is_ready[row]]
    # The ready nodes that the autoscaler may retire. An operator can add fixed nodes to the pool too.
    elastic = [row for row in work.counted(ready[::-1], 3) if fleet.is_elastic[row]]
    # The pool is growing if waiting work needs nodes, or if nodes are on order.
    consolidates = pool.consolidate and not (size.needed or size.ordered)

    has_fixed_nodes = (fleet.is_node & fleet.is_ready & ~fleet.is_elastic).any()
    if has_fixed_nodes:
        # Moving reservations frees a node only if it has no allocations, or those can move too.
        can_be_emptied = [row for row in elastic if consolidates or not fleet.allocations[row]]
        booked = [row for row in can_be_emptied if _has_reservations(state, row)]
        for row in _current_turn(state, booked):
            yield from _move_reservations(state, pool, row)
    if consolidates:
        yield from _consolidate(state, pool, ready, elastic)


def _consolidate(
    state: State, pool: PoolSet, ready: list[int], elastic: list[int]
) -> Iterator[Migrate]:
    """Yield the migrations that empty elastic nodes, starting with the emptiest.

    `ready` has the fleet rows of the pool's ready nodes, and `elastic` those of them that may be retired.
    """
    fleet = state.fleet
    busy = [row for row in elastic if fleet.allocations[row] and not _has_reservations(state, row)]
    # A node's score is its free capacity, weighted by kind.
    emptiest_first = sorted(busy, key=lambda row: -fleet.matrix.score.item(row))
    for row in _current_turn(state, emptiest_first):
        targets = _select_targets(state, elastic, row)
        # The pool's nodes among the targets will stay. If they are fewer than its minimum, it would
        # keep this node anyway.
        if targets[ready].sum() >= pool.min_nodes:
            yield from _plan_migrations(state, pool, row, targets)


def _has_reservations(state: State, row: int) -> bool:
    return bool(state.reservations.booked_on(state.fleet.ids[row]))


def _current_turn(state: State, rows: list[int]) -> list[int]:
    """Return the `NODES_TRIED` rows whose turn it is. Turns rotate with cluster time."""
    turn_count = max(1, (len(rows) + NODES_TRIED - 1) // NODES_TRIED)
    turn = state.now_ms // TURN_MS % turn_count
    return rows[turn * NODES_TRIED : (turn + 1) * NODES_TRIED]


def _select_targets(state: State, elastic: list[int], source: int) -> Mask:
    """Select the fixed nodes and the pool's other busy nodes, except those that work is leaving."""
    fleet = state.fleet
    work.spend(len(elastic) + state.live_count() // 100)
    targets = ~fleet.is_elastic
    targets[[row for row in elastic if fleet.allocations[row] and row != source]] = True
    # The nodes of the allocations that are migrating away. An allocation without a node has -1.
    being_left = column(state, "node")[column(state, "replacement") > 0]
    targets[being_left[being_left >= 0]] = False
    return targets


def _move_reservations(state: State, pool: PoolSet, row: int) -> Iterator[ReservationMoved]:
    """Move a node's reservations to fixed nodes, earliest first, until one has to keep the node."""
    reservations = sorted(
        state.reservations.booked_on(state.fleet.ids[row]),
        key=lambda reservation: (reservation.event.start_ms, reservation.rank()),
    )
    for reservation in work.counted(reservations):
        # A nearer start leaves no time to retire this node and start another.
        is_distant = reservation.event.start_ms > state.now_ms + pool.startup_ms + pool.cooldown_ms
        if not is_distant:
            return
        if moved := move_to_fixed_node(state, reservation):
            yield moved
        elif not reservation.event.pool:
            # It keeps the node. One that names the pool does not, since a node can be ordered for it.
            return


def _plan_migrations(state: State, pool: PoolSet, source: int, targets: Mask) -> list[Migrate]:
    """Place all of a node's allocations on `targets`, or none."""
    allocations = state.allocations
    ids = sorted(state.allocations.ids_on_supplier(source))
    rows = [allocations.row(allocation_id) for allocation_id in work.counted(ids, 1)]
    if len(rows) > MOVES_MAX or not _is_worth_moving(state, pool, rows):
        return []
    capacity = FreeCapacity(state).copy()  # A scratch copy, from which each planned move is taken.
    capacity.planned_starts = state.planned_starts  # Leave what is kept for pending requests.
    moves = []
    for allocation_id, row in work.counted(list(zip(ids, rows, strict=True)), 100):
        queued = build_replacement_request(state, row)
        # Only the node changes.
        demand = replace(compile_pending(state, queued), provider_parts=())
        placement = place(state, capacity, demand, end_time_ms(state, queued), targets)
        if placement is None:
            return []
        target = state.fleet.ids[placement.node]
        # `place` checked that the moves fit together. This repeats the checks of `Migrate` itself.
        if isinstance(place_replacement(state, row, target_mask(state, source, target)), Rejection):
            return []
        capacity.take(demand, placement)
        moves.append(Migrate(allocation_id, to=target, grace_ms=pool.cooldown_ms))
    return moves


def _is_worth_moving(state: State, pool: PoolSet, rows: list[int]) -> bool:
    """Return whether migrating these allocation rows is worth the disturbance.

    It is not if all end soon anyway, or if any is due to end now, is new, or may not be preempted or
    migrated. A migration has a deadline, so it can cut work short as a preemption does.
    """
    ends_ms = column(state, "ends_ms")[rows]
    has_end = ends_ms > 0
    all_end_soon = np.all(has_end & (ends_ms <= state.now_ms + pool.cooldown_ms))
    any_ends_now = np.any(has_end & (ends_ms <= state.now_ms))
    if all_end_soon or any_ends_now:
        return False
    newest_grant_ms = int(column(state, "granted_ms")[rows].max())
    if state.now_ms < newest_grant_ms + pool.cooldown_ms:
        return False
    return all(
        is_row_preemptible(state, row) and check_migratable(state, row, to="") is None
        for row in work.counted(rows, 10)
    )
