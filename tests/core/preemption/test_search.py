"""Preemption and reclaim, by blocker and by form of request."""

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.events import Granted, Queued
from raftalloc.core.model.quotas.quota_spec import PREEMPT, Budget
from raftalloc.core.model.scheduling.placement_spec import (
    Affinity,
    PlacementSpec,
)
from raftalloc.core.query.explanation.explain import explain_pending
from raftalloc.server.convert.responses import blocker_to_proto
from tests.core.preemption.harness import GRACE, PreemptionHarness, low, quotas, team, urgent
from tests.core.support.commands import node, provider, quota, reserve
from tests.core.support.harness import HOUR

RECLAIM = {"reclaim": commands.RECLAIM_NOMINAL, "preemption": commands.NO_PREEMPTION}
QUOTA_RULES = {
    "limit": {"limits": {"cpu": 3}},
    "borrowing": {"nominal": {"cpu": 2}, "borrowing": {"cpu": 1}},
    "count": {"allocations_max": 3},
    "agent": {"agent_limits": {"cpu": 3}},
    "agent_count": {"agent_allocations_max": 3},
}


def run(harness, request):
    """Return the members started and the allocations preempted after one grace period."""
    request_id = harness.submit(request).subject
    harness.tick_after()
    return harness.started(request_id), harness.preempted()


@pytest.mark.parametrize("rule", QUOTA_RULES)
def test_quota_is_freed_and_held_for_the_preemptor(rule):
    tree = quotas(team("org", **QUOTA_RULES[rule]), team("web", "org"))
    harness = PreemptionHarness(node("a", cpu=50), tree, low("web", cpu=1, count=3), low(cpu=1))
    request = harness.submit(urgent(cpu=1, count=2, gang=True)).subject
    assert harness.notified() == [2, 3]
    harness.release(3)
    assert run(harness, low("web", cpu=1, wait_ms=HOUR)) == (0, [2])
    assert harness.started(request) == 2


@pytest.mark.parametrize("settings", [{}, RECLAIM])
@pytest.mark.parametrize("cpu", [{}, {"cpu": 2}])
def test_provider_capacity_is_freed(settings, cpu):
    fleet = node("a", cpu=2), provider("p", api_quota=90)
    tree = quotas(team("web", nominal={"api_quota": 50}))
    harness = PreemptionHarness(*fleet, tree, low(api_quota=90, **cpu), **settings)
    assert run(harness, urgent(api_quota=10, **cpu)) == (1, [1])


@pytest.mark.parametrize("cores", [3, 32])
def test_owner_reclaims_a_gpu_without_nominal_cpu(cores):
    fleet, tree = node("a", ("T4",) * 3, cpu=cores), quotas(team("web", nominal={"gpu": 1000}))
    harness = PreemptionHarness(fleet, tree, low(gpu=1000, cpu=1, count=3), **RECLAIM)
    assert run(harness, urgent(gpu=1000, cpu=1)) == (1, [3])


def test_owners_of_different_scarce_kinds_do_not_take_turns():
    tree = quotas(team("web", nominal={"memory": 1}), team("batch", nominal={"cpu": 1}))
    harness = PreemptionHarness(node("a", cpu=1, memory=1), tree, low(cpu=1, memory=1), **RECLAIM)
    assert run(harness, urgent(cpu=1, memory=1)) == (0, [])


def test_array_reclaims_its_whole_nominal_quota_at_once():
    tree = quotas(team("web", nominal={"cpu": 7}))
    harness = PreemptionHarness(node("a", cpu=20), tree, low(cpu=1, count=20), **RECLAIM)
    assert run(harness, urgent(cpu=1, count=12)) == (7, list(range(14, 21)))


@pytest.mark.parametrize("cores", [12, 99])
def test_separate_requests_are_served_together_and_share_victims(cores):
    harness = PreemptionHarness(
        node("a", cpu=cores), quota("web", cpu=12), low("web", cpu=3, count=4)
    )
    requests = [harness.submit(urgent(cpu=1)).subject for _ in range(5)]
    assert harness.notified() == [3, 4]
    harness.tick_after()
    assert all(map(harness.started, requests))


@pytest.mark.parametrize("cores", [4, 99])
def test_shared_victim_is_not_spared_when_its_first_preemptor_leaves(cores):
    harness = PreemptionHarness(node("a", cpu=cores), quota("web", cpu=4), low("web", cpu=4))
    first, *others = [harness.submit(urgent(cpu=1)).subject for _ in range(3)]
    harness.submit(commands.Cancel(first, "web"))
    harness.tick_after()
    assert all(map(harness.started, others))


def test_affinity_target_of_a_preemptor_is_not_preempted():
    beside = PlacementSpec(affinity=(Affinity("", ("agent", "db")),))
    harness = PreemptionHarness(node("a", cpu=2), low(cpu=1), low("db", cpu=1))
    harness.submit(urgent(cpu=1, terms=beside), urgent("other", cpu=1))
    assert harness.notified() == [1]


@pytest.mark.slow
def test_request_inherits_a_victim_when_its_freed_capacity_is_taken():
    harness = PreemptionHarness(node("a", cpu=4), low(cpu=1, count=4))
    requests = [harness.submit(urgent(cpu=1)).subject for _ in range(4)]
    harness.release(1)
    assert sum(map(harness.started, requests)) == 1
    harness.tick_after()
    assert all(map(harness.started, requests))


def test_migrated_member_stays_in_its_gang():
    harness = PreemptionHarness(node("a", cpu=2), low(cpu=1, count=2, gang=True), node("b", cpu=1))
    harness.submit(commands.Migrate(1))
    harness.release(1)
    assert run(harness, urgent(cpu=2)) == (1, [2, 3])


def test_array_keeps_its_claim_after_an_early_release():
    harness = PreemptionHarness(*(node(name, cpu=1) for name in "abc"), low(cpu=1, count=3))
    request = harness.submit(urgent(cpu=1, count=3)).subject
    harness.release(2)
    assert harness.started(request) == 1
    harness.tick_after()
    assert (harness.started(request), harness.notified()) == (3, [1, 2, 3])


def test_victims_that_are_no_longer_needed_are_spared():
    harness = PreemptionHarness(node("a", cpu=3), low(cpu=1, count=3))
    request = harness.submit(urgent(cpu=2)).subject
    harness.release(1)
    harness.tick_after()
    assert (harness.started(request), harness.preempted()) == (1, [3])


def test_victims_are_spared_if_the_request_can_no_longer_start():
    harness = PreemptionHarness(node("a", cpu=2), low(cpu=2), urgent(cpu=2))
    harness.submit(quota("web", cpu=1))
    harness.tick_after()
    assert (harness.notified(), harness.preempted()) == ([1], [])


def test_highest_priority_gets_first_pick():
    harness = PreemptionHarness(node("a", cpu=1), low(cpu=1), min_run_ms=1_000)
    first = harness.submit(urgent(cpu=1, priority=commands.MEDIUM)).subject
    second = harness.submit(urgent(cpu=1)).subject
    harness.tick_after(15_000)
    harness.tick_after()
    assert (harness.started(first), harness.started(second)) == (0, 1)


@pytest.mark.parametrize(
    ("duration_ms", "expected"), [(HOUR, (1, [1])), (0, (1, [1])), (9 * HOUR, (0, []))]
)
def test_future_reservation_only_limits_the_run(duration_ms, expected):
    booking = reserve(cpu=3, start_ms=5 * HOUR, duration_ms=HOUR)
    harness = PreemptionHarness(node("a", cpu=4), low(cpu=4, duration_ms=2 * HOUR), booking)
    assert run(harness, urgent(cpu=2, duration_ms=duration_ms)) == expected


def test_shorter_request_preempts_from_behind_a_blocked_head():
    booking = reserve(cpu=4, start_ms=5 * HOUR, duration_ms=HOUR)
    harness = PreemptionHarness(node("a", cpu=4), low(cpu=4, duration_ms=2 * HOUR), booking)
    short = harness.submit(
        urgent(cpu=4, duration_ms=9 * HOUR), urgent(cpu=4, duration_ms=HOUR)
    ).subject
    harness.tick_after(15_000)
    harness.tick_after()
    assert harness.started(short) == 1


def test_planned_start_of_lower_priority_does_not_prevent_preemption():
    queue = (
        low(cpu=3, duration_ms=HOUR),
        low(cpu=4, wait_ms=2 * HOUR),
        low(cpu=1, duration_ms=60_000),
    )
    harness = PreemptionHarness(node("a", cpu=4), *queue, order=commands.FIFO)
    assert list(harness.state.planned_starts.by_id) == [2]
    assert run(harness, urgent(cpu=3)) == (1, [1])


@pytest.mark.parametrize(("gang_min", "cpu", "victims"), [(0, 1, 4), (2, 2, 2), (2, 3, 4)])
def test_gang_ends_as_a_whole_below_its_minimum(gang_min, cpu, victims):
    gang = low(cpu=1, count=4, gang=True, terms=PlacementSpec(gang_min=gang_min))
    harness = PreemptionHarness(node("a", cpu=4), quota("batch"))
    harness.submit(gang)
    started, preempted = run(harness, urgent(cpu=cpu))
    assert (started, len(preempted)) == (1, victims)


def test_single_victim_is_preferred_to_a_gang():
    harness = PreemptionHarness(node("a", cpu=3), low(cpu=1), low(cpu=1, count=2, gang=True))
    assert run(harness, urgent(cpu=1)) == (1, [1])


def test_gang_is_requeued_as_a_gang():
    harness = PreemptionHarness(
        node("a", cpu=3), low(cpu=1, count=3, gang=True, requeue=True, wait_ms=HOUR)
    )
    run(harness, urgent(cpu=1))
    assert [(each.count, each.gang) for each in harness.events(Queued) if each.again_of] == [
        (3, True)
    ]
    assert harness.state.live_count() == 1


def test_overrun_ends_a_whole_gang():
    harness = PreemptionHarness(node("a", cpu=3), low(cpu=1, count=3, gang=True), **RECLAIM)
    harness.submit(quotas(team("batch", limits={"cpu": 2}, grace_ms=1)))
    harness.tick_after(1)
    harness.tick_after()
    assert harness.preempted() == [1, 2, 3]


def test_exhausted_budget_does_not_notify_an_overrun_victim_again():
    harness = PreemptionHarness(node("a", cpu=2), low(cpu=2), **RECLAIM)
    budget = Budget("cpu", 4, at_zero=PREEMPT)
    harness.submit(quotas(team("batch", limits={"cpu": 1}, grace_ms=1, budgets=(budget,))))
    harness.tick_after(1)
    harness.tick_after(3_000)
    assert harness.state.budgets.may_preempt(harness.state.quotas.row("batch"))
    assert harness.notified() == [1]


@pytest.mark.parametrize(
    ("fields", "victims"),
    [({"cpu": 5}, 5), ({"cpu": 1, "count": 5, "gang": True}, 5), ({"cpu": 1, "count": 5}, 2)],
)
def test_only_an_atomic_request_exceeds_the_hourly_cap(fields, victims):
    harness = PreemptionHarness(node("a", cpu=8), low(cpu=1, count=8), per_hour=2)
    assert len(run(harness, urgent(priority=commands.HIGH, **fields))[1]) == victims
    assert run(harness, urgent("other", priority=commands.HIGH, cpu=1))[0] == 0


def test_anti_affine_requests_claim_different_nodes():
    apart = PlacementSpec(affinity=(Affinity("", ("agent", "web"), anti=True),))
    harness = PreemptionHarness(node("a", cpu=2), node("b", cpu=2), low(cpu=1, count=4))
    harness.submit(*[urgent(cpu=1, terms=apart)] * 3)
    harness.tick_after()
    assert sorted(each.node_id for each in harness.events(Granted)[4:]) == ["a", "b"]
    assert len(harness.notified()) == 2


def test_search_covers_every_node():
    small = [node(f"n{number}", cpu=1) for number in range(300)]
    harness = PreemptionHarness(*small, node("large", cpu=2), low(cpu=1, count=302), replicas=None)
    assert run(harness, urgent(cpu=2)) == (1, [301, 302])


@pytest.mark.slow
@pytest.mark.parametrize("gang", [False, True])
def test_claim_survives_when_its_victims_end_over_several_entries(gang):
    harness = PreemptionHarness(
        node("a", cpu=2_500), low(cpu=1, count=2_500), replicas=None, per_hour=0
    )
    assert run(harness, urgent(cpu=1, count=2_500, gang=gang))[0] == 2_500


@pytest.mark.parametrize(
    ("holder", "request_fields", "settings", "rule", "words"),
    [
        ({}, {}, {}, "grace", "claimed"),
        ({}, {"wait_ms": GRACE}, {}, "wait", "grace period"),
        ({}, {}, {"min_run_ms": HOUR}, "min_run", "allocation 1 "),
        ({"protected": True}, {}, {}, "protected", "allocation 1 "),
        ({}, {"priority": commands.LOW}, {}, "priority", "lower priority"),
        ({}, {}, RECLAIM, "reclaim", "nominal quota"),
    ],
)
def test_explain_names_the_cause(holder, request_fields, settings, rule, words):
    harness = PreemptionHarness(node("a", cpu=1), low(cpu=1, **holder), replicas=None, **settings)
    request = harness.submit(urgent(cpu=1, **request_fields)).subject
    blocker = blocker_to_proto(explain_pending(harness.state, request).blockers[-1])
    assert (blocker.code, blocker.rule) == ("PREEMPTION", rule)
    assert words in blocker.message


def test_explain_names_the_hourly_cap():
    harness = PreemptionHarness(
        node("a", cpu=2), low(cpu=1, count=2), urgent(priority=commands.HIGH, cpu=1), per_hour=1
    )
    request = harness.submit(urgent(priority=commands.HIGH, cpu=1)).subject
    blocker = explain_pending(harness.state, request).blockers[-1]
    assert (blocker.rule, blocker.subject) == ("hourly_cap", "batch")
