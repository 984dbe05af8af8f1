"""The compiled loop that places, charges and releases allocations in command order.

Decisions match the slow path exactly: check quotas from leaf to root, then pick the feasible node
with the lowest score, breaking ties by registration order. The loop updates the allocation table
and its indexes in place. It stops at the first request that does not fit and leaves the rejection
to the slow path.

The code must stay within numba's subset of Python. It also runs interpreted, far more slowly, so
that it can be tested without numba. `runner` prepares its inputs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any, Final, Protocol

import numpy as np

from raftalloc.core.columnar import columns, hash_index, unique, varints
from raftalloc.core.columnar.deadline_index import add_deadline, remove_deadline
from raftalloc.core.columnar.hash_index import find_row, home_slot, insert_row, rehash, remove_row
from raftalloc.core.columnar.jit import JitLoop
from raftalloc.core.fastpath import eligibility, kernel_reservations
from raftalloc.core.fastpath.kernel_arrays import (
    EMPTY_GUARD,
    AllocationArrays,
    Counters,
    FleetArrays,
    KernelInput,
    KernelOutput,
    PlannedNodes,
    QueueGuard,
    QuotaArrays,
    allocate_output,
    build_allocation_arrays,
    build_release_input,
)
from raftalloc.core.fastpath.kernel_queue import (
    consider_planned_nodes,
    fits_after_release,
    may_affect_plans,
    may_unblock_pending,
    update_spare_capacity,
)
from raftalloc.core.fastpath.kernel_reservations import (
    charge_spare,
    raise_horizons,
    scan_for_longest,
    search_for_longest,
)
from raftalloc.core.fastpath.quota_guard import build_quota_arrays, charge_quotas, fits_quotas
from raftalloc.core.state import node_index
from raftalloc.core.state.allocation_indexes import link_part, unlink_part
from raftalloc.core.state.bookings import FOREVER_MS
from raftalloc.core.state.lending import parent_load_delta
from raftalloc.core.state.node_index import (
    EMPTY_NODE_TREE,
    NodeTree,
    demand_fits,
    first_fit,
    intern_demand,
    mark_stale,
    matches_demand,
    rebalance_leaves,
    reindex_stale,
    set_best_node,
    update_demand_cache,
)
from raftalloc.core.state.root import State
from raftalloc.core.state.spare_capacity import NO_SPARE

LOOPS: Final[Sequence[JitLoop[..., Any]]] = (
    columns.extent,
    unique.factorize_into,
    hash_index.find_all,
    eligibility.find_runs,
    eligibility.count_in_sequence,
    varints.read_into,
    varints.write_into,
)
"""Helper loops that are compiled together with the kernel."""


class KernelFunction(Protocol):
    """Signature of the kernel, compiled or interpreted."""

    def __call__(
        self,
        inputs: KernelInput,
        outputs: KernelOutput,
        table: AllocationArrays,
        counters: Counters,
        supply: FleetArrays,
        limits: QuotaArrays,
        ranking: NodeTree,
        guard: QueueGuard,
    ) -> tuple[int, int, int]:
        """See `run`."""


def run(
    inputs: KernelInput,
    outputs: KernelOutput,
    table: AllocationArrays,
    counters: Counters,
    supply: FleetArrays,
    limits: QuotaArrays,
    ranking: NodeTree,
    guard: QueueGuard,
) -> tuple[int, int, int]:
    """Apply commands in order until one fails or could affect a pending request.

    Return the number applied and the table's new free count and high-water mark.
    """
    free, high_water, grant, release = table.free_count, table.high_water, 0, 0
    rehash(table.old_slots, table.ids, table.slots)
    if ranking.leaf_count[0] == 0:
        rebalance_leaves(supply.serial, ranking)
    done, stop, is_booked = 0, len(inputs.is_release), len(supply.spare.counts) > 0
    while True:
        # Skip reindexing between releases, which mostly hit the same few nodes. Keep a single call
        # site: this is the largest function, and the compiler inlines it.
        if done == stop or not inputs.is_release[done]:
            stale_count = ranking.stale_count[0]
            reindex_stale(supply.score, supply.serial, supply.free, ranking)
            if is_booked:
                raise_horizons(stale_count, ranking, supply.spare)
        if done == stop:
            return done, free, high_water
        if inputs.is_release[done]:
            sign, row = -1, find_releasable(release, inputs, table)
            accepted = row >= 0 and not may_unblock_pending(row, table, supply, limits, guard)
        else:
            sign, row = 1, table.free[free - 1] if free > 0 else high_water
            accepted = (
                fits_quotas(grant, inputs, limits)
                and try_place(
                    grant, inputs, outputs, counters.now_ms, supply, ranking, guard.planned
                )
                and not may_affect_plans(grant, inputs, outputs, guard)
            )
        if not accepted:
            stop = done
            continue
        if sign > 0:
            free, high_water = (free - 1, high_water) if free > 0 else (free, high_water + 1)
            insert_allocation(grant, row, inputs, outputs, table, counters)
            outputs.tokens[done] = table.token[row]
            grant += 1
        outputs.subjects[done] = table.ids[row]
        charge(row, sign, table, supply, limits, ranking)
        update_spare_capacity(row, sign, table, guard.planned)
        if is_booked:
            charge_spare(row, sign, table, supply.spare)
        if sign < 0:
            delete_allocation(release, row, table, outputs)
            table.free[free] = row
            free, release = free + 1, release + 1
        done += 1


def find_releasable(release: int, inputs: KernelInput, table: AllocationArrays) -> int:
    """Return the row to release, or -1 if unknown, ineligible or not held by the caller."""
    row = find_row(inputs.allocation_ids[release], table.ids, table.slots)
    if row < 0 or table.token[row] != inputs.tokens[release]:
        return -1
    if (
        table.agent[row] != inputs.agents[release]
        or table.principal[row] != inputs.principals[release]
    ):
        return -1
    for column in table.slow_path_columns:
        if column[row] != 0:
            return -1
    return row


def try_place(
    grant: int,
    inputs: KernelInput,
    outputs: KernelOutput,
    now_ms: int,
    supply: FleetArrays,
    ranking: NodeTree,
    planned: PlannedNodes,
) -> bool:
    """Choose the suppliers and the end. Return False if none fits or a plan may conflict."""
    parts_start, parts_end = inputs.starts[grant], inputs.starts[grant + 1]
    needs_node = False
    for p in range(parts_start, parts_end):
        if supply.on_node[inputs.kinds[p]]:
            needs_node = True
            continue
        outputs.suppliers[p] = best_provider(inputs.kinds[p], inputs.amounts[p], supply)
        if outputs.suppliers[p] < 0:
            return False
    outputs.nodes[grant], duration_ms = -1, inputs.duration_ms[grant]
    outputs.ends_ms[grant] = now_ms + duration_ms if duration_ms > 0 else 0
    if needs_node:
        if len(ranking.sizes) > 0:
            node = first_fit(parts_start, parts_end, inputs, supply, ranking)
        else:
            node = best_node(parts_start, parts_end, inputs, supply)
        if node >= 0 and len(supply.spare.counts) > 0:
            node = avoid_reservations(node, grant, inputs, outputs, supply, ranking)
        if len(planned.nodes) > 0:
            node = consider_planned_nodes(node, grant, inputs, now_ms, supply, planned)
        if node < 0:
            return False
        outputs.nodes[grant] = node
        for p in range(parts_start, parts_end):
            if supply.on_node[inputs.kinds[p]]:
                outputs.suppliers[p] = node
    return True


def avoid_reservations(
    first: int,
    grant: int,
    inputs: KernelInput,
    outputs: KernelOutput,
    supply: FleetArrays,
    ranking: NodeTree,
) -> int:
    """Return the best node that no reservation needs before the grant ends, or -1.

    `first` is the best node that fits now. A grant without a duration that can run indefinitely
    nowhere gets the latest end that fits, as in `scheduler.imposed_end`.
    """
    least_ms = end_ms = outputs.ends_ms[grant] if outputs.ends_ms[grant] > 0 else FOREVER_MS
    while True:
        if len(ranking.sizes) > 0:
            node, until_ms = search_for_longest(
                first, grant, least_ms, end_ms, inputs, supply, ranking
            )
        else:
            node, until_ms = scan_for_longest(grant, least_ms, end_ms, inputs, supply)
        if node >= 0 and until_ms < end_ms:
            outputs.ends_ms[grant] = until_ms
        if node >= 0 or least_ms < FOREVER_MS or supply.cutoff_ms == 0:
            return node
        least_ms = supply.cutoff_ms


def best_provider(kind: int, amount: int, supply: FleetArrays) -> int:
    """Return the provider with the least free capacity that suffices, or -1."""
    best = -1
    for row in supply.providers:
        available = supply.free[row, kind]
        if available >= amount and (best < 0 or available < supply.free[best, kind]):
            best = row
    return best


def best_node(parts_start: int, parts_end: int, inputs: KernelInput, supply: FleetArrays) -> int:
    """Return the lowest-scoring node that fits all node-scoped parts, or -1."""
    best, best_score, best_serial = -1, 0, 0
    for row in range(supply.nodes):
        score = supply.score[row]
        if best >= 0 and (
            score > best_score or (score == best_score and supply.serial[row] > best_serial)
        ):
            continue
        fits = supply.schedulable[row]
        for p in range(parts_start, parts_end):
            kind = inputs.kinds[p]
            if supply.on_node[kind] and supply.free[row, kind] < inputs.amounts[p]:
                fits = False
        if fits:
            best, best_score, best_serial = row, score, supply.serial[row]
    return best


def insert_allocation(
    grant: int,
    row: int,
    inputs: KernelInput,
    outputs: KernelOutput,
    table: AllocationArrays,
    counters: Counters,
) -> None:
    """Write and index a new allocation. `commit` interns its strings after the run."""
    allocation_id, now_ms = counters.next_id + grant, counters.now_ms
    ends_ms, ttl_ms = outputs.ends_ms[grant], inputs.lease_ttl_ms[grant]
    expires_ms = now_ms + ttl_ms if ttl_ms > 0 else 0
    if ends_ms > 0 and expires_ms > ends_ms:
        expires_ms = ends_ms
    outputs.rows[grant], outputs.expires_ms[grant] = row, expires_ms
    table.ids[row] = table.request_ids[row] = allocation_id
    table.quota[row], table.priority[row] = inputs.quotas[grant], inputs.priority[grant]
    table.node[row] = outputs.nodes[grant]
    table.token[row] = counters.token + grant
    table.granted_ms[row] = now_ms
    table.expires_ms[row] = expires_ms
    table.ends_ms[row] = ends_ms
    table.lease_ttl_ms[row] = ttl_ms
    table.indices[row] = counters.at_index
    parts_start = inputs.starts[grant]
    table.kind_count[row] = inputs.starts[grant + 1] - parts_start
    for part in range(table.kind_count[row]):
        table.kinds[row, part] = inputs.kinds[parts_start + part]
        table.amounts[row, part] = inputs.amounts[parts_start + part]
        table.suppliers[row, part] = outputs.suppliers[parts_start + part]
    insert_row(row, allocation_id, table.slots)
    if ends_ms > 0 or expires_ms > 0:
        due_ms = expires_ms if expires_ms > 0 else ends_ms  # A lease never outlasts the duration.
        add_deadline(row, due_ms, table.bounds_ms, table.first_ids, table.earliest_ms)


def delete_allocation(
    release: int, row: int, table: AllocationArrays, outputs: KernelOutput
) -> None:
    """Unindex and zero a row, first copying the fields that its event needs to `outputs`."""
    remove_row(row, table.ids, table.slots)
    remove_deadline(row, table.ids[row], table.first_ids)
    outputs.released_nodes[release], outputs.released_ends_ms[release] = (
        table.node[row],
        table.ends_ms[row],
    )
    outputs.names[release, 0], outputs.names[release, 1] = table.agent[row], table.agent_type[row]
    outputs.names[release, 2], outputs.names[release, 3] = table.workflow[row], table.principal[row]
    for part in range(table.kind_count[row]):
        table.kinds[row, part] = table.amounts[row, part] = table.suppliers[row, part] = 0
    table.ids[row] = table.request_ids[row] = table.token[row] = table.indices[row] = 0
    table.agent[row] = table.agent_type[row] = table.workflow[row] = table.principal[row] = 0
    table.quota[row] = table.priority[row] = table.node[row] = table.kind_count[row] = 0
    table.granted_ms[row] = table.expires_ms[row] = table.ends_ms[row] = table.lease_ttl_ms[row] = 0
    if table.protected[row] > 0:
        table.protected[row] = 0


def charge(
    row: int,
    sign: int,
    table: AllocationArrays,
    supply: FleetArrays,
    limits: QuotaArrays,
    ranking: NodeTree,
) -> None:
    """Add (`sign` 1) or remove (-1) an allocation's usage on its suppliers and quotas."""
    for part in range(table.kind_count[row]):
        kind, supplier = table.kinds[row, part], table.suppliers[row, part]
        amount = sign * table.amounts[row, part]
        before = supply.free[supplier, kind]
        supply.free[supplier, kind] = before - amount
        supply.used[supplier, kind] += amount
        gained = max(before - amount, 0) - max(before, 0)
        supply.score[supplier] += gained * supply.weights[kind]
        charge_quotas(table.quota[row], kind, amount, limits)
    quota = table.quota[row]
    while quota >= 0:
        limits.allocations[quota] += sign
        quota = limits.parents[quota]
    for part in range(table.kind_count[row]):
        if is_first_on_supplier(row, part, table):
            update_supplier_list(row, part, sign, table, supply)
            mark_stale(table.suppliers[row, part], ranking)


def is_first_on_supplier(row: int, part: int, table: AllocationArrays) -> bool:
    """Return whether no earlier part of the allocation has the same supplier."""
    for earlier in range(part):  # noqa: SIM110 - numba lacks `all`
        if table.suppliers[row, earlier] == table.suppliers[row, part]:
            return False
    return True


def update_supplier_list(
    row: int, part: int, sign: int, table: AllocationArrays, supply: FleetArrays
) -> None:
    """Link an allocation into its supplier's list, or unlink it if `sign` is negative."""
    supplier = table.suppliers[row, part]
    if sign > 0:
        link_part(row, part, supplier, table.list_head, table.list_next, table.list_prev)
    else:
        unlink_part(row, part, supplier, table.list_head, table.list_next, table.list_prev)
    supply.allocations[supplier] += sign
    supply.changed[supplier] = supply.changes


def _warm_up(loop: KernelFunction) -> None:
    """Trigger compilation with an empty run that has the same array types as a real one."""
    empty, state = np.zeros(0, np.int64), State()
    by_column, mask = np.zeros((2, 2), np.int64, order="F"), np.zeros(0, np.bool_)
    schedulable = np.zeros(2, np.bool_)
    schedulable.flags.writeable = False
    allocations = state.allocations
    fleet = 0, schedulable, empty, empty, mask, by_column, by_column, empty, empty, empty, empty
    loop(
        build_release_input([empty] * 4),
        allocate_output(0, 0, 0),
        build_allocation_arrays(allocations, allocations.id_index.slots[:0]),
        Counters(1, 1, 1, 1),
        FleetArrays._make([*fleet, 1, NO_SPARE, 0]),
        build_quota_arrays(state),
        EMPTY_NODE_TREE,
        EMPTY_GUARD,
    )


def hash_code(functions: Sequence[Callable[..., Any]]) -> str:
    """Hash the functions' bytecode and the integer globals that they read."""
    digest = blake2b(digest_size=16)
    for part in functions:
        code = part.__code__
        numbers = [part.__globals__.get(name) for name in code.co_names]
        read = [number for number in numbers if isinstance(number, int)]
        digest.update(
            repr((part.__name__, code.co_code, code.co_consts, code.co_names, read)).encode()
        )
    return digest.hexdigest()


def _with_version(version: str) -> KernelFunction:
    """Wrap `run` in a closure over `version`, so that edits invalidate numba's cache.

    The cache tracks one source file and closure contents, but the kernel spans several files.
    """

    def marked(
        inputs: KernelInput,
        outputs: KernelOutput,
        table: AllocationArrays,
        counters: Counters,
        supply: FleetArrays,
        limits: QuotaArrays,
        ranking: NodeTree,
        guard: QueueGuard,
    ) -> tuple[int, int, int]:
        assert len(version) > 0, "the closure must capture the version"
        return run(inputs, outputs, table, counters, supply, limits, ranking, guard)

    return marked


class Kernel:
    """Holds the loaded kernel. While `run` is None, all commands take the slow path."""

    def __init__(self) -> None:
        self.run: KernelFunction | None = None

    def load(self, *, cache: bool = True) -> bool:
        """Compile the kernel or load it from the disk cache. Return False without numba.

        Loading changes no decisions. It costs about half a second and 60 MB, so only processes that
        apply commands should do it. With `cache`, it raises if the cache is unusable.
        """
        if self.run is None:
            try:
                import numba
                from numba.extending import register_jitable
            except ImportError:
                return False
            demand_helpers = (
                intern_demand,
                matches_demand,
                demand_fits,
                update_demand_cache,
                set_best_node,
            )
            table_helpers = (
                find_releasable,
                insert_allocation,
                delete_allocation,
                is_first_on_supplier,
                update_supplier_list,
            )
            allocation_helpers = (
                *table_helpers,
                home_slot,
                find_row,
                insert_row,
                rehash,
                remove_row,
                link_part,
                unlink_part,
                add_deadline,
                remove_deadline,
            )
            queue_helpers = (
                may_unblock_pending,
                fits_after_release,
                may_affect_plans,
                consider_planned_nodes,
                update_spare_capacity,
            )
            placement_helpers = (
                fits_quotas,
                try_place,
                avoid_reservations,
                best_provider,
                best_node,
                charge,
                charge_quotas,
                parent_load_delta,
            )
            functions = (
                run,
                *placement_helpers,
                *queue_helpers,
                *allocation_helpers,
                *node_index.COMPILED,
                *kernel_reservations.COMPILED,
                *demand_helpers,
            )
            # The kernel allocates no arrays, so disable numba's costly per-call reference counting.
            options: dict[str, Any] = {"_nrt": False, "forceinline": True}
            for part in functions:
                register_jitable(**options)(part)
            compiled = numba.njit(cache=cache, **options)(_with_version(hash_code(functions)))
            _warm_up(compiled)  # Compile now, not during the first batch.
            for loop in LOOPS:
                loop.compile(numba, cache=cache)
            self.run = compiled
        return True


KERNEL = Kernel()
"""The process-wide kernel."""
