"""Say why an elastic pool is not growing."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.events import AWAITING_NODE, CORDONED
from raftalloc.core.model.fleet.pools import (
    FAILED,
    MISMATCHED,
    ORDERED,
    REMOVING,
    TIMED_OUT,
    PoolSet,
)
from raftalloc.core.model.quantities import format_quantity
from raftalloc.core.model.records import Blocker
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.pools import NodeTemplates, growth_left, node_templates, pool_nodes
from raftalloc.core.state.root import State

POOL_NOT_GROWING: Final = "POOL_NOT_GROWING"
BACKOFF: Final = "backoff"
MAXIMUM: Final = "maximum"
TEMPLATE: Final = "template"
"""The blocker code and its rules."""

_NODES_NAMED: Final = 3
_FAILURES: Final = {
    FAILED: "a machine could not be created; see the output of `raftalloc autoscale`",
    TIMED_OUT: "a machine did not register in time; check its agent, or raise --startup-timeout",
    MISMATCHED: "a machine was tainted or fell short of the template; check what it registers",
}


def growth_limits(state: State, pool: PoolSet) -> dict[str, str]:
    """Return what holds a pool back, by rule. Each text completes "the pool ..."."""
    found = {
        BACKOFF: _describe_backoff(state, pool),
        MAXIMUM: _describe_maximum(state, pool),
        TEMPLATE: _describe_mismatch(pool, state.pools.as_registered(pool)),
    }
    return {rule: text for rule, text in found.items() if text}


def pool_blockers(state: State, demand: Demand, members: int) -> Iterator[Blocker]:
    """For each pool whose template suits a demand, say whether it can add a node."""
    templates = node_templates(state)
    pools = state.pools
    real = templates.members_per_node(demand)
    stated = (
        NodeTemplates(state, pools.elastic()).members_per_node(demand) if pools.machines else real
    )
    for index in work.counted(np.flatnonzero(real + stated).tolist(), 20):
        pool = pools.by_name[templates.pools[index].name]
        limits = growth_limits(state, pool)
        is_ordering = pools.count(pool.name, ORDERED) > 0
        if real[index]:
            limits.pop(TEMPLATE, None)
        if is_ordering:
            limits.pop(MAXIMUM, None)
        if pools.orders_allowed(pool, state.now_ms) * real.item(index) >= members:
            limits.pop(BACKOFF, None)
        if real[index] and (is_ordering or not limits):
            yield Blocker(AWAITING_NODE, pool.name, "", 1, growth_left(state, pool))
        for rule, text in limits.items():
            message = f"elastic pool {pool.name} {text}"
            yield Blocker(POOL_NOT_GROWING, pool.name, "", 1, 0, rule=rule, message=message)


def _describe_backoff(state: State, pool: PoolSet) -> str:
    if state.pools.retry_ms(pool) <= state.now_ms:
        return ""
    backoff = state.pools.backoffs[pool.name]
    attempts = f"{backoff.failures} failed attempt{'s' * (backoff.failures > 1)}"
    size = f" to grow beyond {backoff.stock}" if backoff.stock else ""
    return f"is backing off after {attempts}{size}: {_FAILURES[backoff.reason]}"


def _describe_maximum(state: State, pool: PoolSet) -> str:
    fleet = state.fleet
    rows = pool_nodes(state, pool.name)
    managed = work.counted(state.pools.managed_in(pool.name), 1)
    absent = [each for each in managed if fleet.row(each.node_id) < 0]
    if len(rows) + len(absent) < pool.max_nodes:
        return ""
    unusable = [fleet.ids[row] for row in rows if not fleet.is_ready[row]]
    unusable += [each.node_id for each in absent if each.stage == REMOVING]
    remedies = [_free_slot(state, node_id) for node_id in unusable[:_NODES_NAMED]]
    more = f" ({len(unusable)} nodes take no work)" if len(unusable) > _NODES_NAMED else ""
    return (
        f"is at its maximum of {pool.max_nodes}{more}: {', or '.join([*remedies, 'raise --max'])}"
    )


def _free_slot(state: State, node_id: str) -> str:
    row = state.fleet.row(node_id)
    if state.pools.is_retired(node_id):
        return f"let `raftalloc autoscale` delete {node_id}"
    if state.fleet.is_lost(row):
        return f"remove lost node {node_id}"
    return f"uncordon {'' if state.fleet.states[row] == CORDONED else 'draining '}node {node_id}"


def _describe_mismatch(stated: PoolSet, real: PoolSet) -> str:
    capacity = dict(real.capacity)
    attributes = dict(real.attributes)
    differences = [
        f"{kind}={format_quantity(kind, capacity.get(kind, 0))} instead of {format_quantity(kind, amount)}"
        for kind, amount in stated.capacity
        if capacity.get(kind, 0) != amount
    ]
    differences += [
        f"{key}={attributes[key]} instead of {value}"
        for key, value in stated.attributes
        if attributes[key] != value
    ]
    if real.devices and Counter(real.devices).keys() != Counter(stated.devices).keys():
        differences.append(f"GPUs of model {', '.join(dict.fromkeys(real.devices))}")
    return f"plans with what its machines register: {', '.join(differences)}" if differences else ""
