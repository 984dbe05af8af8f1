"""The `best_fit` weights follow fleet capacity, and are recomputed when it changes by over an eighth."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftalloc.core.invariants import check
from raftalloc.core.machine import apply
from raftalloc.core.model import commands
from raftalloc.core.model.commands import Command, CommandEnvelope, Entry
from raftalloc.core.model.events import Granted, WeightsSet
from raftalloc.core.model.quantities import AMOUNT_MAX
from raftalloc.core.state.fleet.matrix import WEIGHT_UNIT
from tests.core.support.commands import allocate, node, provider
from tests.core.support.harness import Harness, new_state
from tests.marks import campaign


def epochs(harness):
    return [dict(event.weights) for event in harness.last_events(WeightsSet)]


def test_a_weight_is_a_share_of_the_fleet():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=3000), node("n2", cpu=5000, memory=1024))
    assert epochs(harness)[-1] == {"cpu": WEIGHT_UNIT // 8000, "memory": WEIGHT_UNIT // 1024}


def test_weights_are_recomputed_only_beyond_an_eighth():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=8000), node("n2", cpu=1))
    assert len(epochs(harness)) == 1
    harness.submit_at(1001, node("n2", cpu=1100))
    assert epochs(harness) == []
    harness.submit_at(1002, node("n2", cpu=1200))
    assert epochs(harness) == [{"cpu": WEIGHT_UNIT // 9200}]
    harness.submit_at(1003, node("n2", cpu=1))
    assert epochs(harness) == [{"cpu": WEIGHT_UNIT // 8001}]


def test_removed_kinds_and_providers_have_no_weight():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=8000, memory=1024), provider("p", api_quota=1000))
    harness.submit_at(1001, node("n1", cpu=8000))
    assert epochs(harness) == [{"cpu": WEIGHT_UNIT // 8000}]
    harness.submit_at(1002, commands.RemoveNode("n1"))
    assert epochs(harness) == [{}]


def test_node_state_does_not_affect_weights():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=8000))
    for command in (commands.Cordon("n1"), commands.Drain("n1"), commands.Uncordon("n1")):
        harness.submit_at(1001, command)
        assert epochs(harness) == []


amounts = st.one_of(st.integers(1, 10), st.integers(1, AMOUNT_MAX), st.just(AMOUNT_MAX))
fleets = st.lists(
    st.dictionaries(
        st.sampled_from(["cpu", "memory", "disk", "network", "cache"]), amounts, min_size=1
    ),
    min_size=1,
    max_size=5,
)


@pytest.mark.slow
@given(fleets, fleets)
@settings(max_examples=campaign(short=30, long=120))
def test_scores_are_exact_at_every_size(before, after):
    """Fill every node, then register it with another capacity. No score or sum may overflow."""
    state = new_state()
    first = [node(f"n{row}", **capacity) for row, capacity in enumerate(before)]
    fill = [allocate("a", **capacity) for capacity in before]
    again = [node(f"n{row}", **capacity) for row, capacity in enumerate(after)]
    blocks: list[list[Command]] = [[*first], [*fill], [*again]]
    for index, block in enumerate(blocks, 1):
        apply(state, Entry(1000, "r1", tuple(map(CommandEnvelope, block))), index)
        assert check(state) == []
    assert (state.fleet.matrix.score >= 0).all()


@pytest.mark.parametrize(
    ("policy", "chosen"),
    [(commands.BEST_FIT, "n2"), (commands.FIRST_FIT, "n1"), (commands.WORST_FIT, "n3")],
)
def test_policies_rank_by_free_capacity_across_kinds(policy, chosen):
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=4000, memory=4096), node("n2", cpu=5000, memory=1024))
    harness.submit_at(1000, node("n3", cpu=9000, memory=9216))
    harness.submit_at(1001, allocate("a", cpu=1000, policy=policy))
    assert [g.node_id for g in harness.last_events(Granted)] == [chosen]


@pytest.mark.parametrize("policy", commands.POLICIES)
def test_ties_go_to_the_node_registered_first(policy):
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("z", cpu=4000), node("a", cpu=4000), node("m", cpu=4000))
    harness.submit_at(1000, provider("y", api_quota=1000), provider("b", api_quota=1000))
    harness.submit_at(1001, commands.RemoveNode("z"), node("z", cpu=4000))
    harness.submit_at(1002, allocate("a", cpu=1000, api_quota=100, policy=policy))
    assert [g.suppliers for g in harness.last_events(Granted)] == [("y", "a")]
