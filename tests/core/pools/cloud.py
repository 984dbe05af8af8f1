"""A simulated cloud and its autoscaler, in virtual time."""

from collections import Counter
from copy import copy
from dataclasses import replace

from raftalloc.core.model.fleet.pools import REMOVING, AbandonOrder, ConfirmRemoval
from raftalloc.core.query import pools as pool_views
from raftalloc.core.query.explanation.explain import explain_pending
from tests.core.pools.harness import PoolHarness, elastic, machine
from tests.core.support.harness import DAY, MINUTE

GB = 1024
NEVER = 1000 * DAY


def cloud_pool(name, **settings):
    """Define a pool of up to ten nodes with 8 CPUs and the server's default times."""
    return elastic(name, **{"cpu": 8000, "max_nodes": 10, "startup_ms": 10 * MINUTE, **settings})


def with_memory(percent):
    def build(node):
        sizes = ((kind, n * percent // 100 if kind == "memory" else n) for kind, n in node.capacity)
        return replace(node, capacity=tuple(sizes))

    return build


class Cloud(PoolHarness):
    """`stock` limits each pool's machines, `boot_ms` times them, and `build` alters what they register."""

    def __init__(
        self, *setup, stock=(), boot_ms=lambda _: 2 * MINUTE, build=lambda n: n, **options
    ):
        super().__init__(*setup, **options)
        self.stock, self.boot_ms, self.build = dict(stock), boot_ms, build
        self.orders, self.created, self.machine_ms = Counter(), Counter(), 0
        self.machines, self._booting = {}, {}

    def run(self, duration_ms, step_ms=MINUTE):
        for _ in range(duration_ms // step_ms):
            self._poll()
            self.machine_ms += len(self.machines) * step_ms
            next_ms = self.now_ms + step_ms
            self.fire_timers(next_ms)
            self.now_ms = next_ms
        return self

    def sizes(self):
        return Counter(self.machines.values())

    def reasons(self):
        """Return what `explain` says about each pool for the oldest pending request."""
        blockers = explain_pending(self.state, min(self.state.queue.requests)).blockers
        codes = ("AWAITING_NODE", "POOL_NOT_GROWING")
        return {each.subject: each.message or each.code for each in blockers if each.code in codes}

    def _poll(self):
        if arrived := [each for each, (at_ms, _) in self._booting.items() if at_ms <= self.now_ms]:
            self.submit(*(self._booting.pop(each)[1] for each in arrived))
        now = copy(self.state)
        now.now_ms = self.now_ms
        for view in pool_views.pools(now):
            pool = view.definition
            for node_id in self.order(pool.name) if view.is_scaling_due else ():
                self._create(pool, node_id)
            retired = [
                each.node_id
                for each in self.state.pools.managed_in(pool.name)
                if each.stage == REMOVING
            ]
            for node_id in retired:
                self.machines.pop(node_id, None)
                self._booting.pop(node_id, None)
            if retired:
                self.submit(*map(ConfirmRemoval, retired))

    def _create(self, pool, node_id):
        self.orders[pool.name] += 1
        assert self.sizes()[pool.name] < pool.max_nodes
        if self.sizes()[pool.name] >= self.stock.get(pool.name, pool.max_nodes):
            self.submit(AbandonOrder(node_id))
            return
        self.created[pool.name] += 1
        self.machines[node_id] = pool.name
        self._booting[node_id] = (
            self.now_ms + self.boot_ms(pool.name),
            self.build(machine(pool, node_id)),
        )
