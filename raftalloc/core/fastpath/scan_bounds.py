"""Bound the queue buckets that backfill may protect from any grant of a run."""

from collections.abc import Iterator
from functools import partial

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fastpath.commit import Run
from raftalloc.core.fastpath.order_bounds import OrderBounds
from raftalloc.core.model.quantities import NODE
from raftalloc.core.scheduler.backfill import heads
from raftalloc.core.scheduler.backfill.competitors import Competitors, Footprint, usable_nodes
from raftalloc.core.scheduler.backfill.planned_quota import bounded_quotas
from raftalloc.core.scheduler.backfill.shapes import queue_shapes
from raftalloc.core.scheduler.bucket_groups import group_heads
from raftalloc.core.scheduler.feasibility import compile_pending
from raftalloc.core.state.fleet.node_search import CLOSED
from raftalloc.core.state.root import State


def wanted_nodes(state: State) -> Mask:
    """Return the nodes that are large enough for some bucket with a plain demand, and that it may use."""
    capacity = state.fleet.matrix.capacity
    wanted = np.zeros(len(capacity), np.bool_)
    for shape in work.counted(queue_shapes(state).shapes, 20 + len(capacity) // 50):
        if shape.demand is not None and shape.columns:
            is_large_enough = (capacity[:, shape.columns] >= shape.needs.min(axis=1)).all(axis=1)
            wanted |= usable_nodes(state, shape.demand) & is_large_enough
    return wanted


def scanned_slots(
    state: State, run: Run, order: OrderBounds, avoided: Mask | None, depth: int
) -> Iterator[int]:
    """Yield every bucket that a scan to this depth may reach, if no grant takes an `avoided` node."""
    buckets = state.queue.buckets
    always_counts = partial(heads.always_counts, state)
    if not state.rules.backfill_lanes:
        yield from order.slots_within(depth, buckets.plannable_slots(), always_counts)
        return
    for slots in Competitors(state, _footprint(state, run, avoided)).groups:
        if len(slots) <= depth or not _is_one_lane(state, slots):
            yield from slots.tolist()
            continue
        mask = np.zeros(len(buckets.status), np.bool_)
        mask[slots] = True
        yield from order.slots_within(depth, mask, always_counts)


def _footprint(state: State, run: Run, avoided: Mask | None) -> Footprint:
    """Return a footprint that covers those of all the grants, at any point of the run."""
    inputs = run.inputs
    kinds = np.unique(inputs.kinds).tolist()
    names = [state.quotas.names[row] for row in np.unique(inputs.quotas).tolist()]
    quotas = [row for name in work.counted(names, 5) for row in bounded_quotas(state, name)[-1:]]
    possible = _possible_nodes(state, run, kinds)
    if avoided is not None:
        possible &= ~avoided
    nodes = possible.nonzero()[0].tolist()
    totals = {kind: sum(inputs.amounts[inputs.kinds == kind].tolist()) for kind in kinds}
    return Footprint(kinds, nodes, len(inputs.quotas), quotas, None if run.is_gang else totals)


def _possible_nodes(state: State, run: Run, kinds: list[int]) -> Mask:
    fleet = state.fleet
    inputs = run.inputs
    work.spend(50 + len(fleet.is_node) // 20)
    may_fit = np.ones(len(fleet.is_node), np.bool_)
    for kind in kinds:
        amounts = inputs.amounts[inputs.kinds == kind]
        is_common = len(amounts) == len(inputs.quotas)
        if is_common and state.kinds.scope(state.kinds.names[kind]) == NODE:
            may_fit &= fleet.matrix.free[:, kind] >= amounts.min()
    released = state.allocations.find_rows(inputs.allocation_ids)
    freed_nodes = state.allocations.table.columns["node"][released[released >= 0]]
    may_fit[freed_nodes[freed_nodes >= 0]] = True
    is_open = (fleet.filters.tiers[np.unique(inputs.filters)] != CLOSED).any(axis=0)
    possible: Mask = may_fit & (is_open | fleet.is_throttled)
    return possible


def _is_one_lane(state: State, slots: Column) -> bool:
    """Return whether buckets of one shape share a lane for every grant, however the usage changes."""
    buckets = state.queue.buckets
    head = state.queue.requests[buckets.head.item(slots[0])].queued
    demand = compile_pending(state, head)
    if demand.provider_parts or head.reservation_id or state.reservations.shared:
        return False
    names = buckets.agent_type_names(np.unique(buckets.agent_type[slots]).tolist())
    if _have_tokens(state, slots) or any(
        bounded_quotas(state, name) for name in work.counted(names, 5)
    ):
        return False
    # A node whose size lies between two requests would compete with only the smaller.
    usable = usable_nodes(state, demand)
    columns = [column for column, _ in demand.node_parts]
    for column, needs in zip(columns, buckets.node_needs_of(slots, columns), strict=True):
        sizes = state.fleet.matrix.capacity[:, column]
        if (usable & (sizes >= needs.min()) & (sizes < needs.max())).any():
            return False
    return True


def _have_tokens(state: State, slots: Column) -> bool:
    """Return whether some bucket spends a delegated budget, which can block it under any quota."""
    samples, _ = group_heads(state, slots, state.queue.buckets.spender[slots])
    return any(each.terms.budget for each in samples)
