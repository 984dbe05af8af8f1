"""Estimate whether a pending request waits for an allocation's end. A wrong answer costs only CPU time or latency."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.core.state.queue.buckets import CAPACITY, PROVIDER

if TYPE_CHECKING:
    from raftalloc.core.state.root import State


def is_awaited(state: State, allocation_id: int) -> bool:
    """Return whether a pending request may lack the allocation's node, provider, quota or reservation."""
    if not (state.queue.requests or state.waits.by_id):
        return False
    row = state.allocations.row(allocation_id)
    if row < 0:
        return False
    buckets = state.queue.buckets
    # The buckets' blockers and amounts do not show what these wait for.
    if state.waits.by_id or buckets.draws or buckets.topology_request_count:
        return True
    if buckets.unknown().any() or buckets.has_alternatives.any():
        return True
    if buckets.unblocked_by_quotas(state.quotas.chain(state.allocations.get(row, "quota"))).any():
        return True
    kinds_by_supplier: dict[int, list[int]] = {}
    for kind, _, supplier in state.allocations.parts(row):
        if supplier >= 0:
            kinds_by_supplier.setdefault(supplier, []).append(kind)
    return any(_is_supplier_awaited(state, *each) for each in kinds_by_supplier.items())


def _is_supplier_awaited(state: State, supplier: int, kinds: list[int]) -> bool:
    buckets = state.queue.buckets
    matrix = state.fleet.matrix
    slots = buckets.status == CAPACITY
    if not state.fleet.is_node[supplier]:
        slots |= buckets.status == PROVIDER
        return bool(buckets.filter_supplied(matrix.capacity[supplier], slots).any())
    # A large request needs several releases, so assume that all of each released kind becomes free.
    free = matrix.free[supplier].copy()
    free[kinds] = matrix.capacity[supplier, kinds]
    return bool(buckets.filter_fitting(free, slots).any())
