"""The kernel's arguments. Their array types never vary, so it is compiled only once.

Most arrays alias the state. All per-batch arrays must be writable. A "part" is one (kind, amount)
pair of a demand; its "supplier" is the node or provider that serves it.
"""

from collections.abc import Sequence
from operator import itemgetter
from typing import Any, Final, NamedTuple

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.fastpath.eligibility import SLOW_PATH_COLUMNS
from raftalloc.core.state.allocations.table import AllocationTable
from raftalloc.core.state.fleet.node_search import NodeArrays
from raftalloc.core.state.reservations.spare_capacity import SpareArrays

KernelMask = Any
"""Boolean, shape (n,). Typed `Any` because numba distinguishes read-only from writable masks."""


NAME_COLUMNS: Final = ("agent", "agent_type", "workflow", "principal", "again", "wish")
"""The allocation table's string columns, in interning order. The last two are optional."""


class KernelInput(NamedTuple):
    """The commands of a run, in order. `is_release` separates releases from grants.

    Per release: `allocation_ids`, `tokens`, and the interned `agents` and `principals`.
    Per grant: `quotas`, `priority`, `duration_ms`, `lease_ttl_ms` and `filters`, its row in
    `NodeFilters`.
    Grant i owns the parts `starts[i]:starts[i + 1]` of `kinds` and `amounts`.
    """

    is_release: KernelMask
    allocation_ids: Column
    tokens: Column
    agents: Column
    principals: Column
    quotas: Column
    priority: Column
    duration_ms: Column
    lease_ttl_ms: Column
    filters: Column
    starts: Column
    kinds: Column
    amounts: Column


def build_release_input(holders: Sequence[Column]) -> KernelInput:
    """Build a release-only input from columns of ids, tokens, agents and principals."""
    releases = np.ones(len(holders[0]), np.bool_)
    starts = np.zeros(1, np.int64)
    return KernelInput._make([releases, *holders, *[_EMPTY] * 5, starts, _EMPTY, _EMPTY])


class KernelOutput(NamedTuple):
    """The results of a run. A node is -1 for an allocation without one.

    Per command: `subjects` (allocation ids) and `tokens` (0 for a release).
    Per grant: `rows` in the allocation table, `nodes`, `devices`, `expires_ms` and `ends_ms`.
    Per part: `suppliers`.
    Per release: `released_nodes`, `released_ends_ms` and `names`, the row's `NAME_COLUMNS`.
    """

    subjects: Column
    tokens: Column
    rows: Column
    nodes: Column
    devices: Column
    expires_ms: Column
    ends_ms: Column
    suppliers: Column
    released_nodes: Column
    released_ends_ms: Column
    names: Column


def allocate_output(grants: int, parts: int, releases: int) -> KernelOutput:
    """Allocate zeroed output arrays."""
    names = releases, len(NAME_COLUMNS)
    shapes = (*[grants + releases] * 2, *[grants] * 5, parts, releases, releases, names)
    return KernelOutput._make([np.zeros(shape, np.int64) for shape in shapes])


class AllocationArrays(NamedTuple):
    """The columns and indexes of the `AllocationTable`.

    Attributes:
        free: Stack of `free_count` free rows, used before the rows from `high_water` on.
        old_slots: Hash index slots that must be rehashed into `slots` before the run.
        slow_path_columns: A row that is non-zero in any of these cannot be released here.
    """

    free: Column
    free_count: int
    high_water: int
    old_slots: Column
    slots: Column
    list_head: Column
    list_next: Column
    list_prev: Column
    bounds_ms: Column
    first_ids: Column
    earliest_ms: Column
    ids: Column
    request_ids: Column
    agent: Column
    agent_type: Column
    workflow: Column
    principal: Column
    quota: Column
    priority: Column
    node: Column
    kind_count: Column
    kinds: Column
    amounts: Column
    suppliers: Column
    token: Column
    granted_ms: Column
    expires_ms: Column
    ends_ms: Column
    lease_ttl_ms: Column
    indices: Column
    protected: Column
    devices: Column
    device_amount: Column
    again: Column
    wish: Column
    slow_path_columns: tuple[Column, ...]


class Counters(NamedTuple):
    """The scalar arguments of one call.

    Attributes:
        next_id: With `token`, the values for the first grant. Each rises by one.
        version: The value for `FleetArrays.changed`.
        start: With `stop`, the range of commands to apply.
        releases: The number of releases before `start`.
    """

    next_id: int
    token: int
    at_index: int
    now_ms: int
    version: int
    start: int
    stop: int
    releases: int


class FleetArrays(NamedTuple):
    """The fleet's columns, indexed by fleet row.

    Attributes:
        nodes: The inputs of a node search. Its `free` and `score` are the ones below.
        tier_counts: See `NodeFilters`.
        providers: Rows of the providers, in registration order.
        gpu_kind: The column of GPUs, or -1.
        device_room: Scratch space, shape (devices,).
        changed: Per-row version, set when a row is modified.
        spare: Spare capacity at reservation starts; has no rows if no reservation is upcoming.
        cutoff_ms: The earliest end that a reservation may impose on a grant without a duration, or
            0 to leave that to the slow path.
    """

    nodes: NodeArrays
    tier_counts: Column
    providers: Column
    gpu_kind: int
    free: Column
    used: Column
    device_used: Column
    device_room: Column
    score: Column
    weights: Column
    allocations: Column
    changed: Column
    spare: SpareArrays
    cutoff_ms: int


class QuotaArrays(NamedTuple):
    """The quota tree's columns. Charges propagate through `parents` until it gives -1.

    Attributes:
        booked: Peak demand of future reservations, where a bound applies; empty if there are none.
        allocations_max: Allocation count limits; empty if there are none.
        lending_active: Whether the remaining fields, the lending state, apply.
    """

    parents: Column
    limit: Column
    used: Column
    held: Column
    booked: Column
    allocations: Column
    allocations_max: Column
    lending_active: bool
    nominal: Column
    borrowing: Column
    quota: Column
    private: Column
    load: Column


class PlannedNodes(NamedTuple):
    """Nodes with planned starts, excluded from `NodeArrays.schedulable`.

    Attributes:
        behind: Per grant, whether it certainly ranks behind all requests with planned starts.
        only_claims: Per node, whether its plans bind every grant, whatever its rank.
        first_start: Node i has the start times `first_start[i]:first_start[i + 1]`.
        starts: The start times of these nodes' plans and reservations, in ms.
        is_claim: Per start time, whether it also binds a grant that ends earlier.
        spare: Capacity left after all plans at each start time, shape (starts, kinds).
        spare_devices: The same for GPUs, shape (starts, devices).
    """

    nodes: Column
    behind: KernelMask
    only_claims: KernelMask
    first_start: Column
    starts: Column
    is_claim: KernelMask
    spare: Column
    spare_devices: Column


class Needs(NamedTuple):
    """The per-node demands of pending requests that may be waiting for capacity.

    Attributes:
        amounts: One member's demand, shape (needs, len(kinds)).
        members: Per need, the members beyond which room on one node is of no use, or 0 if any
            release may help on a node that has the amounts.
        filters: Per need, its row of `allowed`.
        allowed: The nodes that a request may use, shape (filters, fleet rows).
        is_committed: Mask of the nodes whose free capacity may be needed at a later start.
    """

    kinds: Column
    amounts: Column
    members: Column
    filters: Column
    allowed: KernelMask
    is_committed: KernelMask


class QueueGuard(NamedTuple):
    """Conditions that stop a run because a pending request or a reservation may be affected.

    Attributes:
        no_grant: Mask over fleet rows of suppliers that a grant must not use.
        no_release: Mask over fleet rows of suppliers that a release must not free.
        blocking_quotas: Mask of quotas that a release must not free.
        needs: A release must not make room for any of these.
        stop_timed_grants: Stop at any grant with an end time.
    """

    no_grant: KernelMask
    no_release: KernelMask
    blocking_quotas: KernelMask
    needs: Needs
    stop_timed_grants: bool
    planned: PlannedNodes


_EMPTY_MASK: Final = np.zeros(0, np.bool_)
_EMPTY: Final = np.zeros(0, np.int64)
_EMPTY_MATRIX: Final = np.zeros((0, 0), np.int64)
NO_PLANNED_NODES: Final = PlannedNodes(
    _EMPTY, _EMPTY_MASK, _EMPTY_MASK, _EMPTY, _EMPTY, _EMPTY_MASK, _EMPTY_MATRIX, _EMPTY_MATRIX
)
NO_NEEDS: Final = Needs(
    _EMPTY, _EMPTY_MATRIX, _EMPTY, _EMPTY, np.zeros((0, 0), np.bool_), _EMPTY_MASK
)
EMPTY_GUARD: Final = QueueGuard(
    no_grant=_EMPTY_MASK,
    no_release=_EMPTY_MASK,
    blocking_quotas=_EMPTY_MASK,
    needs=NO_NEEDS,
    stop_timed_grants=False,
    planned=NO_PLANNED_NODES,
)
"""The guard for an empty queue."""

_TABLE_COLUMNS = itemgetter(
    "id",
    "request_id",
    "agent",
    "agent_type",
    "workflow",
    "principal",
    "quota",
    "priority",
    "node",
    "kind_count",
    "kinds",
    "amounts",
    "suppliers",
    "token",
    "granted_ms",
    "expires_ms",
    "ends_ms",
    "lease_ttl_ms",
    "index",
    "protected",
    "devices",
    "device_amount",
    "again",
    "wish",
)
"""Selects table columns in the field order of `AllocationArrays`."""
_SLOW_PATH_COLUMNS = itemgetter(*SLOW_PATH_COLUMNS)


def build_allocation_arrays(allocations: AllocationTable, old_slots: Column) -> AllocationArrays:
    """Collect the table's current arrays. They become stale when the table grows."""
    table = allocations.table
    lookup = allocations.id_index
    by_supplier = allocations.supplier_index
    deadlines = allocations.deadline_index
    arrays = (
        table.free_stack,
        table.free_count,
        table.high_water,
        old_slots,
        lookup.slots,
        by_supplier.heads,
        by_supplier.next_links,
        by_supplier.prev_links,
        deadlines.bounds_ms,
        deadlines.first_ids,
        deadlines.earliest_ms,
        *_TABLE_COLUMNS(table.columns),
        _SLOW_PATH_COLUMNS(table.columns),
    )
    return AllocationArrays._make(arrays)
