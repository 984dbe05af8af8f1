"""The effect of measured node load on placement, and the expiry of load reports."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftalloc.core.codec import entries
from raftalloc.core.machine import apply, next_due_ms
from raftalloc.core.model import commands, rejections
from raftalloc.core.model.commands import Command, CommandEnvelope, Entry, MeasureNode
from raftalloc.core.model.events import Granted, NodeMeasured
from raftalloc.core.query import views
from tests.core.oracle.reference import Request, World
from tests.core.placement.strategies import COMBINED, demands, nodes
from tests.core.support.commands import allocate, code_of, node, not_none, provider, vector
from tests.core.support.harness import Harness, new_state
from tests.marks import campaign

VALID_MS = 60_000


def measure(node_id: str, valid_ms: int = VALID_MS, **shares: int) -> MeasureNode:
    return MeasureNode(node_id, vector(shares), valid_ms)


def two_nodes() -> Harness:
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("first", cpu=10_000), node("second", cpu=10_000))
    return harness


@pytest.mark.parametrize("policy", [commands.SPREAD, commands.WORST_FIT])
def test_node_with_external_load_is_avoided(policy):
    harness = two_nodes()
    harness.submit_at(1000, measure("first", cpu=300))
    harness.submit_at(1001, allocate("a", cpu=2000, policy=policy))
    assert [g.node_id for g in harness.last_events(Granted)] == ["second"]


@pytest.mark.parametrize("policy", [commands.BEST_FIT, commands.FIRST_FIT, commands.BALANCED])
def test_policies_that_do_not_balance_load_ignore_reports(policy):
    harness = two_nodes()
    harness.submit_at(1000, measure("first", cpu=900))
    harness.submit_at(1001, allocate("a", cpu=2000, policy=policy))
    assert [g.node_id for g in harness.last_events(Granted)] == ["first"]


def test_report_does_not_reduce_capacity():
    """The only node reports full load, but its registered capacity is still granted."""
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("only", cpu=10_000), measure("only", cpu=1000))
    harness.submit_at(1001, allocate("a", cpu=10_000, policy=commands.SPREAD))
    assert [g.node_id for g in harness.last_events(Granted)] == ["only"]
    assert not_none(views.node(harness.state, "only")).capacity == (("cpu", 10_000),)


def test_allocated_usage_is_not_counted_twice():
    """With 60% allocated and 65% measured, the external load is 5%."""
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("first", cpu=10_000), allocate("a", cpu=6000))
    harness.submit_at(1001, measure("first", cpu=650))
    assert [e.beyond for e in harness.last_events(NodeMeasured)] == [(("cpu", 500),)]


def test_underused_allocation_frees_no_capacity():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("first", cpu=10_000), node("second", cpu=10_000))
    harness.submit_at(1000, allocate("a", cpu=6000))
    harness.submit_at(1001, measure("first", cpu=10))
    assert [e.beyond for e in harness.last_events(NodeMeasured)] == [()]
    harness.submit_at(1002, allocate("a", cpu=1000, policy=commands.SPREAD))
    assert [g.node_id for g in harness.last_events(Granted)] == ["second"]


def test_grants_after_a_report_add_to_the_measured_load():
    """Otherwise every request would go to the least loaded node until its next report."""
    harness = two_nodes()
    harness.submit_at(1000, measure("first", cpu=500), measure("second", cpu=600))
    chosen = []
    for _ in range(4):
        harness.submit_at(1001, allocate("a", cpu=1000, policy=commands.SPREAD))
        chosen += [g.node_id for g in harness.last_events(Granted)]
    assert chosen == ["first", "first", "second", "first"]


def test_least_loaded_of_the_overloaded_nodes_is_chosen():
    harness = two_nodes()
    harness.submit_at(1000, measure("first", cpu=950), measure("second", cpu=700))
    harness.submit_at(1001, allocate("a", cpu=4000, policy=commands.SPREAD))
    assert [g.node_id for g in harness.last_events(Granted)] == ["second"]


def test_gang_members_are_spread_by_measured_load():
    harness = two_nodes()
    harness.submit_at(1000, measure("first", cpu=400))
    harness.submit_at(1001, allocate("a", cpu=1000, count=6, gang=True, policy=commands.SPREAD))
    placed = [g.node_id for g in harness.last_events(Granted)]
    assert (placed.count("first"), placed.count("second")) == (1, 5)


def test_report_expires_exactly_at_its_deadline():
    harness = two_nodes()
    harness.submit_at(1000, measure("first", cpu=900))
    assert next_due_ms(harness.state) == 1000 + VALID_MS
    harness.submit_at(1000 + VALID_MS - 1, commands.Tick())
    assert harness.last_events(NodeMeasured) == []
    harness.submit_at(1000 + VALID_MS, commands.Tick())
    assert harness.last_events(NodeMeasured) == [NodeMeasured("first")]
    assert next_due_ms(harness.state) == 0
    harness.submit_at(70_000, allocate("a", cpu=2000, policy=commands.SPREAD))
    assert [g.node_id for g in harness.last_events(Granted)] == ["first"]


def test_later_report_replaces_the_earlier_one():
    harness = two_nodes()
    harness.submit_at(1000, measure("first", cpu=900))
    harness.submit_at(31_000, measure("first", cpu=100))
    harness.submit_at(1000 + VALID_MS, commands.Tick())
    assert harness.last_events(NodeMeasured) == []
    assert not_none(views.node(harness.state, "first")).measured == (("cpu", 100),)


def test_empty_report_clears_the_load():
    harness = two_nodes()
    harness.submit_at(1000, measure("first", cpu=900))
    harness.submit_at(1001, measure("first"))
    assert harness.last_events(NodeMeasured) == [NodeMeasured("first")]
    harness.submit_at(1002, measure("first"))
    assert harness.last_events(NodeMeasured) == []


def test_report_keeps_only_kinds_that_the_node_has():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("first", cpu=10_000))
    harness.submit_at(1000, measure("first", cpu=500, memory=900, disk__nvme=900))
    assert [e.shares for e in harness.last_events(NodeMeasured)] == [(("cpu", 500),)]


def test_reports_for_providers_and_unknown_nodes_are_rejected():
    harness = Harness(oracle=True)
    harness.submit_at(1000, provider("openai", api_quota=1000))
    assert code_of(harness.submit_at(1001, measure("openai", cpu=1))) == rejections.WRONG_SCOPE
    assert code_of(harness.submit_at(1001, measure("nobody", cpu=1))) == rejections.UNKNOWN_NODE


def test_reregistered_node_has_no_load():
    harness = two_nodes()
    harness.submit_at(1000, measure("first", cpu=900), commands.RemoveNode("first"))
    harness.submit_at(1001, node("third", cpu=10_000))
    assert not_none(views.node(harness.state, "third")).measured == ()
    assert next_due_ms(harness.state) == 0


def test_utilization_includes_measured_usage_and_capacity():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("first", cpu=10_000, memory=100), node("second", cpu=30_000))
    harness.submit_at(1000, measure("first", cpu=250), measure("second", cpu=333))
    cpu, *others = views.utilization(harness.state).kinds
    assert (cpu.measured, cpu.measured_capacity) == (2500 + 9990, 40_000)
    assert [(other.measured, other.measured_capacity) for other in others] == [(0, 0)]


def test_nodes_without_reports_leave_no_trace_in_a_snapshot():
    harness, other = two_nodes(), two_nodes()
    harness.submit_at(2000, measure("first", cpu=900))
    harness.submit_at(2001, measure("first"))
    other.submit_at(2000, commands.Tick())
    other.submit_at(2001, commands.Tick())
    assert entries.encode_state(harness.state) == entries.encode_state(other.state)
    assert b"measured" not in entries.encode_state(harness.state)


shares = st.fixed_dictionaries(
    {}, optional={kind: st.integers(0, 1000) for kind in ("cpu", "memory", "gpu")}
)


@given(
    st.lists(nodes, min_size=2, max_size=5),
    st.lists(
        st.one_of(
            st.tuples(demands, st.sampled_from([commands.SPREAD, commands.WORST_FIT, 0])),
            st.tuples(st.integers(0, 4), shares),
        ),
        min_size=2,
        max_size=14,
    ),
)
@settings(max_examples=campaign(short=60, long=240), deadline=None)
@pytest.mark.heavy
def test_placement_with_reports_matches_the_reference_model(fleet, steps):
    state, world = new_state(), World()
    blocks: list[list[Command]] = [[node(f"n{row}", **each) for row, each in enumerate(fleet)]]
    for first, second in steps:
        if isinstance(second, dict):
            blocks.append([measure(f"n{first % len(fleet)}", **second)])
        else:
            terms = {"policy": second} if second else {"terms": COMBINED}
            blocks.append([allocate("a", **first, **terms)])
    for index, block in enumerate(blocks, 1):
        applied = apply(state, Entry(1000, "r1", tuple(map(CommandEnvelope, block))), index)
        for record in applied.events:
            event = record.event
            if isinstance(event, Granted):
                command = block[0]
                assert isinstance(command, commands.Allocate)
                place = world.place(Request.of(command), 0)
                assert place == (event.node_id, event.suppliers, event.devices)
            world.apply(event)
