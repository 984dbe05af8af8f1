"""Steady work in which no name is used twice, and a count of every container in the state."""

from array import array
from collections import Counter, deque
from collections.abc import Mapping
from types import FunctionType, MethodType

import numpy as np

from raftalloc.core.machine import apply, next_due_ms
from raftalloc.core.model import commands
from raftalloc.core.model.accounting.billing import MeterReading
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import CommandEnvelope, Entry
from raftalloc.core.model.fleet import pools
from raftalloc.core.model.records import REJECTED
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec, Spread
from raftalloc.core.model.throttling import throttle
from raftalloc.core.state.root import RULES_VERSION, State
from tests.core.support.budgets import set_prices, set_quota
from tests.core.support.commands import allocate, node, provider, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, SECOND

START_MS = 20_000 * DAY
PROVIDER = "llm"
ONE_CALL = (("requests", 1), ("tokens", 100))


def count_containers(state):
    """Return the number of entries in all reachable containers, summed by attribute path."""
    counts = Counter()
    seen = set()
    pending = deque([("state", state)])
    while pending:
        path, value = pending.popleft()
        if isinstance(value, int | str | bytes | type | FunctionType | MethodType | None):
            continue
        if id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, np.ndarray | array | memoryview):
            counts[path] += np.size(value)
        elif isinstance(value, Mapping | list | tuple | set | frozenset | deque):
            counts[path] += len(value)
            items = value.values() if isinstance(value, Mapping) else value
            pending.extend((f"{path}[]", item) for item in items)
        else:
            pending.extend((f"{path}.{name}", item) for name, item in _attributes(value))
    return counts


def _attributes(instance):
    slots = [name for cls in type(instance).__mro__ for name in getattr(cls, "__slots__", ())]
    names = [*getattr(instance, "__dict__", ()), *slots]
    return [(name, getattr(instance, name, None)) for name in names]


class SteadyWork:
    """A cluster whose live work is the same after each round, although every name is new."""

    def __init__(self, rules=RULES_VERSION):
        self.state = State.genesis()
        self.now_ms = START_MS
        self.number = 0
        self.submit(commands.SwitchRules(rules))
        limit = throttle.LimitSpec((throttle.Rate("requests", 1_000, SECOND, 1_000),))
        self.submit(
            node("fixed", cpu=8_000),
            provider(PROVIDER, api_quota=600_000),
            throttle.SetRateLimit(PROVIDER, "", limit),
            *(
                [throttle.SetRateLimit(PROVIDER, "each_agent:root", limit)]
                if self.state.rules.each_agent_limits
                else []
            ),
            set_prices({"cpu": 1}, {PROVIDER: {"tokens": 1}}),
            set_quota(
                "default",
                budgets={"cpu": "1000000h/month", "cost": "1000000/month"},
                workflow_budgets={"cost": 100},
                agent_limits={"cpu": 16},
            ),
            commands.SetQueue(half_life_ms=DAY, preemption=commands.LOWER_PRIORITY),
        )

    def submit(self, *batch):
        """Apply commands that must succeed, and return the last outcome."""
        envelopes = tuple(map(CommandEnvelope, batch))
        result = apply(self.state, Entry(self.now_ms, "r1", envelopes), self.state.index + 1)
        for outcome in result.outcomes:
            assert outcome.status != REJECTED, outcome
        return result.outcomes[-1]

    def advance_to(self, at_ms):
        """Move the clock, firing timers on time."""
        while 0 < (due_ms := next_due_ms(self.state)) <= at_ms:
            self.now_ms = max(self.now_ms, due_ms)
            self.submit(commands.Tick())
        self.now_ms = at_ms

    def run_until(self, day, round_ms):
        """Start a round of work every `round_ms` until the end of a day."""
        while (start_ms := START_MS + self.number * round_ms) < START_MS + day * DAY:
            self.advance_to(start_ms)
            self.number += 1
            self.run_round()

    def run_round(self):
        self.run_task()
        self.call_provider()
        self.wait_and_preempt()
        self.use_temporary_node()
        self.reserve_and_delegate()
        self.submit(access.IssueToken(self.name("digest"), self.name("bearer"), HOUR))

    def name(self, prefix):
        return f"{prefix}-{self.number}"

    def request(self, prefix, **settings):
        return allocate(self.name(prefix), workflow_id=self.name(f"{prefix}-flow"), **settings)

    def release(self, prefix, granted):
        self.submit(commands.Release(granted.subject, granted.token, self.name(prefix)))

    def run_task(self):
        label = ("run", self.name("label"))
        terms = PlacementSpec(labels=(label,))
        request = self.request("task", cpu=1 + self.number % 4_000, lease_ttl_ms=HOUR, terms=terms)
        granted = self.submit(request)
        self.submit(commands.Renew(granted.subject, granted.token, self.name("task")))
        self.release("task", granted)

    def call_provider(self):
        """Make a billed call with a permit and with a limiter, and report some errors."""
        agent = self.name("caller")
        caller = throttle.Caller(
            PROVIDER, agent, agent, commands.MEDIUM, 0, self.name("model"), self.name("chat")
        )
        permit = self.name("permit")
        self.submit(throttle.AcquirePermit(caller, permit, ONE_CALL, usage=ONE_CALL))
        feedback = throttle.Feedback(failures=30)
        self.submit(throttle.SettlePermit(PROVIDER, permit, True, ONE_CALL, feedback, caller))
        reading = MeterReading(itemized=True, reported=ONE_CALL)
        feedback = throttle.Feedback(successes=1_000)
        limiter = self.name("limiter")
        self.submit(
            throttle.DrawRate(caller, limiter, 1, ONE_CALL, feedback=feedback, billing=reading)
        )

    def wait_and_preempt(self):
        """Queue a request that times out, and one that preempts and then expires."""
        self.submit(self.request("victim", cpu=8_000, priority=commands.LOW))
        self.submit(self.request("waiter", cpu=8_000, priority=commands.LOW, wait_ms=SECOND))
        urgent = {"priority": commands.CRITICAL, "wait_ms": HOUR, "duration_ms": SECOND}
        self.submit(self.request("preemptor", cpu=8_000, **urgent))
        self.advance_to(self.now_ms + 10 * MINUTE)

    def use_temporary_node(self):
        node_id = self.name("node")
        pool = self.name("pool")
        attributes = (("host", node_id), (self.name("key"), "1"))
        self.submit(node(node_id, cpu=1_000, attributes=attributes), pools.SetPool(pool))
        self.submit(commands.MeasureNode(node_id, (("cpu", 10),), MINUTE))
        on_node = (commands.Constraint("host", commands.IN, (node_id,)),)
        label = ("run", self.name("label"))
        terms = PlacementSpec(labels=(label,), spread=(Spread(self.name("key"), label),))
        granted = self.submit(self.request("pinned", cpu=1, constraints=on_node, terms=terms))
        self.release("pinned", granted)
        self.submit(pools.MoveNodes((node_id,), pool))
        self.submit(commands.MarkLost(node_id), commands.RemoveNode(node_id))
        self.submit(pools.DeletePool(pool))

    def reserve_and_delegate(self):
        agent = self.name("planner")
        window = {"start_ms": self.now_ms + MINUTE, "duration_ms": MINUTE}
        self.submit(reserve(agent, cpu=1_000, name=self.name("booking"), **window))
        amounts = (("cpu", 1_000),)
        self.submit(commands.DelegateBudget(self.name("token"), agent, agent, amounts, MINUTE))
