"""Pool operations grow linearly and report their work. Both are counted in calls, not timed."""

import sys

import pytest

from raftalloc.core import work
from raftalloc.core.machine import apply
from raftalloc.core.model import commands
from raftalloc.core.model.fleet.pools import DRAIN, PREEMPT, MoveNodes, ScalePool
from raftalloc.core.model.records import REJECTED
from raftalloc.core.query import pools as pool_views
from raftalloc.core.state.root import RULES_VERSION, State
from tests.core.pools.harness import elastic, machine, member, on, pool, waiting
from tests.core.support.commands import allocate, node, quota, quota_with

CALLS_PER_COST_MAX = 20
"""A unit of cost stands for a microsecond, which is a few calls."""


def run(state, *batch, after_ms=0):
    entry = commands.Entry(
        max(state.now_ms + after_ms, 1000), "test", tuple(map(commands.CommandEnvelope, batch))
    )
    outcomes = apply(state, entry, state.index + 1).outcomes
    assert all(each.status != REJECTED for each in outcomes)


def build(*setup):
    state = State.genesis()
    run(state, commands.SwitchRules(RULES_VERSION), *setup)
    return state


def many_pools_and_shapes(size):
    """Any of the pools could serve any shape, and together they are too small for all."""
    pools = [elastic(f"p{each}", memory=10**6, max_nodes=3) for each in range(size // 10)]
    shapes = [waiting(cpu=1000 + each % 2999, memory=10**5 + each) for each in range(size)]
    state = build(*pools, *shapes)
    return lambda: pool_views.pools(state)


def many_agents_under_a_quota(size):
    shapes = [waiting(f"a{each}", agent_type="a", cpu=2001 + each % 1999) for each in range(size)]
    limits = quota_with("a", agent_limits=(("cpu", 4000),))
    state = build(elastic("p", max_nodes=size), limits, *shapes)
    return lambda: run(state, ScalePool("p"))


def many_ordered_nodes(size):
    pools = [elastic(f"p{each}", min_nodes=10, max_nodes=10) for each in range(size // 10)]
    state = build(*pools, *(ScalePool(each.name) for each in pools))
    run(state, *(machine(pools[0], node_id) for node_id in state.pools.managed))
    return lambda: pool_views.pools(state)


def many_tenants(size):
    names = [f"t{each}" for each in range(size // 10)]
    nodes = [member(f"n{each}", names[each // 10], cpu=4000) for each in range(size)]
    state = build(*map(quota, names), *(pool(each, each) for each in names), *nodes)
    return lambda: run(state, *(allocate(each, cpu=1000, terms=on(each)) for each in names))


def _move(size, running):
    """Move a tenth of the nodes, which all run gangs, and then retry the evictions."""
    state = build(pool("secure", "audit"), *(node(f"n{each}", cpu=4000) for each in range(size)))
    run(state, *[allocate(cpu=2000, count=2, gang=True)] * (size // 5))
    move = MoveNodes(tuple(f"n{each}" for each in range(size // 10)), "secure", running)
    return lambda: (run(state, move), run(state, commands.Tick(), after_ms=30_000))


def draining_move(size):
    return _move(size, DRAIN)


def preempting_move(size):
    return _move(size, PREEMPT)


def measure(operation):
    """Return the calls that an operation makes and the cost that it reports."""
    calls, runner = 0, work.Runner(10**12)

    def count(_frame, event, _argument):
        nonlocal calls
        calls += event in ("call", "c_call")

    def profiled():
        before = sys.getprofile()
        sys.setprofile(count)
        try:
            operation()
        finally:
            sys.setprofile(before)

    runner.start(profiled)
    return calls, 10**12 - runner.budget


CASES = [
    many_pools_and_shapes,
    many_agents_under_a_quota,
    many_ordered_nodes,
    many_tenants,
    draining_move,
    preempting_move,
]


@pytest.mark.slow
@pytest.mark.parametrize("prepare", CASES)
def test_four_times_the_input_takes_about_four_times_the_work(prepare):
    small, _ = measure(prepare(200))
    large, cost = measure(prepare(800))
    assert large <= 5 * small
    assert large <= CALLS_PER_COST_MAX * cost
