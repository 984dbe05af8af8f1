"""Random work on elastic pools, served by a simulated autoscaler whose machines sometimes fail."""

import random  # noqa: TID251 - seeded
from collections import Counter

import pytest

from raftalloc.core.model import commands, events
from raftalloc.core.model.fleet.pools import (
    IDLE,
    ORDERED,
    REMOVED,
    REMOVING,
    AbandonOrder,
    ConfirmRemoval,
    PoolNodeChanged,
)
from raftalloc.core.model.scheduling.placement_spec import GANG_STRICT_PACK, GANG_STRICT_SPREAD
from raftalloc.core.query import pools as pool_views
from tests.core.pools.harness import PoolHarness, elastic, machine, on, waiting
from tests.core.support.commands import node, provider, quota, reserve
from tests.core.support.harness import MINUTE
from tests.marks import campaign

STEP = MINUTE
STARTUP = COOLDOWN = 4 * STEP
SETTLING_STEPS = 600


class Simulation:
    def __init__(self, seed):
        self.random = random.Random(seed)
        times = {"startup_ms": STARTUP, "cooldown_ms": COOLDOWN}
        self.pools = {
            "cpu": elastic("cpu", min_nodes=self.pick(0, 1), max_nodes=self.pick(2, 4), **times),
            "gpu": elastic("gpu", "b", devices=("T4", "T4"), max_nodes=self.pick(1, 3), **times),
        }
        self.harness = PoolHarness(
            *self.pools.values(),
            quota("a", cpu=self.pick(8000, 64_000)),
            provider("db", db_connections=4),
            *self.pick([], [node("fixed", cpu=2000)]),
        )
        self.is_reliable, self.reserving = seed % 2 == 0, self.pick(0.3, 0.9)
        self.ordered, self.booting, self.managed = set(), {}, {}
        self.last_used_ms, self.checked = {}, 0

    def pick(self, *values):
        return self.random.choice(values)

    def submit(self):
        agent, now_ms = self.pick("a", "b"), self.harness.now_ms
        resources = {"cpu": self.pick(1000, 2000, 3000, 4000)}
        if agent == "b":
            resources |= self.pick({}, {"gpu": self.pick(400, 1000)})
        name = "gpu" if "gpu" in resources else "cpu"
        if self.random.random() < self.reserving:
            start_ms = now_ms + self.pick(5, 20, 24, 28) * STEP
            window = {"start_ms": start_ms, "duration_ms": self.pick(2, 8) * STEP}
            terms = {"nodes": self.pick(1, 1, 2), "priority": self.pick(*commands.PRIORITIES)}
            return reserve(agent, pool=name, **terms, **window, **resources)
        count, gang = self.pick(1, 2, 3), self.pick(False, True)
        layout = self.pick(0, 0, GANG_STRICT_PACK, GANG_STRICT_SPREAD) if gang else 0
        if layout:  # Such a gang may queue although no fleet could hold it, so keep it possible.
            count, resources, agent, name = 2, {"cpu": 2000}, "a", "cpu"
        return waiting(
            agent,
            count=count,
            gang=gang,
            terms=on(self.pick(name, ""), gang_layout=layout),
            priority=self.pick(*commands.PRIORITIES),
            duration_ms=self.pick(1, 3, 6) * STEP,
            **resources,
            **self.pick({}, {}, {"db_connections": 1}),
        )

    def step(self, *new):
        harness = self.harness
        arrived = [each for each, (at_ms, _) in self.booting.items() if at_ms <= harness.now_ms]
        harness.submit(*(self.booting.pop(each)[1] for each in arrived), *new, commands.Tick())
        for view in pool_views.pools(harness.state):
            if view.is_scaling_due:
                self._scale(view.definition)
            for each in view.managed:
                if each.stage == REMOVING:
                    self.booting.pop(each.node_id, None)
                    harness.submit(ConfirmRemoval(each.node_id))
        for event in harness.log[self.checked :]:
            self._check(event)
        self.checked = len(harness.log)
        for row in harness.state.fleet.rows_in_order():
            if harness.state.fleet.allocations[row]:
                self.last_used_ms[harness.state.fleet.ids[row]] = harness.now_ms
        harness.now_ms += STEP

    def _scale(self, definition):
        harness = self.harness
        for node_id in harness.order(definition.name):
            assert node_id not in self.ordered
            self.ordered.add(node_id)
            fate = "boots" if self.is_reliable else self.pick("boots", "boots", "fails", "is lost")
            if fate == "fails":
                harness.submit(AbandonOrder(node_id))
            elif fate == "boots":
                ready_ms = harness.now_ms + self.pick(1, 2, 3) * STEP
                self.booting[node_id] = ready_ms, machine(definition, node_id)
        assert harness.view(definition.name).size.total <= definition.max_nodes

    def _check(self, event):
        now_ms = self.harness.now_ms
        match event:
            case events.NodeRegistered():
                self.last_used_ms[event.node_id] = now_ms
            case events.ReservationOpened() if self.is_reliable:
                assert event.reservation_id not in self.harness.state.reservations.at_risk
            case PoolNodeChanged() if event.stage == ORDERED:
                self.managed[event.node_id] = event.pool
                count = Counter(self.managed.values())[event.pool]
                assert count <= self.pools[event.pool].max_nodes
            case PoolNodeChanged() if event.stage == REMOVED:
                del self.managed[event.node_id]
            case PoolNodeChanged() if (
                event.stage == REMOVING and event.node_id in self.last_used_ms
            ):
                assert event.reason == IDLE
                assert now_ms - self.last_used_ms[event.node_id] >= COOLDOWN
                # A node is not removed only to be ordered again.
                size = self.harness.view(event.pool).size
                assert size.ready + size.ordered >= size.desired

    def is_at_rest(self):
        state = self.harness.state
        sizes = {view.definition.name: view.size for view in pool_views.pools(state)}
        return not (
            state.live_count() or state.pending_count() or state.reservations.by_id
        ) and all(
            sizes[name].total == sizes[name].ready == pool.min_nodes
            for name, pool in self.pools.items()
        )


def walk(seed, steps):
    """Submit work for some steps, then run until it is done. Count the events by type."""
    simulation = Simulation(seed)
    for _ in range(steps):
        simulation.step(*(simulation.submit() for _ in range(simulation.pick(0, 0, 1, 2))))
    for _ in range(SETTLING_STEPS):
        simulation.step()
        if simulation.is_at_rest():
            break
    harness, orders = simulation.harness, len(simulation.ordered)
    assert simulation.is_at_rest(), list(harness.state.queue.requests.values())
    for _ in range(2 * COOLDOWN // STEP):
        simulation.step()
    assert simulation.is_at_rest()
    assert len(simulation.ordered) == orders
    assert not harness.values(events.Withdrawn, "reason")
    return Counter(map(type, harness.log))


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(campaign(short=1, long=8)))
def test_all_work_is_served_within_the_maximum_and_the_pools_return_to_their_minimum(seed):
    counts = walk(seed, 12)
    assert counts[events.Granted]
    assert counts[PoolNodeChanged]
