"""Pagination and filters of the state views."""

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.records import EndedRecord, KindUse
from raftalloc.core.query import reservations as reservation_views
from raftalloc.core.query import views
from tests.core.support.commands import allocate, node, not_none, provider, quota, reserve
from tests.core.support.harness import Harness

pytestmark = pytest.mark.slow


@pytest.fixture
def harness():
    """Ten live allocations, 1..10, six waiting requests 11..16."""
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", ("T4", "A100"), cpu=6000, static=True), node("n2", cpu=4000))
    for number in range(10):
        agent, workflow = f"agent_{number % 2}", f"w{number % 3}"
        harness.submit_at(1000, allocate(agent, agent_type="t", workflow_id=workflow, cpu=1000))
    for number in range(6):
        priority = commands.HIGH if number == 5 else commands.LOW
        harness.submit_at(
            1001,
            allocate(f"agent_{number % 2}", agent_type="t", cpu=1000, wait_ms=9, priority=priority),
        )
    return harness


def ids(found):
    return [one.allocation_id for one in found]


def test_pages_of_allocations_meet_without_gap_or_overlap(harness):
    seen, after = [], 0
    while page := views.allocations(harness.state, after=after, limit=3):
        assert len(page) <= 3
        seen += ids(page)
        after = seen[-1]
    assert seen == list(range(1, 11))


def test_every_filter_must_match(harness):
    state = harness.state
    assert ids(views.allocations(state, agent_id="agent_1")) == [2, 4, 6, 8, 10]
    assert ids(views.allocations(state, agent_id="agent_1", workflow_id="w0")) == [4, 10]
    assert ids(views.allocations(state, agent_id="agent_1", workflow_id="w0", after=4)) == [10]
    assert ids(views.allocations(state, request_id=7)) == [7]
    assert ids(views.allocations(state, agent_type="t", limit=2)) == [1, 2]
    on_n2 = ids(views.allocations(state, node_id="n2"))
    assert sorted(on_n2 + ids(views.allocations(state, node_id="n1"))) == list(range(1, 11))


def test_filter_with_an_unknown_name_matches_nothing(harness):
    assert views.allocations(harness.state, agent_id="x") == []
    assert views.allocations(harness.state, workflow_id="x") == []
    assert views.allocations(harness.state, agent_type="x") == []
    assert views.allocations(harness.state, node_id="x") == []
    assert views.allocations(harness.state, request_id=999) == []


def test_provider_only_allocation_has_no_node(harness):
    harness.submit_at(1002, provider("p", api_quota=1000), allocate("b", api_quota=500))
    ((found),) = views.allocations(harness.state, agent_id="b")
    assert (found.node_id, found.suppliers) == ("", ("p",))
    assert views.allocations(harness.state, node_id="p") == [found]
    assert not_none(views.node(harness.state, "p")).allocations == 1


def test_pending_requests_are_listed_by_id_with_their_position(harness):
    """The agents hold equal amounts, and `agent_0` was served less recently."""
    found = views.pending_requests(harness.state)
    assert [(w.request_id, w.position) for w in found] == [
        (11, 2), (12, 5), (13, 3), (14, 6), (15, 4), (16, 1),
    ]  # fmt: skip
    page = views.pending_requests(harness.state, after=12, limit=2)
    assert [w.request_id for w in page] == [13, 14]
    assert [w.request_id for w in views.pending_requests(harness.state, agent_id="agent_1")] == [
        12,
        14,
        16,
    ]
    assert views.pending_requests(harness.state, workflow_id="x") == []


def test_missing_objects_return_none(harness):
    state = harness.state
    assert views.allocation(state, 11) is None
    assert views.pending_request(state, 1) is None
    assert views.node(state, "n9") is None
    assert views.quota(state, "x") is None
    assert reservation_views.reservation(state, 1) is None
    assert views.tombstone(state, 1) is None


def test_nodes_are_paged_in_registration_order(harness):
    harness.submit_at(1002, provider("p", api_quota=1000), node("a0", cpu=1))
    harness.submit_at(1003, commands.RemoveNode("n1", force=True), node("n1", cpu=1))
    assert [n.node_id for n in views.nodes(harness.state)] == ["n2", "p", "a0", "n1"]
    assert [n.node_id for n in views.nodes(harness.state, after="p")] == ["a0", "n1"]
    assert [n.node_id for n in views.nodes(harness.state, after="n2", limit=1)] == ["p"]
    assert [n.node_id for n in views.nodes(harness.state, after="unknown", limit=1)] == ["n2"]
    assert [n.node_id for n in views.nodes(harness.state, providers_only=True)] == ["p"]


def test_node_shows_its_gpus_and_reserved_capacity():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", ("T4", "A100"), cpu=6000, attributes=(("zone", "east"),)))
    harness.submit_at(1000, reserve("r", cpu=2000, start_ms=1000, duration_ms=100))
    harness.submit_at(1000, allocate("a", gpu=300))
    shown = not_none(views.node(harness.state, "n1"))
    assert shown.devices == (("T4", 300), ("A100", 0))
    assert (shown.used, shown.held) == ((("gpu", 300),), (("cpu", 2000),))
    harness.submit(commands.Drain("n1", 5000))
    shown = not_none(views.node(harness.state, "n1"))
    assert (shown.deadline_ms, shown.attributes) == (5000, (("zone", "east"),))


def test_implicit_quotas_are_shown_when_asked_for(harness):
    harness.submit_at(1002, quota("team", cpu=0, memory=1024))
    assert [q.name for q in views.quotas(harness.state)] == ["root", "default", "team"]
    names = [q.name for q in views.quotas(harness.state, with_implicit=True)]
    assert names == ["root", "default", "t", "team"]
    assert not_none(views.quota(harness.state, "team")).limits == (("cpu", 0), ("memory", 1024))
    assert not_none(views.quota(harness.state, "t")).parent == "default"
    assert not_none(views.quota(harness.state, "root")).used == (("cpu", 10_000),)


def test_reservations_by_id_and_workflow():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=6000))
    harness.submit_at(
        1000, reserve("r", cpu=2000, start_ms=1000, duration_ms=100, workflow_id="w1")
    )
    harness.submit_at(
        1000, reserve("s", cpu=1000, start_ms=5000, duration_ms=100, workflow_id="w2")
    )
    harness.submit_at(1001, allocate("r", cpu=500, reservation_id=1))
    first, second = reservation_views.reservations(harness.state)
    assert (first.open, first.remaining) == (True, (("cpu", 1500),))
    assert (second.open, second.remaining) == (False, ())
    assert reservation_views.reservations(harness.state, workflow_id="w2") == [second]


def test_ended_ids_are_remembered_with_their_reason(harness):
    harness.submit_at(1002, commands.Release(1, 1, "agent_0"))
    assert views.tombstone(harness.state, 1) == EndedRecord(1, "RELEASED", 1002)
    harness.submit_at(1003, commands.Cancel(12, "agent_1"))
    assert views.tombstone(harness.state, 12) == EndedRecord(12, "CANCELLED", 1003)


def test_utilization_counts_only_ready_nodes_as_available(harness):
    harness.submit_at(
        1002, commands.Cordon("n1"), provider("p", api_quota=1000), node("n3", cpu=500)
    )
    harness.submit_at(1003, allocate("z", api_quota=300))
    reported = views.utilization(harness.state)
    assert reported.kinds == (
        KindUse("cpu", 10_500, 10_000, 0, 500),
        KindUse("gpu", 2000, 0, 0, 0, out_of_service=2000),
        KindUse("api_quota", 1000, 300, 0, 700),
    )
    assert (reported.nodes_ready, reported.nodes_total, reported.providers_total) == (2, 3, 1)
    assert (reported.allocations_live, reported.requests_waiting) == (11, 6)
