"""End expired allocations in bulk, with the same state and events as `settle`.

When a rack fails, thousands of leases expire at once. The kernel treats them as releases; pending
requests are admitted afterwards as usual.
"""

from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask, broadcast
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import MixedRecords, map_string_indices
from raftalloc.core.encoding.results import EVENTS, SETTLED, EventColumns, ResultCollector
from raftalloc.core.evolve import invalidation, search_wakeups
from raftalloc.core.fastpath import (
    commit,
    kernel_arrays,
    quota_guard,
    runner,
    sum_guard,
    tenant_guard,
)
from raftalloc.core.fastpath.agent_turns import WaitingHolders
from raftalloc.core.fastpath.eligibility import SLOW_PATH_COLUMNS, can_batch_releases
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.fastpath.kernel_call import KernelCall
from raftalloc.core.fastpath.strings import EventStrings
from raftalloc.core.model.events import DURATION_ENDED, LEASE_EXPIRED, Ended
from raftalloc.core.placement.at_risk import watched_rows
from raftalloc.core.quota.model_usage import has_gpus
from raftalloc.core.state.root import State

_ENDED: Final = EVENTS.type_ids[Ended]


def expire_due(state: State, results: ResultCollector, limit: int) -> int:
    """End up to `limit` due allocations in order, stopping at the first ineligible one.

    Return the number ended. 0 means that the next one needs the slow path.
    """
    if KERNEL.run is None or not state.allocations.deadline_index.has_due(
        state.now_ms, runner.RUN_MIN
    ):
        return 0
    if not can_batch_releases(state):
        return 0
    rows = state.deadlines.allocations_due(state.now_ms)[:limit]
    columns = state.allocations.table.columns
    is_slow = np.array([columns[name][rows] for name in SLOW_PATH_COLUMNS]).any(axis=0)
    if state.reservations.at_risk or state.waits.by_id:
        suppliers, in_use = _suppliers(state, rows)
        is_slow |= (watched_rows(state)[suppliers] & in_use).any(axis=1)
    if state.allocations.imposed:
        is_slow |= (columns["end_imposed"][rows] != 0) & (columns["ends_ms"][rows] <= state.now_ms)
    if state.delegations.by_id:
        is_slow |= quota_guard.is_prepaid(state, rows)
    if state.kinds.models:
        is_slow |= has_gpus(state, rows)
    if state.fleet.card_watches:  # Their cards are withheld.
        is_watched = np.isin(columns["node"][rows], list(state.fleet.card_watches))
        is_slow |= is_watched & (columns["devices"][rows] != 0)
    if state.kinds.sums:
        is_slow |= sum_guard.holds_limited(state, rows)
    if state.templates.watched:
        is_slow |= tenant_guard.is_watched(state, rows)
    waiting = WaitingHolders(state, rows) if state.queue.turns.waiting else None
    if waiting:
        is_slow |= waiting.moves_head(waiting.of_releases)
    rows = rows[: np.flatnonzero(is_slow).min(initial=len(rows))]
    if len(rows) < runner.RUN_MIN:
        return 0
    _mark_freed(state, rows)
    search_wakeups.wake_all(state, may_be_due=True)
    holders = [
        columns[name][rows].astype(np.int64) for name in ("id", "token", "agent", "principal")
    ]
    inputs = kernel_arrays.build_release_input(holders)
    outputs = kernel_arrays.allocate_output(0, 0, len(rows))
    deltas = (
        list(quota_guard.release_deltas(state, rows))
        if quota_guard.has_agent_limits_or_budgets(state)
        else []
    )
    for delta in deltas:
        quota_guard.apply_delta(state, delta)
    done = KernelCall(state, inputs, outputs, kernel_arrays.EMPTY_GUARD).apply(0, len(rows))
    assert done == len(rows), "the kernel rejected an eligible release"
    quota_guard.reconcile(state, deltas, done)
    if waiting:
        waiting.apply(0, done)
    strings = EventStrings((LEASE_EXPIRED, DURATION_ENDED))
    duration_ended = (outputs.released_ends_ms > 0) & (outputs.released_ends_ms <= state.now_ms)
    reasons = duration_ended.astype(np.int64)
    reason_ids = map_string_indices(
        reasons, strings.table, state.allocations.tombstones.intern_reason
    )
    commit.record_ends(state, inputs.allocation_ids, outputs, reason_ids)
    agents = strings.add(inputs.agents, state.strings.texts)
    nodes = strings.add(outputs.released_nodes, state.fleet.ids_for_rows)
    ended = commit.finish_releases(
        state,
        inputs.allocation_ids,
        outputs,
        strings,
        reasons,
        agents,
        nodes,
    )
    events = MixedRecords(EVENTS, bytes([_ENDED]) * done, {_ENDED: ended})
    results.emit_batch(EventColumns(events, broadcast(SETTLED, done)))
    return done


def _suppliers(state: State, rows: Column) -> tuple[Column, Mask]:
    """Return the `(rows, parts)` suppliers of allocations, and which of those parts exist."""
    columns = state.allocations.table.columns
    suppliers = columns["suppliers"][rows]
    return suppliers, np.arange(suppliers.shape[1]) < columns["kind_count"][rows, None]


def _mark_freed(state: State, rows: Column) -> None:
    """Flag the freed suppliers and quotas for the scheduler, as an `Ended` event would."""
    columns = state.allocations.table.columns
    suppliers, in_use = _suppliers(state, rows)
    quotas = distinct(columns["quota"][rows].astype(np.int64))[0]
    invalidation.before_batch_expiry(state, rows, suppliers[in_use].tolist(), quotas)
