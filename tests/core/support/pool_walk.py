"""Random mixes of every command that can place work, on a small fleet with pools."""

import random  # noqa: TID251 - seeded

from raftalloc.core.model import commands
from raftalloc.core.model.fleet.pools import (
    DRAIN,
    KEEP,
    ORDERED,
    PREEMPT,
    AbandonOrder,
    ConfirmRemoval,
    DeletePool,
    MoveNodes,
    ScalePool,
)
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.model.scheduling.placement_spec import (
    Affinity,
    Alternative,
    PlacementSpec,
    Spread,
)
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries, FireTrigger
from tests.core.pools.harness import elastic, machine, pool
from tests.core.support.commands import allocate, node, quota, reserve, vector
from tests.core.support.harness import HOUR, MINUTE

POOLS = ("p", "q", "r")
TEAMS = ("red", "blue")
TYPES = ("a", "b", "c", "new")
NODES = ("n1", "n2", "n3", "n4", "n5")
PROVIDERS = ("db1", "db2")


class PoolWalk:
    """Draws commands that make sense in the current state."""

    def __init__(self, seed, state):
        self.random, self.state = random.Random(seed), state
        self._weights = {
            self.request: 24, self.plain_batch: 5, self.release: 10, self.resize: 4,
            self.migrate: 4, self.cancel: 2, self.reservation: 7, self.draw: 6,
            self.use_reservation: 4, self.define_pool: 7, self.move: 9, self.scale: 5,
            self.reparent: 5, self.change_node: 5, self.settings: 1,
        }  # fmt: skip

    def pick(self, *values):
        return self.random.choice(values)

    def maybe(self, value, otherwise, chance=0.25):
        return value if self.random.random() < chance else otherwise

    def setup(self):
        nominal = QuotaSpec(nominal=(("cpu", 6000),))
        return [
            *self.settings(),
            commands.ApplyQuotas(tuple(QuotaNode(each, "", allowance=nominal) for each in TEAMS)),
            *(quota(each, self.pick(*TEAMS)) for each in TYPES[:-1]),
            *(pool("p", "red"), pool("q"), elastic("r", max_nodes=2)),
            *map(self._register, NODES + PROVIDERS),
        ]

    def entry(self):
        makers = self.random.choices(
            list(self._weights), list(self._weights.values()), k=self.pick(1, 1, 2, 4)
        )
        return [command for make in makers for command in make()] or [commands.Tick()]

    # Requests

    def _resources(self):
        return self.pick(
            *[{"cpu": self.pick(1000, 2000, 4000)}] * 3,
            {"cpu": 1000, "gpu": self.pick(500, 1000)},
            {"cpu": 1000, "db_connections": self.pick(1, 3)},
            {"db_connections": self.pick(1, 3)},
        )

    def _priority(self):
        return self.pick(*commands.PRIORITIES)

    def _constraints(self):
        operator = self.pick(commands.IN, commands.NOT_IN)
        return self.maybe((commands.Constraint("pool", operator, (self.pick(*POOLS),)),), (), 0.1)

    def request(self):
        count, label = self.pick(1, 1, 2, 3), ("workflow", "w")
        gang = count > 1 and self.pick(False, True)
        terms = PlacementSpec(
            pool=self.maybe(self.pick(*POOLS), "", 0.35),
            alternatives=self.maybe((Alternative(vector(self._resources())),), (), 0.2),
            spread=self.maybe((Spread("pool", label, 2),), (), 0.05),
            affinity=self.maybe((Affinity("pool", label, self.pick(False, True)),), (), 0.05),
            gang_min=self.maybe(1, 0) if gang else 0,
            gang_layout=self.maybe(self.pick(1, 2, 3, 4), 0) if gang else 0,
        )
        wait_ms = self.pick(0, HOUR, HOUR)
        yield allocate(
            self.pick(*TYPES),
            priority=self._priority(),
            count=count,
            gang=gang,
            terms=terms,
            constraints=self._constraints(),
            wait_ms=wait_ms,
            duration_ms=self.pick(0, 3 * MINUTE, 20 * MINUTE),
            protected=self.pick(False, False, False, True),
            requeue=bool(wait_ms) and self.pick(False, True),
            **self._resources(),
        )

    def plain_batch(self):
        for _ in range(4):
            count = self.pick(1, 1, 3)
            yield allocate(
                self.pick(*TYPES),
                count=count,
                gang=count > 1 and self.pick(False, True),
                duration_ms=2 * MINUTE,
                **self.pick({"cpu": 500}, {"cpu": 500, "db_connections": 1}),
            )

    def _allocation(self):
        """Yield the ID, token and agent of a live allocation, if there is one."""
        get, rows = self.state.allocations.get, self.state.allocations.live_rows().tolist()
        for row in self.random.sample(rows, min(len(rows), 1)):
            yield get(row, "id"), get(row, "token"), self.state.strings.text(get(row, "agent"))

    def release(self):
        return [commands.Release(*each) for each in self._allocation()]

    def resize(self):
        return [commands.Resize(*each, vector(self._resources())) for each in self._allocation()]

    def migrate(self):
        target = self.maybe(self.pick(*NODES), "", 0.5)
        return [commands.Migrate(each, target, MINUTE) for each, *_ in self._allocation()]

    def cancel(self):
        for request_id, pending in list(self.state.queue.requests.items())[:1]:
            yield commands.Cancel(request_id, pending.queued.agent_id)

    # Reservations

    def reservation(self):
        window = {
            "start_ms": self.pick(0, self.state.now_ms + self.pick(2, 15) * MINUTE),
            "duration_ms": self.pick(5, 20) * MINUTE,
        }
        kind = self.pick(
            {},
            {},
            {"earliest": True},
            {"duration_ms": 0, "idle_ms": 5 * MINUTE},
            {"start_ms": 0, "trigger": "go", "wait_ms": HOUR},
            {"start_ms": 0, "cron": "*/30 * * * *", "timezone": "UTC"},
        )
        resources = self.maybe({}, self._resources(), 0.15)
        yield reserve(
            self.pick(*TYPES),
            priority=self._priority(),
            pool=self.maybe(self.pick(*POOLS), "", 0.4),
            nodes=1 if resources.keys() == {"db_connections"} else self.pick(1, 1, 1, 2, -1),
            constraints=self._constraints(),
            shared_with=self.maybe((self.pick(*TEAMS, *TYPES),), (), 0.4),
            **{**window, **kind, **resources},
        )

    def draw(self):
        for each in self.random.sample(ids := list(self.state.reservations.by_id), len(ids))[:1]:
            booking = self.state.reservations.by_id[each].event
            amounts = {kind: max(amount // 2, 1) for kind, amount in booking.demand}
            agent = self.pick(booking.agent_type, self.pick(*TYPES))
            yield allocate(agent, reservation_id=each, **amounts)

    def use_reservation(self):
        ids = [*self.state.reservations.by_id, *self.state.templates.by_id]
        yield self.pick(FireTrigger("go"), commands.CancelReservation(self.pick(0, *ids)))
        for each, template in list(self.state.templates.by_id.items()):
            if template.event.cron:
                yield ExtendSeries(each, ((self.state.now_ms // (30 * MINUTE) + 1) * 30 * MINUTE,))

    # Administration

    def define_pool(self):
        name, policy = self.pick(*POOLS), self.pick(0, *commands.POLICIES)
        tenants = self.random.sample((*TEAMS, "a", "new", "default"), self.pick(0, 1, 1, 2))
        if name == "r":
            sizes = {"min_nodes": self.pick(0, 1), "max_nodes": self.pick(1, 2)}
            yield elastic(name, *tenants, cpu=self.pick(2000, 4000), cooldown_ms=MINUTE, **sizes)
        else:
            yield self.maybe(DeletePool(name), pool(name, *tenants, policy=policy), 0.1)

    def move(self):
        known = [each for each in self.state.fleet.ids if each]
        node_ids = tuple(self.random.sample(known, min(self.pick(1, 1, 3), len(known))))
        running, timeout_ms = self.pick(KEEP, DRAIN, PREEMPT), self.pick(0, 10_000, 2 * MINUTE)
        yield MoveNodes(node_ids, self.pick(*POOLS, ""), running, timeout_ms)

    def scale(self):
        yield ScalePool("r")
        for each in self.state.pools.managed_in("r"):
            arrival = machine(self.state.pools.by_name["r"], each.node_id)
            if each.stage == ORDERED:
                yield self.maybe(AbandonOrder(each.node_id), arrival)
            else:
                yield self.pick(ConfirmRemoval(each.node_id), arrival)

    def reparent(self):
        name, parent = self.pick(*TYPES), self.pick(*TEAMS, "")
        limits = self.maybe((("cpu", 5000),), ())
        yield self.pick(
            commands.SetQuota(name, parent, limits),
            commands.ApplyQuotas((QuotaNode(name, parent, limits),)),
            commands.SetQuota("blue", self.pick("red", ""), ()),
            commands.DeleteQuota(name),
        )

    def _register(self, node_id):
        attributes = self.maybe((), (("pool", self.pick(*POOLS)),))
        if node_id in PROVIDERS:
            return node(node_id, provider=True, db_connections=6, attributes=attributes)
        devices = ("T4", "T4") if node_id in NODES[:2] else ()
        return node(node_id, devices, cpu=4000, attributes=attributes)

    def change_node(self):
        node_id = self.pick(*NODES, *PROVIDERS)
        any_id = self.pick(node_id, node_id, *self.state.pools.managed)
        yield self.pick(
            *[self._register(node_id), commands.Uncordon(any_id)] * 3,
            commands.Drain(any_id, self.state.now_ms + MINUTE, moves=True),
            commands.MarkLost(any_id),
            commands.RemoveNode(any_id, force=True),
        )

    def settings(self):
        yield commands.SetQueue(
            order=self.pick(*commands.ORDERS),
            backfill=self.pick(commands.GREEDY, *commands.BACKFILL_NAMES),
            preemption=self.pick(commands.LOWER_PRIORITY, *commands.PREEMPTIONS),
            reclaim=self.pick(*commands.RECLAIMS),
            min_run_ms=0,
        )
