"""Drains, lost nodes and termination under rules 2."""

import pytest

from raftalloc.core.model import commands, events, rejections
from raftalloc.core.model.commands import (
    Cordon,
    Drain,
    MarkLost,
    MarkReturned,
    Migrate,
    SetQueue,
    Terminate,
)
from raftalloc.core.model.events import (
    Ended,
    Granted,
    Preempting,
    ReservationMoved,
)
from raftalloc.core.model.placement_spec import PlacementSpec
from raftalloc.core.model.quota_spec import Budget
from raftalloc.core.model.records import DONE, FITS_NOW
from raftalloc.core.query.explain import explain
from raftalloc.core.query.explain_migration import explain_move
from raftalloc.core.query.rejection_details import add_rejection_details
from raftalloc.service.leader.heartbeats import HeartbeatTracker
from tests.core.support.commands import allocate, code_of, node, provider, quota, reserve
from tests.core.support.timed_cluster import DAY, HOUR, MINUTE, TimedCluster, quota_with

FLEET = node("n1", cpu=8), node("n2", cpu=8), provider("p", api_quota=10)


@pytest.mark.parametrize(
    "limit",
    [
        quota("a", cpu=4),
        quota_with("a", allocations_max=1),
        quota_with("a", agent_limits=(("cpu", 4),)),
        quota_with("a", nominal=(("cpu", 4),), borrowing=(("cpu", 0),)),
        quota_with("a", budgets=(Budget("cpu", 4 * 3600),)),
        quota_with("a", budgets=(Budget("api_quota", 10 * 3600),)),
    ],
)
def test_drain_moves_work_that_is_at_its_limit(limit):
    cluster = TimedCluster(*FLEET, limit, allocate(cpu=4, api_quota=10, duration_ms=HOUR))
    assert explain_move(cluster.state, 1, "n1").explanation.verdict == FITS_NOW
    used = cluster.state.quotas.used.copy()
    cluster.run(Drain("n1", 30 * MINUTE, moves=True))
    assert (cluster.state.quotas.used == used).all()
    cluster.advance_to(40 * MINUTE)
    assert (cluster.state.quotas.used == used).all()
    assert cluster.values(Ended, "reason") == ["MIGRATED"]
    assert not cluster.values(events.BudgetReached, "quota")


def test_delegated_budget_pays_once_for_a_move_and_its_extension():
    cluster = TimedCluster(*FLEET, quota_with("a", budgets=(Budget("cpu", 1000),)))
    cluster.run(commands.DelegateBudget("t", "a", "a", (("cpu", 120),), HOUR))
    cluster.run(allocate(cpu=1, duration_ms=MINUTE, terms=PlacementSpec(budget="t")))
    moved = cluster.run(Migrate(2))
    extend = commands.Renew(moved.subject, moved.token, "a", MINUTE)
    assert cluster.run(extend).status == DONE
    assert code_of(cluster.run(extend)) == rejections.BUDGET_EXCEEDED
    cluster.release(2)
    assert cluster.state.delegations.by_id[1].remaining == {"cpu": 0}


def test_raising_the_rules_adopts_migrations_lost_nodes_and_reservations():
    booking = reserve(cpu=1, start_ms=DAY, duration_ms=HOUR)
    cluster = TimedCluster(
        *FLEET, allocate(cpu=4, api_quota=5), booking, Migrate(1), MarkLost("n1"), rules=1
    )
    cluster.run(commands.SwitchRules(2), SetQueue(lost_timeout_ms=MINUTE))
    assert cluster.state.quotas.allocations[cluster.state.quotas.row("a")] == 1
    assert cluster.values(ReservationMoved, "node_id") == ["n2"]
    cluster.advance_to(HOUR)
    assert cluster.values(Ended, "reason") == ["MIGRATED"]


def test_over_quota_victim_cannot_escape_by_migrating():
    cluster = TimedCluster(
        *FLEET, SetQueue(min_run_ms=0, reclaim=commands.RECLAIM_NOMINAL), allocate(cpu=4)
    )
    cluster.run(quota_with("a", grace_ms=1000), quota("a", cpu=1))
    cluster.advance_to(3000)
    assert cluster.values(Preempting, "allocation_id") == [1]
    assert code_of(cluster.run(Migrate(1))) == rejections.NOT_MIGRATABLE


@pytest.mark.parametrize("before", [[], [Cordon("n1")], [Drain("n1")]])
def test_lost_node_is_named_and_frees_its_quota_only_with_a_timeout(before):
    cluster = TimedCluster(*FLEET, quota("a", cpu=4), allocate(cpu=4), *before, MarkLost("n1"))
    request = allocate(cpu=4, wait_ms=DAY)
    stored = cluster.run(request).rejection
    shown = add_rejection_details(cluster.state, commands.CommandEnvelope(request), stored)
    assert "lost node n1" in rejections.describe(shown)
    assert ("NODE_LOST", "n1") in [
        (b.code, b.subject) for b in explain(cluster.state, request).blockers
    ]
    cluster.advance_to(MINUTE)
    cluster.run(SetQueue(lost_timeout_ms=2 * MINUTE))
    cluster.advance_to(2 * MINUTE + 999)
    assert not cluster.values(Ended, "reason")
    cluster.advance_to(2 * MINUTE + 1000)
    assert cluster.values(Ended, "reason") == ["NODE_LOST"]
    assert cluster.values(Granted, "node_id") == ["n1", "n2"]


@pytest.mark.parametrize(
    ("before", "state"), [([], events.READY), ([Cordon("n1")], events.CORDONED)]
)
def test_node_that_returns_in_time_keeps_its_work_and_state(before, state):
    cluster = TimedCluster(*FLEET, SetQueue(lost_timeout_ms=MINUTE), allocate(cpu=4), *before)
    cluster.run(MarkLost("n1"), MarkReturned("n1"))
    cluster.advance_to(HOUR)
    assert (cluster.state.live_count(), cluster.state.fleet.states[0]) == (1, state)


def test_heartbeats_of_a_cordoned_node_are_tracked():
    cluster, tracker = TimedCluster(FLEET[0], Cordon("n1")), HeartbeatTracker()
    tracker.reset(cluster.state, 0)
    assert tracker.timed_out_nodes(11, 10) == ["n1"]
    cluster.run(MarkLost("n1"))
    tracker.apply_events([events.EventRecord(cluster.log[-1], 0)], 11)
    assert tracker.timed_out_nodes(12, 10) == []
    tracker.reset(cluster.state, 12)
    assert tracker.returned_nodes(13, 10) == []
    tracker.record("n1", 13)
    assert tracker.returned_nodes(13, 10) == ["n1"]


def test_terminating_only_pending_members_keeps_those_that_started():
    cluster = TimedCluster(*FLEET, allocate(cpu=4, count=100, wait_ms=60_000))
    live = cluster.state.live_count()
    cluster.run(Terminate(1, "too many", pending_only=True))
    assert code_of(cluster.run(Terminate(1, "again", pending_only=True))) == rejections.NOT_WAITING
    assert (cluster.state.live_count(), cluster.state.pending_count()) == (live, 0)
    assert live > 0


def test_terminate_ends_a_protected_allocation_and_its_replacement():
    cluster = TimedCluster(*FLEET, allocate(cpu=4, protected=True), Migrate(1))
    cluster.run(Terminate(1, "runaway job"))
    assert cluster.values(events.Terminated, "reason") == ["runaway job"]
    assert cluster.values(Ended, "reason") == ["MIGRATION_UNDONE", "TERMINATED"]
    assert code_of(cluster.run(Terminate(1, "again"))) == rejections.ALREADY_ENDED
