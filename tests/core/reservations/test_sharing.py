"""Shared reservations: which requests draw from them implicitly, and in which order."""

from collections import Counter

import pytest

from raftalloc.core.model import commands, rejections
from raftalloc.core.model.commands import (
    HIGH,
    LOW,
    LOWER_PRIORITY,
    Drain,
    Resize,
    SetQueue,
    SetQuota,
)
from raftalloc.core.model.events import Granted, Resized, Withdrawn
from raftalloc.core.model.records import FITS_NOW, GRANTED, MUST_WAIT, QUEUED
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_STRICT_SPREAD,
    Alternative,
    PlacementSpec,
)
from raftalloc.core.query.explanation.explain import explain, explain_pending
from tests.core.support.commands import (
    allocate,
    code_of,
    node,
    provider,
    quota,
    quota_with,
    reserve,
    vector,
)
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

N1, N2 = node("n1", cpu=8), node("n2", cpu=8)
NO_AGEING = SetQueue(ageing_ms=0)


def shared(*tenants, **settings):
    defaults = {"start_ms": 0, "duration_ms": DAY, "cpu": 8, "shared_with": tenants or ("a", "b")}
    return reserve("owner", **{**defaults, **settings})


def waiting(agent, cpu=1, **settings):
    return allocate(agent, cpu=cpu, **{"wait_ms": DAY, **settings})


def holdings(harness):
    """Count the live allocations by agent."""
    live = harness.state.allocations.rows
    return Counter(each.agent_id for each in harness.events(Granted) if each.allocation_id in live)


def test_members_draw_first_and_overflow_to_the_fleet():
    harness = Harness(N1, N2, quota("team"), quota("a", "team"), shared("team"))
    harness.submit(allocate("other", cpu=1), allocate(cpu=3, count=3), allocate(cpu=2))
    assert harness.values(Granted, "reservation_id") == [0, 1, 1, 0, 1]


def test_a_draw_ends_with_the_window_so_longer_work_uses_the_fleet():
    harness = Harness(N1, N2, shared(duration_ms=HOUR))
    harness.submit(allocate(cpu=1), allocate(cpu=1, duration_ms=2 * HOUR))
    harness.now_ms += HOUR - MINUTE
    harness.submit(allocate(cpu=7), allocate(cpu=7))
    assert harness.values(Granted, "reservation_id") == [1, 0, 0, 1]
    assert harness.values(Granted, "ends_ms") == [1000 + HOUR, 1000 + 2 * HOUR, 0, 1000 + HOUR]


def test_gpus_providers_and_alternatives_are_drawn():
    fleet = node("n1", ("A", "B"), cpu=8), provider("p", api_quota=10)
    harness = Harness(*fleet, shared(gpu=2000, api_quota=10))
    fallback = PlacementSpec(alternatives=(Alternative((("gpu", 1000),), ("A",)),))
    request = allocate(gpu=600, api_quota=5, gpu_models=("B",), terms=fallback)
    assert code_of(harness.submit(request, request, request)) == rejections.NO_CAPACITY
    assert harness.values(Granted, "devices") == [(("1", 600),), (("0", 1000),)]


def test_an_elastic_gang_is_not_reduced_while_the_fleet_can_take_it_whole():
    gang = allocate(cpu=2, count=4, gang=True, terms=PlacementSpec(gang_min=1))
    harness = Harness(node("n1", cpu=12), shared(cpu=4))
    assert [harness.submit(gang).count for _ in range(2)] == [4, 2]
    assert harness.values(Granted, "reservation_id") == [0] * 4 + [1] * 2


def test_pending_elastic_gang_starts_with_the_members_that_fit():
    gang = waiting("a", 4, count=3, gang=True, terms=PlacementSpec(gang_min=2))
    harness = Harness(N1, shared(), allocate("b", cpu=8), gang)
    harness.release(2)
    assert (holdings(harness), harness.values(Withdrawn, "reason")) == ({"a": 2}, ["GANG_REDUCED"])


@pytest.mark.parametrize("start_ms", [0, HOUR], ids=["full", "upcoming"])
def test_a_member_without_quota_of_its_own_may_wait(start_ms):
    harness = Harness(N1, quota("a", cpu=0), NO_AGEING, shared(start_ms=start_ms))
    harness.submit(allocate("b", cpu=8, duration_ms=HOUR - 1000))
    outcome = harness.submit(waiting("a", 8))
    explanation = explain_pending(harness.state, outcome.subject)
    assert (outcome.status, explanation.verdict) == (QUEUED, MUST_WAIT)
    code = rejections.RESERVATION_NOT_OPEN if start_ms else rejections.RESERVATION_EXHAUSTED
    assert (code, "1") in [(each.code, each.subject) for each in explanation.blockers]
    assert code_of(harness.submit(waiting("a", 9))) == rejections.QUOTA_EXCEEDED
    harness.advance_to(HOUR)
    assert holdings(harness) == {"a": 1}


def test_explain_names_the_reserved_kind_that_is_used_up():
    booking = reserve("owner", start_ms=0, duration_ms=DAY, memory=8, shared_with=("a", "b"))
    harness = Harness(node("n1", cpu=8, memory=8), booking, allocate("b", memory=8))
    found = explain(harness.state, allocate(cpu=1, memory=1, duration_ms=HOUR))
    assert (found.blockers[-1].subject, found.blockers[-1].kind) == ("1", "memory")


def test_explain_names_the_reservation_and_the_node():
    harness = Harness(N1, N2, shared(nodes=2), allocate(cpu=8))
    found = explain(harness.state, allocate("b", cpu=8))
    assert (found.verdict, found.reservation_id, found.chosen) == (FITS_NOW, 1, "n2")
    assert explain(harness.state, allocate("other", cpu=8)).verdict == MUST_WAIT


def test_limits_per_agent_apply_to_members():
    limits = quota_with("team", agent_limits=(("cpu", 4),))
    owners = [
        reserve(name, agent_type="team", start_ms=0, duration_ms=DAY, cpu=4, shared_with=("team",))
        for name in "xy"
    ]
    harness = Harness(N1, limits, *owners)
    assert harness.submit(allocate(agent_type="team", cpu=1, count=8)).count == 4


@pytest.mark.parametrize("order", [commands.PRIORITY, commands.FIFO, commands.FAIR_SHARE])
def test_members_get_equal_shares_in_any_queue_order(order):
    harness = Harness(N1, SetQueue(order=order), shared(start_ms=2000))
    harness.submit(*(waiting(name, count=20, duration_ms=HOUR) for name in "ab"))
    harness.advance_to(2000)
    assert holdings(harness) == {"a": 4, "b": 4}


def test_shares_follow_weights_and_are_divided_again_within_a_team():
    teams = SetQuota("team", "", (), weight=3 * commands.WEIGHT_ONE), quota("solo")
    types = [quota(name, "team") for name in "abc"]
    harness = Harness(N1, *teams, *types, shared("team", "solo", start_ms=2000))
    harness.submit(*(waiting(name, count=20, duration_ms=HOUR) for name in ("a", "b", "c", "solo")))
    harness.advance_to(2000)
    assert holdings(harness) == {"a": 2, "b": 2, "c": 2, "solo": 2}


def test_an_overdue_backlog_does_not_end_the_sharing():
    harness = Harness(N1, SetQueue(ageing_ms=MINUTE), shared())
    harness.submit(waiting("a", 4, count=100, duration_ms=HOUR), waiting("b", 4, count=100))
    harness.advance_to(1000 + HOUR)
    assert holdings(harness) == {"a": 1, "b": 1}


def test_priority_comes_before_shares():
    harness = Harness(N1, shared(), allocate(cpu=4, count=2))
    harness.submit(waiting("b", 4, priority=LOW), waiting("a", 4, priority=HIGH))
    harness.release(2)
    assert holdings(harness) == {"a": 2}


@pytest.mark.parametrize("reservation_id", [0, 1], ids=["unnamed", "named"])
def test_freed_capacity_is_kept_for_the_member_that_holds_less(reservation_id):
    harness = Harness(N1, shared(), allocate(cpu=2, count=4), waiting("b", 4), waiting("a", 2))
    harness.release(2)
    assert harness.submit(allocate(cpu=2, reservation_id=reservation_id)).rejection
    harness.release(3)
    assert holdings(harness) == {"a": 2, "b": 1}


def test_an_overdue_request_is_not_overtaken_by_its_own_agent_type():
    harness = Harness(N1, SetQueue(ageing_ms=MINUTE), shared(), allocate(cpu=4))
    assert harness.submit(waiting("a", 8), allocate(cpu=1)).status == GRANTED
    harness.advance_to(10 * MINUTE)
    assert code_of(harness.submit(allocate(cpu=1))) == rejections.NO_CAPACITY


@pytest.mark.parametrize(
    "settings",
    [
        {"cpu": 1, "count": 2, "terms": PlacementSpec(gang_layout=GANG_STRICT_SPREAD)},
        {"gpu": 600, "count": 3},
        {"cpu": 8, "duration_ms": 2 * DAY},
    ],
    ids=["layout", "devices", "duration"],
)
def test_nothing_is_kept_for_a_request_that_the_reservation_can_never_serve(settings):
    fleet = [node(name, ("A", "A"), cpu=8) for name in ("n1", "n2")]
    harness = Harness(*fleet, shared(gpu=2000), allocate("other", cpu=8, gpu=2000))
    assert harness.submit(
        allocate(cpu=1), allocate("b", gang=True, wait_ms=DAY, **settings)
    ).rejection
    assert harness.submit(allocate(cpu=1)).status == GRANTED


@pytest.mark.slow
def test_requests_that_do_not_suit_the_reservation_hide_none_that_does():
    elsewhere = (commands.Constraint("zone", commands.IN, ("eu",)),)
    fleet = node("n1", cpu=20), node("n2", cpu=20, attributes=(("zone", "eu"),))
    harness = Harness(*fleet, shared(cpu=20), allocate("other", cpu=20), allocate(cpu=20))
    harness.submit(
        *(waiting("a", cpu, constraints=elsewhere) for cpu in range(1, 20)),
        *[waiting("a", duration_ms=2 * DAY)] * 20,
        *[waiting("a", duration_ms=HOUR)] * 2,
    )
    harness.release(3)
    assert holdings(harness) == {"other": 1, "a": 2}


def test_members_start_as_soon_as_a_victim_leaves():
    setup = N1, SetQueue(preemption=LOWER_PRIORITY), allocate("other", cpu=8, priority=LOW)
    harness = Harness(*setup, shared(), waiting("a", 8, priority=LOW))
    harness.release(1)
    assert holdings(harness) == {"a": 1}


def test_a_draw_is_resized_within_the_reservation():
    harness = Harness(node("n1", ("A",) * 3, cpu=16), shared(gpu=2000))
    drawn = harness.submit(allocate(cpu=2, gpu=500))

    def resize(**amounts):
        return harness.submit(Resize(drawn.subject, drawn.token, "a", vector(amounts)))

    assert code_of(resize(cpu=9)) == code_of(resize(cpu=2, gpu=3000)) == "RESERVATION_EXHAUSTED"
    resize(cpu=8, gpu=2000)
    harness.submit(allocate("other", cpu=8), waiting("b", 4, count=2))
    resize(cpu=2)
    assert harness.values(Resized, "devices") == [(("0", 1000), ("1", 1000)), ()]
    assert holdings(harness) == {"a": 1, "other": 1, "b": 1}


def test_a_draw_does_not_grow_into_capacity_that_is_kept_for_another_member():
    harness = Harness(N1, shared())
    drawn = harness.submit(allocate(cpu=4))
    outcome = harness.submit(waiting("b", 8), Resize(2, drawn.token, "a", vector({"cpu": 5})))
    assert outcome.rejection.number("request") == 3


def test_draws_follow_the_reservation_off_a_drained_node():
    harness = Harness(N1, N2, shared(), allocate(cpu=4), Drain("n1", HOUR, moves=True))
    harness.submit(allocate("b", cpu=4))
    drawn = [(each.node_id, each.reservation_id) for each in harness.events(Granted)]
    assert drawn == [("n1", 1), ("n2", 1), ("n2", 1)]
