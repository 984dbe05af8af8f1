"""Find the resource kinds that nothing refers to, whose columns a new kind can take.

Invariant: no stored record names an unused kind, and no supplier or quota has an amount in its column.
A new table that stores kinds must be added to `_references`.
"""

from collections.abc import Iterable, Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.nested import decode_nested
from raftalloc.core.model.quantities import BASE_KINDS, Vector
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.model.scheduling.saved_request import RequeueSpec
from raftalloc.core.state.quotas.lending import NO_LIMIT
from raftalloc.core.state.root import State


def unused_kinds(state: State) -> list[str]:
    """Return the unused kinds in column order. Built-in kinds are always in use."""
    kinds = state.kinds
    quotas = state.quotas
    unused = {
        kinds.names[column]: None
        for column in range(len(BASE_KINDS), len(kinds))
        if not state.fleet.totals[column] and quotas.limit[:, column].min() == NO_LIMIT
        # Usage of a derived kind needs no column once no quota names it.
        if column in kinds.derived or not quotas.used[:, column].any()
    }
    for names in work.counted(_references(state), 2) if unused else ():
        for name in names:
            unused.pop(name, None)
        if not unused:
            break
    return list(unused)


def is_unsupplied(state: State, kind: str) -> bool:
    """Return whether only quotas and prices refer to a defined kind, so that its scope can change."""
    if state.quotas.used[:, state.kinds.column(kind)].any():
        return False
    return not any(kind in names for names in work.counted(_supply_and_demand(state), 2))


def _references(state: State) -> Iterator[Iterable[str]]:
    """Yield the kinds that each stored record names."""
    for spec in state.quotas.specs.values():
        yield spec.kinds
        yield spec.adjusted_kinds
    for limits in state.quotas.agent_usage.limits.values():  # These include the implied sums.
        yield map(state.kinds.names.__getitem__, limits)
    yield (price.kind for price in state.prices.prices)
    yield from _supply_and_demand(state)


def _supply_and_demand(state: State) -> Iterator[Iterable[str]]:
    yield from (dict(pool.capacity) for pool in state.pools.by_name.values())
    yield from (dict(each.capacity) for each in state.pools.machines.values())
    yield from (dict(each.shares) for each in state.fleet.load_reports.by_row.values())
    yield from (dict(each.event.amounts) for each in state.delegations.by_id.values())
    yield from (dict(each.event.demand) for each in state.reservations.by_id.values())
    yield from (dict(each.event.demand) for each in state.templates.by_id.values())
    yield from (dict(shape.demand) for shape in state.demand_mix.shapes)
    for bucket in state.queue.buckets.by_key.values():
        queued = state.queue.requests[bucket.head].queued
        yield _requested(queued.demand, queued.terms)
    # A preempted allocation may return with a demand that it was not granted.
    table = state.allocations.table
    for string_id in filter(None, np.unique(table.columns["again"][: table.high_water]).tolist()):
        requeue = decode_nested(RequeueSpec, state.strings.text(string_id))
        yield _requested(requeue.demand, requeue.terms)
    yield from (dict(node.capacity) for node in state.fleet.registered if node)


def _requested(demand: Vector, terms: PlacementSpec) -> list[str]:
    others = [each.demand for each in terms.alternatives] + [each.demand for each in terms.roles]
    return [kind for each in (demand, *others) for kind, _ in each]
