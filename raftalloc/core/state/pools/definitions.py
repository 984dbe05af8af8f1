"""Pool definitions, moved nodes and the nodes that the autoscaler manages.

The autoscaler orders an elastic pool's machines from its node template. Such a managed node is
`ORDERED` until it registers, then `ACTIVE` or `IDLE`, and `REMOVING` until its machine's deletion
is confirmed (`REMOVED`). See `decide.pools.scaling`.

When an operator moves a node to another pool, an eviction clears it of the work that may not run
there.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from raftalloc.core.model.fleet.pools import (
    ACTIVE,
    IDLE,
    ORDERED,
    REMOVED,
    REMOVING,
    PoolEviction,
    PoolNodeChanged,
    PoolSet,
)
from raftalloc.core.state.pools.history import Backoff, Machines


class Pools:
    """Defined pools by name, in creation order. `Fleet` indexes their members.

    Attributes:
        assigned: The pool of each moved node, which overrides the attribute that it registers.
        evictions: The latest attempt to clear each moved node, by node ID.
        managed: The stage of each ordered node, until its removal is confirmed.
        machines: What each pool expects of its next machine; see `history`.
        backoffs: Each pool's recent failed orders. This and `machines` are empty without the rule
            `adaptive_scaling`.
        ordering: The pools that have open orders. Derived.
        idle: The managed nodes in stage `IDLE`. Derived.
        by_tenant: The dedicated pools that name each quota. Derived.
    """

    def __init__(self) -> None:
        self.by_name: dict[str, PoolSet] = {}
        self.assigned: dict[str, str] = {}
        self.evictions: dict[str, PoolEviction] = {}
        self.managed: dict[str, PoolNodeChanged] = {}
        self.machines: dict[str, Machines] = {}
        self.backoffs: dict[str, Backoff] = {}
        self.ordering: dict[str, None] = {}
        self._stage_counts = Counter[tuple[str, str]]()  # Managed nodes by (pool, stage).
        self.idle: dict[str, None] = {}
        self.by_tenant: dict[str, dict[str, None]] = {}
        self._managed_by_pool: dict[str, dict[str, None]] = {}
        self._eviction_ids: dict[int, None] = {}

    def set(self, pool: PoolSet) -> None:
        """Add a pool or replace its definition."""
        self._unindex(pool.name)
        self.by_name[pool.name] = pool
        for tenant in pool.dedicated_to:
            self.by_tenant.setdefault(tenant, {})[pool.name] = None

    def remove(self, name: str) -> None:
        self._unindex(name)
        del self.by_name[name]
        self.machines.pop(name, None)
        self.backoffs.pop(name, None)
        self._managed_by_pool.pop(name, None)

    def _unindex(self, name: str) -> None:
        """Remove a pool from `by_tenant`, if it is defined."""
        previous = self.by_name.get(name)
        for tenant in dict.fromkeys(previous.dedicated_to if previous else ()):
            del self.by_tenant[tenant][name]
            if not self.by_tenant[tenant]:
                del self.by_tenant[tenant]

    def elastic(self) -> list[PoolSet]:
        """Return the pools that have a node template, which is those that set `capacity`."""
        return [pool for pool in self.by_name.values() if pool.capacity]

    def managed_in(self, name: str) -> list[PoolNodeChanged]:
        """Return a pool's managed nodes, oldest order first."""
        return [self.managed[node_id] for node_id in self._managed_by_pool.get(name, ())]

    def count(self, name: str, *stages: str) -> int:
        """Count a pool's managed nodes in some stages."""
        return sum(self._stage_counts[name, stage] for stage in stages)

    def machine_count(self, name: str) -> int:
        """Count a pool's ordered and registered machines, except those being removed."""
        return self.count(name, ORDERED, ACTIVE, IDLE)

    def as_registered(self, pool: PoolSet) -> PoolSet:
        """Return a pool with its template corrected by the machines that have registered, if any."""
        estimate = self.machines.get(pool.name)
        if estimate is None or not estimate.boot_ms:  # No machine has registered yet.
            return pool
        return replace(
            pool,
            capacity=estimate.capacity,
            devices=estimate.devices,
            attributes=estimate.attributes,
        )

    def retry_ms(self, pool: PoolSet) -> int:
        """Return the end of a pool's latest backoff, or 0."""
        backoff = self.backoffs.get(pool.name)
        return backoff.retry_ms(pool, self.machine_count(pool.name)) if backoff else 0

    def orders_allowed(self, pool: PoolSet, now_ms: int) -> int:
        """Return the limit that a backoff puts on new orders, or else the pool's maximum.

        During a backoff, a pool may only grow back to the size that it had just after the failure.
        """
        if self.retry_ms(pool) <= now_ms:
            return pool.max_nodes
        return max(self.backoffs[pool.name].stock - self.machine_count(pool.name), 0)

    def is_retired(self, node_id: str) -> bool:
        """Return whether a node's machine is about to be deleted."""
        return node_id in self.managed and self.managed[node_id].stage == REMOVING

    def set_stage(self, node: PoolNodeChanged) -> None:
        """Record a managed node's new stage. `REMOVED` forgets the node."""
        self.idle.pop(node.node_id, None)
        if before := self.managed.get(node.node_id):
            self._count_stage(before, -1)
        if node.stage == REMOVED:
            del self.managed[node.node_id]
            del self._managed_by_pool[node.pool][node.node_id]
            return
        self.managed[node.node_id] = node
        self._count_stage(node, +1)
        self._managed_by_pool.setdefault(node.pool, {})[node.node_id] = None
        if node.stage == IDLE:
            self.idle[node.node_id] = None

    def _count_stage(self, node: PoolNodeChanged, change: int) -> None:
        """Add `change` to the count of a node's pool and stage, and update `ordering`."""
        key = node.pool, node.stage
        self._stage_counts[key] += change
        if not self._stage_counts[key]:
            del self._stage_counts[key]
        if self._stage_counts[node.pool, ORDERED]:
            self.ordering[node.pool] = None
        else:
            self.ordering.pop(node.pool, None)

    def mark_used(self, node_ids: Iterable[str]) -> None:
        """Make any idle nodes among these active, so that even a brief use cancels their removal."""
        for node_id in node_ids:
            if node_id in self.idle:
                self.set_stage(replace(self.managed[node_id], stage=ACTIVE, deadline_ms=0))

    def set_eviction(self, eviction: PoolEviction) -> None:
        """Add or update a node's eviction.

        An update must keep the `eviction_id`. Call `end_eviction` before storing one with another ID, or
        `is_eviction` would still accept the old one.
        """
        self.evictions[eviction.node_id] = eviction
        self._eviction_ids[eviction.eviction_id] = None

    def end_eviction(self, node_id: str) -> None:
        if eviction := self.evictions.pop(node_id, None):
            del self._eviction_ids[eviction.eviction_id]

    def is_eviction(self, preemptor: int) -> bool:
        """Return whether a victim's preemptor ID is that of an eviction rather than a request."""
        return preemptor in self._eviction_ids
