"""Helpers to define, inspect and scale pools."""

from raftalloc.core.model import commands
from raftalloc.core.model.fleet.pools import (
    ORDERED,
    REMOVING,
    ConfirmRemoval,
    PoolNodeChanged,
    ScalePool,
    SetPool,
)
from raftalloc.core.model.quotas.quota_spec import ANY_VERSION
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.query import pools as pool_views
from tests.core.support.commands import allocate, node, split
from tests.core.support.harness import DAY, MINUTE, Harness

COOLDOWN = 10 * MINUTE
STARTUP = 5 * MINUTE


def pool(name, *tenants, **settings):
    """Create or replace a pool, which is dedicated to `tenants` if there are any."""
    return SetPool(name, ANY_VERSION, dedicated_to=tenants, **settings)


def elastic(name, *tenants, **settings):
    """Create or replace an elastic pool, by default of up to four nodes with 4 CPUs."""
    capacity, rest = split({"cpu": 4000, **settings})
    if devices := rest.get("devices"):
        capacity = tuple(sorted((*capacity, ("gpu", 1000 * len(devices)))))
    defaults = {"max_nodes": 4, "cooldown_ms": COOLDOWN, "startup_ms": STARTUP}
    return pool(name, *tenants, capacity=capacity, **{**defaults, **rest})


def member(node_id, pool_name, attributes=(), **settings):
    """Register a node, or with `provider=True` a provider, in a pool."""
    return node(node_id, attributes=tuple(sorted((*attributes, ("pool", pool_name)))), **settings)


def waiting(agent="a", **settings):
    return allocate(agent, wait_ms=DAY, **settings)


def on(pool_name, **terms):
    return PlacementSpec(pool_name, **terms)


def machine(definition, node_id):
    """Register a node that is exactly like a pool's template."""
    return commands.RegisterNode(node_id, False, definition.capacity, definition.devices)


class PoolHarness(Harness):
    def view(self, name):
        (view,) = pool_views.pools(self.state, name)
        return view

    def stages(self, name):
        return [each.stage for each in self.view(name).managed]

    def placed(self):
        """Return the node of each live allocation, oldest first."""
        return [grant.node_id for grant in self.live_grants()]

    def misplaced(self, *node_ids):
        return [each.status for each in pool_views.misplaced(self.state, node_ids)]

    def removal_reasons(self):
        changes = [each for each in self.log if isinstance(each, PoolNodeChanged)]
        return [each.reason for each in changes if each.stage == REMOVING]

    def order(self, name):
        """Scale a pool, and return the IDs of the nodes that this call ordered."""
        outcome = self.submit(ScalePool(name))
        return [f"{name}-{outcome.subject + offset}" for offset in range(outcome.count)]

    def scale(self, name):
        """Scale a pool whose machines start and stop at once. Return the number ordered."""
        ordered, view = self.order(name), self.view(name)
        arrivals = [machine(view.definition, e.node_id) for e in view.managed if e.stage == ORDERED]
        removals = [ConfirmRemoval(e.node_id) for e in view.managed if e.stage == REMOVING]
        if arrivals or removals:
            self.submit(*arrivals, *removals)
        return len(ordered)
