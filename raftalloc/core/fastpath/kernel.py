"""The compiled loop that places, charges and releases allocations in command order.

Decisions match the slow path exactly: check quotas from leaf to root, then pick the feasible node
with the lowest score, breaking ties by registration order. The loop updates the allocation table
and its indexes in place. It stops at the first command that it cannot complete, and can go on after
that one once `rejections` has decided it.

The code must stay within numba's subset of Python. It also runs interpreted, far more slowly, so
that it can be tested without numba. `kernel_call` prepares its inputs.
"""

from collections.abc import Callable, Sequence
from hashlib import blake2b
from types import FunctionType
from typing import Any, Final, Protocol

import numpy as np

from raftalloc.core.columnar import columns, deadline_index, hash_index, unique, varints
from raftalloc.core.columnar.deadline_index import add_deadline, remove_deadline
from raftalloc.core.columnar.hash_index import find_row, home_slot, insert_row, rehash, remove_row
from raftalloc.core.columnar.jit import JitLoop
from raftalloc.core.fastpath import eligibility, kernel_placement, kernel_reservations
from raftalloc.core.fastpath.kernel_arrays import (
    EMPTY_GUARD,
    AllocationArrays,
    Counters,
    FleetArrays,
    KernelInput,
    KernelOutput,
    QueueGuard,
    QuotaArrays,
    allocate_output,
    build_allocation_arrays,
    build_release_input,
)
from raftalloc.core.fastpath.kernel_placement import try_place
from raftalloc.core.fastpath.kernel_queue import (
    makes_room,
    may_affect_plans,
    may_unblock_pending,
    update_spare_capacity,
)
from raftalloc.core.fastpath.kernel_reservations import charge_spare, raise_horizons
from raftalloc.core.fastpath.quota_guard import build_quota_arrays, charge_quotas, fits_quotas
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.state.allocations.indexes import link_part, unlink_part
from raftalloc.core.state.fleet import node_index, node_search
from raftalloc.core.state.fleet.node_index import (
    EMPTY_NODE_TREE,
    NodeTree,
    mark_stale,
    rebalance_leaves,
    reindex_stale,
)
from raftalloc.core.state.fleet.node_search import NO_NODES, add_to_devices
from raftalloc.core.state.queue.fitting import mark_fitting
from raftalloc.core.state.quotas.lending import parent_load_delta
from raftalloc.core.state.reservations.spare_capacity import NO_SPARE
from raftalloc.core.state.root import State

LOOPS: Final[Sequence[JitLoop[..., Any]]] = (
    columns.extent,
    unique.factorize_into,
    hash_index.find_all,
    deadline_index.find_earliest,
    deadline_index.count_due,
    eligibility.find_runs,
    eligibility.count_in_sequence,
    node_search.best_node,
    mark_fitting,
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

    Return the first command not applied, and the table's new free count and high-water mark.
    """
    free = table.free_count
    high_water = table.high_water
    granted = 0
    grant = counters.start - counters.releases
    release = counters.releases
    rehash(table.old_slots, table.ids, table.slots)
    if ranking.leaf_count[0] == 0:
        rebalance_leaves(supply.nodes.serial, ranking)
    done = counters.start
    stop = counters.stop
    is_booked = len(supply.spare.counts) > 0
    while True:
        # Skip reindexing between releases, which mostly hit the same few nodes. Keep a single call
        # site: this is the largest function, and the compiler inlines it.
        if done == stop or not inputs.is_release[done]:
            stale_count = ranking.stale_count[0]
            reindex_stale(supply.nodes, ranking)
            if is_booked:
                raise_horizons(stale_count, supply, ranking)
        if done == stop:
            return done, free, high_water
        if inputs.is_release[done]:
            sign = -1
            row = find_releasable(release, inputs, table)
            accepted = row >= 0 and not may_unblock_pending(row, table, supply, limits, guard)
        else:
            sign = 1
            row = table.free[free - 1] if free > 0 else high_water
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
            insert_allocation(grant, granted, row, inputs, outputs, table, supply, counters)
            outputs.tokens[done] = table.token[row]
            grant = grant + 1
            granted = granted + 1
        outputs.subjects[done] = table.ids[row]
        charge(row, sign, counters.version, table, supply, limits, ranking)
        update_spare_capacity(row, sign, table, guard.planned)
        if is_booked:
            charge_spare(row, sign, table, supply)
        if sign < 0:
            delete_allocation(release, row, table, outputs)
            table.free[free] = row
            free = free + 1
            release = release + 1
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


def insert_allocation(
    grant: int,
    granted: int,
    row: int,
    inputs: KernelInput,
    outputs: KernelOutput,
    table: AllocationArrays,
    supply: FleetArrays,
    counters: Counters,
) -> None:
    """Write and index an allocation, after `granted` others. `commit` interns its strings later."""
    allocation_id = counters.next_id + granted
    now_ms = counters.now_ms
    ends_ms = outputs.ends_ms[grant]
    ttl_ms = inputs.lease_ttl_ms[grant]
    expires_ms = now_ms + ttl_ms if ttl_ms > 0 else 0
    if ends_ms > 0 and expires_ms > ends_ms:
        expires_ms = ends_ms
    outputs.rows[grant] = row
    outputs.expires_ms[grant] = expires_ms
    table.ids[row] = table.request_ids[row] = allocation_id
    table.quota[row], table.priority[row] = inputs.quotas[grant], inputs.priority[grant]
    table.node[row] = outputs.nodes[grant]
    table.token[row] = counters.token + granted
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
        if table.kinds[row, part] == supply.gpu_kind:
            table.devices[row] = outputs.devices[grant]
            table.device_amount[row] = min(table.amounts[row, part], DEVICE_UNITS)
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
    outputs.names[release, 4], outputs.names[release, 5] = table.again[row], table.wish[row]
    # Writing a zero to an unused column would commit its memory.
    if table.protected[row] > 0:
        table.protected[row] = 0
    for column in (table.devices, table.device_amount, table.again, table.wish):
        if column[row] != 0:
            column[row] = 0


def charge(
    row: int,
    sign: int,
    version: int,
    table: AllocationArrays,
    supply: FleetArrays,
    limits: QuotaArrays,
    ranking: NodeTree,
) -> None:
    """Add (`sign` 1) or remove (-1) an allocation's usage on its suppliers, GPUs and quotas."""
    for part in range(table.kind_count[row]):
        kind = table.kinds[row, part]
        supplier = table.suppliers[row, part]
        amount = sign * table.amounts[row, part]
        before = supply.free[supplier, kind]
        supply.free[supplier, kind] = before - amount
        supply.used[supplier, kind] += amount
        gained = max(before - amount, 0) - max(before, 0)
        supply.score[supplier] += gained * supply.weights[kind]
        charge_quotas(table.quota[row], kind, amount, limits)
    if table.devices[row] != 0:
        node = table.node[row]
        units = sign * table.device_amount[row]
        add_to_devices(supply.device_used[node], table.devices[row], units)
        add_to_devices(supply.nodes.device_free[node], table.devices[row], -units)
    quota = table.quota[row]
    while quota >= 0:
        limits.allocations[quota] += sign
        quota = limits.parents[quota]
    for part in range(table.kind_count[row]):
        if is_first_on_supplier(row, part, table):
            update_supplier_list(row, part, sign, table, supply)
            supply.changed[table.suppliers[row, part]] = version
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


def _warm_up(loop: KernelFunction) -> None:
    """Trigger compilation with an empty run that has the same array types as a real one."""
    empty = np.zeros(0, np.int64)
    state = State()
    allocations = state.allocations
    by_kind = NO_NODES.free
    by_device = NO_NODES.device_free
    fleet = NO_NODES, empty, empty, -1, by_kind, by_kind, by_device, *[empty] * 5
    loop(
        build_release_input([empty] * 4),
        allocate_output(0, 0, 0),
        build_allocation_arrays(allocations, allocations.id_index.slots[:0]),
        Counters(1, 1, 1, 1, 1, 0, 0, 0),
        FleetArrays._make([*fleet, NO_SPARE, 0]),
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
    """Return a copy of `run` named after `version`, so that edits invalidate numba's cache.

    The cache tracks a function's name and source file, but the kernel spans several files. A wrapper
    would do too, but compile the whole kernel a second time.
    """
    named = FunctionType(run.__code__, run.__globals__)
    named.__qualname__ = f"run_{version}"
    return named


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
                makes_room,
                may_affect_plans,
                update_spare_capacity,
            )
            placement_helpers = (
                fits_quotas,
                charge,
                charge_quotas,
                parent_load_delta,
            )
            functions = (
                *placement_helpers,
                *queue_helpers,
                *allocation_helpers,
                *node_index.COMPILED,
                *kernel_reservations.COMPILED,
                *kernel_placement.COMPILED,
                *node_search.COMPILED,
            )
            # The kernel allocates no arrays, so disable numba's costly per-call reference counting.
            options: dict[str, Any] = {"_nrt": False, "forceinline": True}
            for part in functions:
                register_jitable(**options)(part)
            compiled = numba.njit(cache=cache, **options)(
                _with_version(hash_code((run, *functions)))
            )
            _warm_up(compiled)  # Compile now, not during the first batch.
            for loop in LOOPS:
                loop.compile(numba, cache=cache)
            self.run = compiled
        return True


KERNEL = Kernel()
"""The process-wide kernel."""
