"""List the cost of idle capacity, whether or not its removal is advised."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from raftalloc.analytics.analysis.history import History
from raftalloc.analytics.analysis.removals import KeptNodes, Price
from raftalloc.analytics.rollups.measures import KIND, NODE, OTHERS, POOL, PRICE_CLASS
from raftalloc.api.v1.analytics_pb2 import IdlePool, UnusedNode
from raftalloc.core.model import quantities
from raftalloc.errors import InvalidRequest

NODES_MAX: Final = 1_000

Parts = Sequence[tuple[History, Price]]


def price_pools(history: History, parts: Parts) -> list[IdlePool]:
    costs: dict[str, float] = defaultdict(float)
    for part, price in parts if history.view.has_fleet else ():
        totals = part.totals(("idle",), (POOL, KIND, PRICE_CLASS))
        for (pool, kind, label), (unit_ms,) in totals.items():
            costs[pool] += price(kind, label, unit_ms)
    pools = history.reader.fold.capacity.inventory.pools
    return [
        IdlePool(
            pool=pool, amount=cost, dedicated_to=pools[pool].dedicated_to if pool in pools else ()
        )
        for pool, cost in sorted(costs.items(), key=lambda each: (-each[1], each[0]))
        if cost > 0
    ]


def price_unused_nodes(history: History, parts: Parts, kept: KeptNodes) -> list[UnusedNode]:
    nodes: dict[str, UnusedNode] = {}
    excluded = {OTHERS}
    for part, price in parts if history.view.has_fleet else ():
        try:
            used = part.totals(("allocated", "reserved"), (NODE,))
            totals = part.totals(("capacity",), (NODE, POOL, KIND, PRICE_CLASS))
        except InvalidRequest:  # Too many rows, which must not fail the bill.
            history.warn("unused nodes are not listed: there are too many nodes; select a pool")
            return []
        excluded.update(name for (name,) in used)
        for (name, pool, kind, label), (unit_ms,) in totals.items():
            if history.reader.fold.capacity.inventory.scope(kind) == quantities.NODE:
                reason = kept.reasons.get(name, kept.default)
                node = nodes.setdefault(name, UnusedNode(node_id=name, kept_because=reason))
                node.pool = pool
                node.amount += price(kind, label, unit_ms)
    unused = [each for each in nodes.values() if each.amount and each.node_id not in excluded]
    unused.sort(key=lambda each: (-each.amount, each.node_id))
    if len(unused) > NODES_MAX:
        history.warn(f"only the {NODES_MAX} costliest of {len(unused)} unused nodes are listed")
    return unused[:NODES_MAX]
