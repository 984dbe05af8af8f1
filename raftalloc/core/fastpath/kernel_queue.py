"""The kernel's per-command checks against pending requests.

`queue_guard` builds their inputs. The code must stay within numba's subset of Python.
"""

from raftalloc.core.fastpath.kernel_arrays import (
    AllocationArrays,
    FleetArrays,
    KernelInput,
    KernelOutput,
    Needs,
    PlannedNodes,
    QueueGuard,
    QuotaArrays,
)
from raftalloc.core.state.fleet.node_search import add_to_devices


def may_unblock_pending(
    row: int, table: AllocationArrays, supply: FleetArrays, limits: QuotaArrays, guard: QueueGuard
) -> bool:
    """Return whether a release might start or plan a pending request, or place a reservation."""
    if len(guard.no_release) == 0:
        return False
    quota = table.quota[row]
    while quota >= 0:
        if guard.blocking_quotas[quota]:
            return True
        quota = limits.parents[quota]
    for part in range(table.kind_count[row]):
        if guard.no_release[table.suppliers[row, part]]:
            return True
    if table.node[row] >= 0:
        for need in range(len(guard.needs.amounts)):
            if makes_room(row, need, table, supply, guard.needs):
                return True
    return False


def makes_room(
    row: int, need: int, table: AllocationArrays, supply: FleetArrays, needs: Needs
) -> bool:
    """Return whether a release may let its node take more members of a pending request."""
    node = table.node[row]
    if not needs.allowed[needs.filters[need], node]:
        return False
    before = after = 1 << 62
    for index in range(len(needs.kinds)):
        kind = needs.kinds[index]
        amount = needs.amounts[need, index]
        if amount == 0:
            continue
        free = freed = supply.free[node, kind]
        for part in range(table.kind_count[row]):
            if table.kinds[row, part] == kind:
                freed += table.amounts[row, part]
        if freed < amount:
            return False
        before = min(before, max(free, 0) // amount)
        after = min(after, freed // amount)
    members = needs.members[need]
    return bool(members == 0 or needs.is_committed[node] or before < min(after, members))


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


def update_spare_capacity(
    row: int, sign: int, table: AllocationArrays, planned: PlannedNodes
) -> None:
    """Update the spare capacity at each planned start after a grant or release."""
    for candidate in range(len(planned.nodes)):
        if planned.nodes[candidate] != table.node[row]:
            continue
        for index in range(planned.first_start[candidate], planned.first_start[candidate + 1]):
            if 0 < table.ends_ms[row] <= planned.starts[index]:
                continue  # The allocation ends before this start.
            for part in range(table.kind_count[row]):
                if table.suppliers[row, part] == table.node[row]:
                    planned.spare[index, table.kinds[row, part]] -= sign * table.amounts[row, part]
            units = -sign * table.device_amount[row]
            add_to_devices(planned.spare_devices[index], table.devices[row], units)
