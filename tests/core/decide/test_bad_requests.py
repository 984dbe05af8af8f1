"""Impossible requests are rejected with their numbers, and interrupted ones leave nothing half done."""

import pytest

from raftalloc.core.model import commands, rejections
from raftalloc.core.model.commands import HIGH, LOW, Constraint, SetQueue
from raftalloc.core.model.events import Ended, Granted, Preempting, PromiseDropped, Spared
from raftalloc.core.model.records import QUEUED
from raftalloc.core.model.rejections import describe, suggest_remedy
from raftalloc.core.query import views
from tests.core.support.commands import allocate, node, not_none, quota
from tests.core.support.harness import Harness

PREEMPT = SetQueue(preemption=commands.LOWER_PRIORITY, grace_ms=5000, min_run_ms=0)


@pytest.fixture
def harness() -> Harness:
    return Harness(oracle=True)


def rejection_of(harness: Harness, command) -> tuple[str, str]:
    """Assert that nothing was granted or queued, and return the rejection's code and field."""
    before = (harness.state.live_count(), harness.state.pending_count())
    rejection = not_none(harness.submit_at(2000, command).rejection)
    assert (harness.state.live_count(), harness.state.pending_count()) == before
    assert describe(rejection)
    assert suggest_remedy(rejection)
    return rejection.code, rejection.field


def zone(operator: int, *values: str) -> Constraint:
    return Constraint("zone", operator, values)


@pytest.mark.parametrize(
    "constraints",
    [
        (zone(commands.IN, "a"), zone(commands.NOT_IN, "a")),
        (zone(commands.IN, "a"), zone(commands.IN, "b")),
        (zone(commands.EXISTS), zone(commands.GT, "3")),
    ],
)
def test_contradictory_constraints_are_rejected_even_with_a_wait(harness, constraints):
    harness.submit_at(1000, node("n1", cpu=8000, attributes=(("zone", "a"),)), node("n2", cpu=8000))
    request = allocate("x", cpu=1000, wait_ms=90_000, constraints=constraints)
    assert rejection_of(harness, request) == (rejections.UNSATISFIABLE, "constraints")


def test_oversized_gang_rejection_reports_the_fleet_maximum(harness):
    harness.submit_at(1000, node("n1", cpu=2000), node("n2", cpu=1000))
    gang = allocate("x", cpu=1000, count=4, gang=True, wait_ms=90_000)
    assert rejection_of(harness, gang) == (rejections.UNSATISFIABLE, "count")
    rejection = not_none(harness.submit_at(2000, gang).rejection)
    assert dict(rejection.numbers) == {"members": 4, "members_possible": 3}


def test_unknown_gpu_model_is_rejected(harness):
    harness.submit_at(1000, node("n1", ("T4", "T4"), cpu=8000))
    request = allocate("x", gpu=1000, gpu_models=("H100",), wait_ms=90_000)
    assert rejection_of(harness, request) == (rejections.UNSATISFIABLE, "gpu_models")


def test_rejected_resize_leaves_the_allocation_unchanged(harness):
    harness.submit_at(1000, node("n1", cpu=8000, memory=8192), quota("x", cpu=3000))
    harness.submit_at(1000, allocate("x", cpu=2000, memory=1024))
    before = views.allocation(harness.state, 1)
    bigger = commands.Resize(1, 1, "x", (("cpu", 4000), ("memory", 512)))
    assert rejection_of(harness, bigger) == (rejections.QUOTA_EXCEEDED, "resources.cpu")
    assert views.allocation(harness.state, 1) == before
    assert dict(not_none(views.node(harness.state, "n1")).used) == {"cpu": 2000, "memory": 1024}


# Victims that end during their grace period


def preempted(harness: Harness) -> None:
    """Send preemption notices to two allocations on n1, one of which has a lease."""
    harness.submit_at(1000, PREEMPT, node("n1", cpu=2000))
    harness.submit_at(1000, allocate("v", cpu=1000, priority=LOW, lease_ttl_ms=3000))
    harness.submit_at(1000, allocate("v", cpu=1000, priority=LOW))
    harness.submit_at(2000, allocate("x", cpu=2000, priority=HIGH, wait_ms=90_000))
    assert sorted(e.allocation_id for e in harness.last_events(Preempting)) == [1, 2]


def test_early_release_by_victims_starts_the_preemptor_at_once(harness):
    preempted(harness)
    harness.submit_at(2500, commands.Release(1, 1, "v"))
    assert harness.last_events(Granted) == []
    harness.submit_at(2600, commands.Release(2, 2, "v"))
    assert [g.agent_id for g in harness.last_events(Granted)] == ["x"]
    harness.submit_at(9000, commands.Tick())
    assert harness.last_events(Ended) == []


def test_victim_lease_can_expire_during_the_grace_period(harness):
    preempted(harness)
    harness.submit_at(4000, commands.Tick())
    assert [(e.allocation_id, e.reason) for e in harness.last_events(Ended)] == [
        (1, "LEASE_EXPIRED")
    ]
    harness.submit_at(7000, commands.Tick())
    assert [(e.allocation_id, e.reason) for e in harness.last_events(Ended)] == [(2, "PREEMPTED")]
    assert [g.agent_id for g in harness.last_events(Granted)] == ["x"]


def test_removing_the_victims_node_leaves_the_preemptor_pending(harness):
    preempted(harness)
    harness.submit_at(3000, commands.RemoveNode("n1", force=True))
    assert {e.reason for e in harness.last_events(Ended)} == {"NODE_REMOVED"}
    assert len(harness.last_events(PromiseDropped)) == 1
    assert (harness.state.live_count(), harness.state.pending_count()) == (0, 1)
    harness.submit_at(4000, node("n2", cpu=2000))
    assert [(g.agent_id, g.node_id) for g in harness.last_events(Granted)] == [("x", "n2")]


# Gangs that lose a node


def test_preempting_gang_does_not_start_partially_after_a_node_is_lost(harness):
    harness.submit_at(1000, PREEMPT, node("n1", cpu=1000), node("n2", cpu=1000))
    harness.submit_at(1000, allocate("v", cpu=1000, priority=LOW, count=2))
    gang = allocate("x", cpu=1000, count=2, gang=True, priority=HIGH, wait_ms=90_000)
    assert harness.submit_at(2000, gang).status == QUEUED
    assert len(harness.last_events(Preempting)) == 2
    harness.submit_at(3000, commands.MarkLost("n2"))
    assert harness.last_events(Granted) == []
    assert len(harness.last_events(PromiseDropped)) == 1
    assert sorted(e.allocation_id for e in harness.last_events(Spared)) == [1, 2]
    harness.submit_at(9000, commands.Tick())
    assert (harness.last_events(Ended), harness.last_events(Granted)) == ([], [])
    assert harness.state.live_count() == 2


def test_gang_avoids_a_node_lost_in_the_same_entry(harness):
    harness.submit_at(1000, node("n1", cpu=1000), node("n2", cpu=1000))
    gang = allocate("x", cpu=1000, count=2, gang=True, wait_ms=90_000)
    assert harness.submit_at(2000, commands.MarkLost("n2"), gang).status == QUEUED
    assert harness.last_events(Granted) == []
    harness.submit_at(3000, commands.MarkReturned("n2"))
    assert sorted(g.node_id for g in harness.last_events(Granted)) == ["n1", "n2"]


def test_a_live_gang_keeps_its_members_while_one_of_its_nodes_is_lost(harness):
    """A lost node may return. Only its removal ends allocations, and only its own."""
    harness.submit_at(1000, node("n1", cpu=1000), node("n2", cpu=1000))
    harness.submit_at(1000, allocate("x", cpu=1000, count=2, gang=True))
    harness.submit_at(2000, commands.MarkLost("n2"))
    assert harness.last_events(Ended) == []
    harness.submit_at(3000, commands.RemoveNode("n2", force=True))
    assert [(e.node_id, e.reason) for e in harness.last_events(Ended)] == [("n2", "NODE_REMOVED")]
    assert harness.state.live_count() == 1


def test_pending_request_reports_its_log_index(harness):
    harness.submit_at(1000, node("n1", cpu=1000), allocate("a", cpu=1000))
    waiting = harness.submit_at(2000, allocate("b", cpu=1000, wait_ms=90_000))
    harness.submit_at(3000, commands.Tick())
    assert not_none(views.pending_request(harness.state, waiting.subject)).index == waiting.index
