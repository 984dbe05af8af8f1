"""The kernel's per-command checks against pending requests.

`queue_guard` builds their inputs. The code must stay within numba's subset of Python.
"""

from __future__ import annotations

from raftalloc.core.fastpath.kernel_arrays import (
    AllocationArrays,
    FleetArrays,
    KernelInput,
    KernelOutput,
    PlannedNodes,
    QueueGuard,
    QuotaArrays,
)


def may_unblock_pending(
    row: int, table: AllocationArrays, supply: FleetArrays, limits: QuotaArrays, guard: QueueGuard
) -> bool:
    """Return whether a release might start or plan a pending request, or place a reservation."""
    if len(guard.no_release) == 0:
        return False
    if guard.stop_all_releases or (guard.stop_untimed_releases and table.ends_ms[row] == 0):
        return True
    quota = table.quota[row]
    while quota >= 0:
        if guard.blocking_quotas[quota]:
            return True
        quota = limits.parents[quota]
    for part in range(table.kind_count[row]):
        if guard.no_release[table.suppliers[row, part]]:
            return True
    if table.node[row] >= 0:
        for bucket in range(len(guard.needs)):
            if fits_after_release(row, bucket, table, supply, guard):
                return True
    return False


def fits_after_release(
    row: int, bucket: int, table: AllocationArrays, supply: FleetArrays, guard: QueueGuard
) -> bool:
    """Return whether a bucket's demand would fit on the node after this release."""
    node = table.node[row]
    for index in range(len(guard.kinds)):
        kind, need = guard.kinds[index], guard.needs[bucket, index]
        if need <= max(supply.free[node, kind], 0):
            continue
        free = supply.free[node, kind]
        for part in range(table.kind_count[row]):
            if table.kinds[row, part] == kind and table.suppliers[row, part] == node:
                free += table.amounts[row, part]
        if need > free:
            return False
    return True


def may_affect_plans(
    grant: int, inputs: KernelInput, outputs: KernelOutput, guard: QueueGuard
) -> bool:
    """Return whether a grant might take planned capacity or enable a new planned start."""
    if len(guard.no_grant) == 0:
        return False
    if guard.stop_timed_grants and outputs.ends_ms[grant] > 0:
        return True
    for p in range(inputs.starts[grant], inputs.starts[grant + 1]):  # noqa: SIM110 - numba lacks `any`
        if guard.no_grant[outputs.suppliers[p]]:
            return True
    return False


def consider_planned_nodes(
    best: int,
    grant: int,
    inputs: KernelInput,
    now_ms: int,
    supply: FleetArrays,
    planned: PlannedNodes,
) -> int:
    """Return the best node overall, given `best` among the nodes without planned starts.

    A node with plans qualifies if the grant ends before they start or fits alongside them. On a
    conflict, queue order decides: the node is skipped if the grant certainly ranks behind. Return
    -1 if that order is uncertain or no node fits.
    """
    duration_ms = inputs.duration_ms[grant]
    for candidate in range(len(planned.nodes)):
        row = planned.nodes[candidate]
        if best >= 0 and (
            supply.score[row] > supply.score[best]
            or (
                supply.score[row] == supply.score[best] and supply.serial[row] > supply.serial[best]
            )
        ):
            continue
        fits_now = fits_later = True
        for p in range(inputs.starts[grant], inputs.starts[grant + 1]):
            kind, amount = inputs.kinds[p], inputs.amounts[p]
            if not supply.on_node[kind]:
                continue
            fits_now = fits_now and supply.free[row, kind] >= amount
            for index in range(len(planned.node_indices)):
                overlaps = duration_ms == 0 or now_ms + duration_ms > planned.starts[index]
                if (
                    planned.node_indices[index] == candidate
                    and overlaps
                    and planned.spare[index, kind] < amount
                ):
                    fits_later = False
        if fits_now and fits_later:
            best = row
        elif fits_now and not planned.behind[grant]:
            return -1
    return best


def update_spare_capacity(
    row: int, sign: int, table: AllocationArrays, planned: PlannedNodes
) -> None:
    """Update the spare capacity at each planned start after a grant or release."""
    for index in range(len(planned.node_indices)):
        if 0 < table.ends_ms[row] <= planned.starts[index]:
            continue  # The allocation ends before this start.
        for part in range(table.kind_count[row]):
            if table.suppliers[row, part] == planned.nodes[planned.node_indices[index]]:
                kind = table.kinds[row, part]
                planned.spare[index, kind] -= sign * table.amounts[row, part]
