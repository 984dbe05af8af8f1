"""Count the allocations with a label on each node, for the topology rules.

Counts are cached per label and tenant, with each row's change counter. A lookup recounts only the
nodes whose counter has moved, unless a scan of all allocations is cheaper. An implied label, such
as the agent, is a column of the allocation table. All others are in the label index.

An empty `tenant` stands for all tenants.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.scheduling.placement_spec import IMPLIED_LABELS, Label
from raftalloc.core.state.allocations.indexes import NodeCounts
from raftalloc.core.state.quotas.tenancy import tenant_rows
from raftalloc.core.state.root import State

_LABELS_MAX = 64
"""The number of cached `(label, tenant)` pairs at which the cache is emptied."""
_WALK_COST = 32
"""Cost of visiting an allocation through its node, relative to a scan of the whole table."""


def count_by_node(state: State, label: Label, tenant: str = "") -> Column:
    """Count a tenant's live allocations with a label, as a read-only `(rows,)` array."""
    cache = state.label_index.node_counts
    versions = state.fleet.matrix.row_versions
    cached = cache.get((label, tenant))
    # An entry is unusable if the fleet's arrays have grown since.
    if cached is not None and len(cached.versions) == len(versions):
        stale = np.flatnonzero(cached.versions != versions)
        # `total` is all allocations on a node, labeled or not. It is kept only for this estimate.
        visits = int(cached.total[stale].sum()) + len(stale)
        if visits * _WALK_COST <= state.live_count():
            _recount_nodes(state, label, tenant, cached, stale)
            return cached.matching
    if cached is None and len(cache) >= _LABELS_MAX:
        cache.clear()
    work.spend(state.live_count() // _WALK_COST)
    matching = _count_rows(state, rows_with_label(state, label, tenant))
    total = _count_rows(state, state.allocations.live_rows())
    cache[label, tenant] = NodeCounts(matching, total, versions.copy())
    return matching


def _recount_nodes(
    state: State, label: Label, tenant: str, cached: NodeCounts, nodes: Column
) -> None:
    """Bring the cached counts of some nodes up to date."""
    for node in nodes.tolist():
        # An allocation counts on its node only, and not on its providers.
        rows = state.allocations.supplier_index.rows(node) if state.fleet.is_node[node] else []
        work.spend(10 + len(rows))
        cached.matching[node] = _count_matches(state, label, tenant, rows)
        cached.total[node] = len(rows)
    cached.versions[nodes] = state.fleet.matrix.row_versions[nodes]


def rows_with_label(state: State, label: Label, tenant: str = "") -> Column:
    """Return a tenant's allocation rows with a label. O(live allocations) for implied labels."""
    key, value = label
    if key not in IMPLIED_LABELS:
        return tenant_rows(state, tenant, np.array(state.label_index.rows(label), np.int64))
    table = state.allocations.table
    string_id = state.strings.find(value)
    has_value = table.columns[key][: table.high_water] == string_id
    is_live = table.columns["kind_count"][: table.high_water] > 0
    return tenant_rows(state, tenant, np.flatnonzero(has_value & is_live))


def _count_matches(state: State, label: Label, tenant: str, rows: list[int]) -> int:
    """Count the tenant's allocations with a label among the allocation `rows`."""
    if tenant:
        rows = tenant_rows(state, tenant, np.array(rows, np.int64)).tolist()
    key, value = label
    if key not in IMPLIED_LABELS:
        return state.label_index.count_among(label, rows)
    has_value = state.allocations.table.columns[key][rows] == state.strings.find(value)
    return int(np.count_nonzero(has_value))


def _count_rows(state: State, rows: Column) -> Column:
    """Count the allocation `rows` on each node. One that uses only providers has node -1."""
    nodes = state.allocations.table.columns["node"][rows]
    return np.bincount(nodes[nodes >= 0], minlength=len(state.fleet.matrix.row_versions))
