"""Drive the fast path over runs of consecutive eligible commands.

`apply_run` is the entry point. For each run:

1. `eligibility`, `pressure_guard` and `queue_guard` decide how many commands can be batched.
2. `prepare_run` converts them to arrays, after `job_arrays` has expanded any job arrays.
3. `kernel` places and charges them, within the limits checked by `quota_guard`.
4. `commit` updates the rest of the state and builds the events and outcomes.

Renewals need no kernel and go to `renewals`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache, partial
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column, all_in_range
from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.encoding.results import EventColumns, ResultCollector
from raftalloc.core.fastpath import (
    commit,
    job_arrays,
    kernel_arrays,
    quota_guard,
    renewals,
    tenant_guard,
)
from raftalloc.core.fastpath.eligibility import (
    Batch,
    count_new_attempts,
    is_settled,
    is_state_eligible,
)
from raftalloc.core.fastpath.gangs import gang_fits
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.fastpath.pressure_guard import count_same_class
from raftalloc.core.fastpath.queue_guard import (
    build_queue_guard,
    count_before_overtaking,
    queue_allows_fast_path,
    unplanned_nodes,
)
from raftalloc.core.fastpath.quota_guard import build_quota_arrays
from raftalloc.core.model.commands import COUNT_MAX, Allocate, Command, CommandEnvelope, Origin
from raftalloc.core.model.quantities import NODE, kind_scope
from raftalloc.core.model.rules import RULES_2
from raftalloc.core.placement.timeline import full_spare_table
from raftalloc.core.state.node_index import EMPTY_NODE_TREE, NodeTree
from raftalloc.core.state.quotas import Quotas
from raftalloc.core.state.root import State
from raftalloc.core.state.spare_capacity import NO_SPARE

RUN_MIN: Final = 8
"""Shorter runs do not repay the setup cost."""
RANKED_MIN: Final = 64
"""Minimum number of both requests and nodes for which the sorted node index pays off."""


def is_batch(envelopes: Sequence[CommandEnvelope]) -> bool:
    """Return whether an entry is columnar or contains a large job array or gang."""
    return isinstance(envelopes, CommandColumns) or any(
        has_many_members(envelope.command) for envelope in envelopes
    )


def has_many_members(command: Command) -> bool:
    """Return whether a request has enough members to be batched on its own."""
    if not isinstance(command, Allocate) or command.reservation_id:
        return False
    return command.count > RUN_MIN


def build_batch(envelopes: Sequence[CommandEnvelope]) -> Batch | None:
    """Classify an entry's commands; return None if it is too small or no kernel is loaded."""
    return (
        Batch(CommandColumns.from_envelopes(envelopes))
        if KERNEL.run is not None and is_batch(envelopes)
        else None
    )


def apply_run(state: State, batch: Batch, row: int, results: ResultCollector) -> int:
    """Apply commands from `row` on and return the count; 0 means take the slow path.

    Call this after `settle`. A run includes only commands between which `settle` would do nothing.
    """
    if row < batch.slow_until:
        return 0
    if batch.is_renewal[row]:
        return _apply_renewals(state, batch, row, results)
    stop = min(batch.run_end.item(row), row + batch.window)
    if batch.sizes is not None and (batch.sizes[row:stop] > 1).any():
        return _apply_job_arrays(state, batch, row, batch.sizes[row:stop], results)
    if stop - row < RUN_MIN or not is_state_eligible(state):
        return 0
    if not queue_allows_fast_path(state):
        batch.back_off(row, 1)
        return 0
    run = prepare_run(state, batch, row, stop)
    eligible = count_eligible(state, run)
    if eligible < RUN_MIN:
        batch.back_off(row, RUN_MIN)
        return 0
    run, stop = run.prefix(eligible), row + eligible
    done = execute_run(state, run)
    if done == stop - row:
        batch.window, batch.backoff = 2 * batch.window, 0
    else:
        batch.back_off(row + done, 1, done)
    if done:
        results.add_run(*commit.finish_run(state, run, done))
    return done


def is_fast_path_allowed(state: State) -> bool:
    """Return whether requests and releases can take the fast path in this state."""
    return is_state_eligible(state) and queue_allows_fast_path(state)


def _apply_renewals(state: State, batch: Batch, row: int, results: ResultCollector) -> int:
    if not is_settled(state):
        return 0
    stop = min(batch.run_end.item(row), row + batch.window)
    if stop - row < RUN_MIN:
        return 0
    done = renewals.apply_run(state, batch, row, stop, results)
    if done == stop - row:
        batch.window, batch.backoff = 2 * batch.window, 0
    else:
        batch.back_off(row + done, 1, done)
    return done


def _apply_job_arrays(
    state: State, batch: Batch, row: int, sizes: Column, results: ResultCollector
) -> int:
    """Apply a run with job arrays and return the number of completed commands.

    The next command may be left partly started.
    """
    # Each member takes an input row, so cap the total at the size of the largest job array.
    sizes = sizes[: np.searchsorted(sizes.cumsum(), COUNT_MAX, "right")]
    if sizes.sum() < RUN_MIN or not is_fast_path_allowed(state):
        return 0
    new = count_new_attempts(state, batch, row, row + len(sizes))
    expansion = job_arrays.expand(batch, row, sizes[:new])
    run, started = _execute_members(state, expansion)
    done = 0
    if started:
        events, outcomes = job_arrays.finish_run(state, expansion, run, started)
        results.add_run(events, outcomes)
        done = len(outcomes.status)
    if done == len(sizes):
        batch.window, batch.backoff = 2 * batch.window, 0
    else:
        batch.back_off(row + done, RUN_MIN if started < RUN_MIN else 1)
        batch.partial_array = row + done, started - int(expansion.sizes[:done].sum())
    return done


def start_remaining_members(
    state: State,
    envelope: CommandEnvelope,
    row: int,
    already_started: int,
    results: ResultCollector,
) -> int:
    """Start further members of a job array until one does not fit; return the count.

    The slow path has just started the first `already_started`, which may have created the quota or
    used up the capacity. `row` is the command's index in its entry.
    """
    expansion = _expand_remaining(state, envelope, already_started)
    if expansion is None:
        return 0
    run, started = _execute_members(state, expansion)
    if started:
        events, _ = job_arrays.finish_run(state, expansion, run, started)
        results.emit_batch(EventColumns(events.rows, events.causes + row))
    return started


def start_gang(state: State, envelope: CommandEnvelope, row: int, results: ResultCollector) -> bool:
    """Start all members of a gang or none, and return whether they started."""
    expansion = _expand_remaining(state, envelope, 0)
    if expansion is None:
        return False
    run = prepare_run(state, expansion.expanded, 0, len(expansion.expanded.is_grant))
    count = len(run.is_release)
    if count_eligible(state, run) < count or not gang_fits(state, run):
        return False
    started = execute_run(state, run)
    assert started == count, "the kernel started only part of a gang"
    events, _ = job_arrays.finish_run(state, expansion, run, started, is_gang=True)
    results.emit_batch(EventColumns(events.rows, events.causes + row))
    return True


def _expand_remaining(
    state: State, envelope: CommandEnvelope, already_started: int
) -> job_arrays.Expansion | None:
    """Expand a request's unstarted members, or return None if they are ineligible."""
    assert isinstance(envelope.command, Allocate), "only Allocate has members"
    if not is_fast_path_allowed(state):
        return None
    as_array = replace(envelope.command, gang=False)
    batch = Batch(
        CommandColumns.from_envelopes(
            [CommandEnvelope(as_array, Origin(envelope.origin.principal))]
        )
    )
    if not batch.run_end[0]:
        return None
    return job_arrays.expand(
        batch, 0, np.array([as_array.count - already_started]), already_started
    )


def _execute_members(state: State, expansion: job_arrays.Expansion) -> tuple[commit.Run, int]:
    """Run the kernel on expanded members; return the run and the number applied."""
    run = prepare_run(state, expansion.expanded, 0, len(expansion.expanded.is_grant))
    run = run.prefix(count_eligible(state, run))
    return run, execute_run(state, run) if len(run.is_release) else 0


def prepare_run(state: State, batch: Batch, row: int, stop: int) -> commit.Run:
    """Convert commands [row, stop) to the writable arrays that the kernel requires."""
    grants = slice(batch.grants_before.item(row), batch.grants_before.item(stop))
    release_slice = slice(batch.releases_before.item(row), batch.releases_before.item(stop))
    releases = batch.is_release[row:stop].copy()
    find, release, allocate = state.strings.fast_find, batch.release, batch.allocate
    principals = batch.origins.map_strings("principal", find, slice(row, stop))
    parts = batch.demand_slice(grants)
    inputs = kernel_arrays.KernelInput(
        releases,
        release.column("allocation_id")[release_slice].copy(),
        release.column("token")[release_slice].copy(),
        release.map_strings("agent_id", find, release_slice),
        principals[releases],
        allocate.map_strings("agent_type", partial(_find_quota_row, state), grants),
        allocate.column("priority")[grants].copy(),
        allocate.column("duration_ms")[grants].copy(),
        allocate.column("lease_ttl_ms")[grants].copy(),
        batch.parts_before[grants.start : grants.stop + 1] - parts.start,
        batch.map_kinds(grants, state.kinds.column),
        allocate.streams["demand"][2][parts].copy(),
    )
    outputs = kernel_arrays.allocate_output(
        len(inputs.quotas), len(inputs.kinds), len(inputs.allocation_ids)
    )
    return commit.Run(batch, row, grants, release_slice, inputs, outputs)


def _find_quota_row(state: State, agent_type: str) -> int:
    """Return the quota row, or -1 if it is missing, forbidden or has capacity of its own."""
    quotas = state.quotas
    row = -1 if tenant_guard.has_own_capacity(state, agent_type) else quotas.row(agent_type)
    return -1 if row >= 0 and quotas.implicit[row] and quotas.rejects_unknown() else row


def count_eligible(state: State, run: commit.Run) -> int:
    """Count the leading commands that pass every check possible before the kernel runs."""
    eligible = count_new_attempts(state, run.batch, run.row, run.row + len(run.is_release))
    quotas, kinds, starts = run.inputs.quotas, run.inputs.kinds, run.inputs.starts
    if not (all_in_range(quotas, 0) and all_in_range(kinds, 0)):
        known = quotas >= 0
        known[np.repeat(np.arange(len(known)), np.diff(starts))[kinds < 0]] = False
        eligible = min(eligible, np.flatnonzero(~run.is_release).item(known.argmin()))
    if eligible and state.templates.watched:
        eligible = tenant_guard.count_unwatched(state, run.prefix(eligible))
    if eligible and state.fleet.throttled:
        eligible = count_same_class(state, run.prefix(eligible))
    return (
        count_before_overtaking(state, run.prefix(eligible))
        if eligible and state.queue.requests
        else eligible
    )


def execute_run(state: State, run: commit.Run) -> int:
    """Run the kernel within per-agent limits and budgets; return the number applied."""
    guard = build_queue_guard(state, run)
    if not quota_guard.has_agent_limits_or_budgets(state):
        return run_kernel(state, run.inputs, run.outputs, guard)
    admitted = quota_guard.admit(state, run)
    run = run.prefix(len(admitted))
    done = run_kernel(state, run.inputs, run.outputs, guard) if admitted else 0
    quota_guard.reconcile(state, admitted, done)
    return done


def run_kernel(
    state: State,
    inputs: kernel_arrays.KernelInput,
    outputs: kernel_arrays.KernelOutput,
    guard: kernel_arrays.QueueGuard,
) -> int:
    """Call the kernel and update counters and caches; return the number of commands applied."""
    assert KERNEL.run is not None, "the kernel is not loaded"
    allocations, matrix, quotas = state.allocations, state.fleet.matrix, state.quotas
    supply, limits = _build_fleet_arrays(state, inputs), build_quota_arrays(state)  # May pause.
    # Save rows for open snapshots first: growing may leave the hash index empty until the kernel
    # rehashes it.
    allocations.preserve_batch(inputs.allocation_ids)
    old_slots = allocations.reserve(len(inputs.quotas), len(state.fleet.ids))
    spare_version = 0 if supply.spare is NO_SPARE else state.spare_cache.version
    index = _get_node_index(state, supply, inputs, spare_version)
    used_before = quotas.used.copy() if quotas.history.enabled else None
    counters = kernel_arrays.Counters(state.next_id, state.token + 1, state.index, state.now_ms)
    done, free_count, high = KERNEL.run(
        inputs,
        outputs,
        kernel_arrays.build_allocation_arrays(allocations, old_slots),
        counters,
        supply,
        limits,
        index,
        guard,
    )
    matrix.version = supply.changes
    if index is not EMPTY_NODE_TREE:
        state.fleet.node_index.finish_batch(matrix, spare_version)
    allocations.sync_counts(free_count, high)
    if done:
        state.shares.clear()
        state.timeline_cache.clear()
    if done and used_before is not None:
        _record_usage_history(quotas, used_before)
    return done


def _get_node_index(
    state: State,
    supply: kernel_arrays.FleetArrays,
    inputs: kernel_arrays.KernelInput,
    spare_version: int,
) -> NodeTree:
    """Return the node index, building it once linear scans have cost about as much as a sort."""
    fleet, ranking = state.fleet, state.fleet.node_index
    if fleet.node_count < RANKED_MIN:
        return EMPTY_NODE_TREE
    index = ranking.resume(supply.schedulable, fleet.matrix, inputs.kinds, spare_version)
    if index is not None:
        return index
    ranking.full_scans += len(inputs.quotas)
    if ranking.full_scans < RANKED_MIN:
        return EMPTY_NODE_TREE
    return ranking.rebuild(
        supply.schedulable, supply.serial, fleet.matrix, inputs.kinds, spare_version
    )


@lru_cache(maxsize=8)
def _node_scoped_mask(kinds: tuple[str, ...]) -> kernel_arrays.Mask:
    return np.array([kind_scope(kind) == NODE for kind in kinds], np.bool_)


def _record_usage_history(quotas: Quotas, used_before: Column) -> None:
    """Add the run's net change per quota and kind to historical usage, at one timestamp."""
    for row, kind in np.argwhere(quotas.used != used_before).tolist():
        delta = quotas.used.item(row, kind) - used_before.item(row, kind)
        quotas.history.charge((row,), kind, delta)
    quotas.rescale_history()


def _build_fleet_arrays(
    state: State, inputs: kernel_arrays.KernelInput
) -> kernel_arrays.FleetArrays:
    fleet, matrix = state.fleet, state.fleet.matrix
    spare, cutoff_ms = NO_SPARE, 0
    if state.reservations.any_upcoming():
        spare = full_spare_table(state).arrays
        # Plans and budgets treat an imposed end differently from a requested one.
        if state.rules_version >= RULES_2 and not (state.planned_starts.by_id or state.has_budgets):
            cutoff_ms = state.reservations.earliest_cutoff_ms(state.now_ms)
    return kernel_arrays.FleetArrays(
        len(fleet.ids),
        unplanned_nodes(state, inputs),
        fleet.serial,
        np.array(tenant_guard.open_providers(state), np.int64),
        _node_scoped_mask(tuple(state.kinds.names)),
        matrix.free,
        matrix.used,
        matrix.score,
        matrix.weights,
        np.asarray(fleet.allocations),
        matrix.row_versions,
        matrix.version + 1,
        spare,
        cutoff_ms,
    )
