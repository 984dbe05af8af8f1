"""Drains, lost nodes and termination."""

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
from raftalloc.core.model.quotas.quota_spec import Budget
from raftalloc.core.model.records import DONE, FITS_NOW
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.query.explanation.explain import explain
from raftalloc.core.query.explanation.migration import explain_move
from raftalloc.core.query.rejection_details import add_rejection_details
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.service.leader.heartbeats import HeartbeatTracker
from tests.core.support.commands import (
    allocate,
    code_of,
    node,
    provider,
    quota,
    quota_with,
    reserve,
)
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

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
    harness = Harness(*FLEET, limit, allocate(cpu=4, api_quota=10, duration_ms=HOUR))
    assert explain_move(harness.state, 1, "n1").explanation.verdict == FITS_NOW
    used = harness.state.quotas.used.copy()
    harness.submit(Drain("n1", 30 * MINUTE, moves=True))
    assert (harness.state.quotas.used == used).all()
    harness.advance_to(40 * MINUTE)
    assert (harness.state.quotas.used == used).all()
    assert harness.values(Ended, "reason") == ["MIGRATED"]
    assert not harness.values(events.BudgetReached, "quota")


def test_delegated_budget_pays_once_for_a_move_and_its_extension():
    harness = Harness(*FLEET, quota_with("a", budgets=(Budget("cpu", 1000),)))
    harness.submit(commands.DelegateBudget("t", "a", "a", (("cpu", 120),), HOUR))
    harness.submit(allocate(cpu=1, duration_ms=MINUTE, terms=PlacementSpec(budget="t")))
    moved = harness.submit(Migrate(2))
    extend = commands.Renew(moved.subject, moved.token, "a", MINUTE)
    assert harness.submit(extend).status == DONE
    assert code_of(harness.submit(extend)) == rejections.BUDGET_EXCEEDED
    harness.release(2)
    assert harness.state.delegations.by_id[1].remaining == {"cpu": 0}


def test_raising_the_rules_adopts_migrations_lost_nodes_and_reservations():
    booking = reserve(cpu=1, start_ms=DAY, duration_ms=HOUR)
    harness = Harness(
        *FLEET, allocate(cpu=4, api_quota=5), booking, Migrate(1), MarkLost("n1"), rules=1
    )
    harness.submit(commands.SwitchRules(RULES_VERSION), SetQueue(lost_timeout_ms=MINUTE))
    assert harness.state.quotas.allocations[harness.state.quotas.row("a")] == 1
    assert harness.values(ReservationMoved, "node_id") == ["n2"]
    harness.advance_to(HOUR)
    assert harness.values(Ended, "reason") == ["MIGRATED"]


def test_over_quota_victim_cannot_escape_by_migrating():
    harness = Harness(
        *FLEET, SetQueue(min_run_ms=0, reclaim=commands.RECLAIM_NOMINAL), allocate(cpu=4)
    )
    harness.submit(quota_with("a", grace_ms=1000), quota("a", cpu=1))
    harness.advance_to(3000)
    assert harness.values(Preempting, "allocation_id") == [1]
    assert code_of(harness.submit(Migrate(1))) == rejections.NOT_MIGRATABLE


@pytest.mark.parametrize("before", [[], [Cordon("n1")], [Drain("n1")]])
def test_lost_node_is_named_and_frees_its_quota_only_with_a_timeout(before):
    harness = Harness(*FLEET, quota("a", cpu=4), allocate(cpu=4), *before, MarkLost("n1"))
    request = allocate(cpu=4, wait_ms=DAY)
    stored = harness.submit(request).rejection
    shown = add_rejection_details(harness.state, commands.CommandEnvelope(request), stored)
    assert "lost node n1" in rejections.describe(shown)
    assert ("NODE_LOST", "n1") in [
        (b.code, b.subject) for b in explain(harness.state, request).blockers
    ]
    harness.advance_to(MINUTE)
    harness.submit(SetQueue(lost_timeout_ms=2 * MINUTE))
    harness.advance_to(2 * MINUTE + 999)
    assert not harness.values(Ended, "reason")
    harness.advance_to(2 * MINUTE + 1000)
    assert harness.values(Ended, "reason") == ["NODE_LOST"]
    assert harness.values(Granted, "node_id") == ["n1", "n2"]


@pytest.mark.parametrize(
    ("before", "state"), [([], events.READY), ([Cordon("n1")], events.CORDONED)]
)
def test_node_that_returns_in_time_keeps_its_work_and_state(before, state):
    harness = Harness(*FLEET, SetQueue(lost_timeout_ms=MINUTE), allocate(cpu=4), *before)
    harness.submit(MarkLost("n1"), MarkReturned("n1"))
    harness.advance_to(HOUR)
    assert (harness.state.live_count(), harness.state.fleet.states[0]) == (1, state)


def test_heartbeats_of_a_cordoned_node_are_tracked():
    harness, tracker = Harness(FLEET[0], Cordon("n1")), HeartbeatTracker()
    tracker.reset(harness.state, 0)
    assert tracker.timed_out_nodes(11, 10) == ["n1"]
    harness.submit(MarkLost("n1"))
    tracker.apply_events([events.EventRecord(harness.log[-1], 0)], 11)
    assert tracker.timed_out_nodes(12, 10) == []
    tracker.reset(harness.state, 12)
    assert tracker.returned_nodes(13, 10) == []
    tracker.record("n1", 13)
    assert tracker.returned_nodes(13, 10) == ["n1"]


def test_terminating_only_pending_members_keeps_those_that_started():
    harness = Harness(*FLEET, allocate(cpu=4, count=100, wait_ms=60_000))
    live = harness.state.live_count()
    harness.submit(Terminate(1, "too many", pending_only=True))
    assert (
        code_of(harness.submit(Terminate(1, "again", pending_only=True))) == rejections.NOT_WAITING
    )
    assert (harness.state.live_count(), harness.state.pending_count()) == (live, 0)
    assert live > 0


def test_terminate_ends_a_protected_allocation_and_its_replacement():
    harness = Harness(*FLEET, allocate(cpu=4, protected=True), Migrate(1))
    harness.submit(Terminate(1, "runaway job"))
    assert harness.values(events.Terminated, "reason") == ["runaway job"]
    assert harness.values(Ended, "reason") == ["MIGRATION_UNDONE", "TERMINATED"]
    assert code_of(harness.submit(Terminate(1, "again"))) == rejections.ALREADY_ENDED
