"""`settle` terminates, and admission agrees with the rules that preempt."""

import pytest

from raftalloc.core import settle
from raftalloc.core.machine import next_due_ms
from raftalloc.core.model import commands as c
from raftalloc.core.model.events import Granted, Preempting, Unpromised
from raftalloc.core.scheduler.backfill import planning
from raftalloc.core.scheduler.reservations.draws import from_reservation
from tests.core.support.commands import allocate, code_of, node, quota, quota_with, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, SECOND, Harness
from tests.core.support.settle_loops import REQUEUED, budgeted_reservation


@pytest.mark.parametrize("grace_ms", [0, 30 * SECOND])
def test_draw_waits_until_its_budget_renews(grace_ms):
    harness = budgeted_reservation(grace_ms)
    harness.submit(REQUEUED)
    harness.advance_to(DAY)
    assert [at_ms for at_ms, _ in harness.timed_events(Granted)] == [SECOND, DAY]
    assert harness.values(Granted, "reservation_id") == [1, 1]


def test_named_draw_needs_budget_for_its_duration_but_not_for_the_window():
    harness = budgeted_reservation(duration_ms=HOUR)
    too_long = allocate(cpu=2, reservation_id=1, duration_ms=6 * SECOND)
    assert code_of(harness.submit(too_long)) == "BUDGET_EXCEEDED"
    assert harness.submit(allocate(cpu=2, reservation_id=1)).count == 1
    harness.advance(5 * SECOND)
    assert code_of(harness.submit(allocate(cpu=2, reservation_id=1))) == "BUDGET_EXCEEDED"


def test_rules_2_still_grant_draws_from_a_spent_budget():
    harness = budgeted_reservation(30 * SECOND, rules=2, replicas=None)
    harness.submit(REQUEUED)
    harness.advance(30 * MINUTE)
    assert len(harness.events(Granted)) == 60


@pytest.mark.slow
def test_rules_2_leave_an_endless_draw_pending_until_its_budget_renews():
    harness = budgeted_reservation(rules=2)
    harness.submit(REQUEUED)
    harness.advance(MINUTE)
    assert (harness.state.live_count(), harness.state.pending_count()) == (0, 1)
    assert next_due_ms(harness.state) > harness.now_ms
    harness.advance_to(DAY)
    assert harness.state.live_count() == 1


@pytest.mark.slow
def test_rules_2_finish_a_long_chain_of_preemptions_in_one_entry():
    harness = budgeted_reservation(rules=2, replicas=None)
    harness.submit(allocate(cpu=4, protected=True, reservation_id=1, duration_ms=MINUTE))
    harness.advance(10 * SECOND)
    harness.submit(allocate(cpu=4, count=100, wait_ms=HOUR))
    harness.submit_at(2 * MINUTE, c.Tick())
    assert len(harness.last_events(Preempting)) == 100


def test_settle_is_bounded_when_admission_and_enforcement_disagree(monkeypatch):
    monkeypatch.setattr(from_reservation, "_check_budgets", lambda *_: None)
    harness = budgeted_reservation(replicas=None)
    harness.submit(REQUEUED)
    harness.submit_at(MINUTE, c.Tick())
    assert 0 < len(harness.last_events(Granted)) <= 2 * settle.PASSES_MAX * settle.ROUNDS_MAX
    assert next_due_ms(harness.state) == MINUTE


def test_admission_is_bounded_when_planning_never_converges(monkeypatch):
    harness = Harness(
        node("n", cpu=2), allocate(cpu=2, duration_ms=SECOND), REQUEUED, replicas=None
    )
    monkeypatch.setattr(planning, "plan_starts_ahead", lambda *_: [Unpromised(2, 0)])
    harness.advance(SECOND)
    assert harness.values(Granted, "request_id") == [1, 2]


@pytest.mark.slow
def test_request_preempted_after_a_burst_waits_for_a_full_refill():
    harness = Harness(
        node("n", cpu=8),
        c.SetQueue(reclaim=c.RECLAIM_NOMINAL, grace_ms=0, min_run_ms=0),
        quota_with("a", burst=2000, burst_ms=MINUTE, grace_ms=0),
        quota("a", cpu=1),
        REQUEUED,
    )
    harness.advance(MINUTE + 1)
    assert code_of(harness.submit(allocate(cpu=2))) == "QUOTA_EXCEEDED"
    harness.advance(MINUTE)
    assert [at_ms for at_ms, _ in harness.timed_events(Granted)] == [SECOND, 121 * SECOND]


def run_beside_reservation(rules, *quotas):
    """Request quota that a reservation needs in a minute. Count the grants and the victims."""
    harness = Harness(
        node("n", cpu=16), c.SetQueue(preemption=c.LOWER_PRIORITY), *quotas, rules=rules
    )
    harness.submit(reserve(cpu=4, priority=c.HIGH, start_ms=MINUTE, duration_ms=HOUR))
    harness.submit(allocate(cpu=2, duration_ms=HOUR))
    harness.advance(2 * MINUTE)
    return len(harness.events(Granted)), len(harness.events(Preempting))


@pytest.mark.parametrize(("rules", "expected"), [(2, (1, 1)), (3, (0, 0))])
def test_agent_limit_counts_a_reservation_that_would_preempt(rules, expected):
    assert run_beside_reservation(rules, quota_with("a", agent_limits=(("cpu", 4),))) == expected


@pytest.mark.parametrize(("rules", "expected"), [(2, (1, 1)), (3, (1, 0))])
def test_reservation_spares_an_allocation_admitted_by_a_burst(rules, expected):
    bursts = quota_with("a", burst=2000, burst_ms=HOUR)
    assert run_beside_reservation(rules, bursts, quota("a", cpu=4)) == expected
