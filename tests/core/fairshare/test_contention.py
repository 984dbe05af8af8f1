"""Undrawn reservations, short kinds and new agents in the queue order."""

from collections import Counter

import pytest

from raftalloc.core.model import commands as c
from raftalloc.core.model.rules import RULES_5
from raftalloc.core.state.root import RULES_VERSION
from tests.core.fairshare.support import FAIR_ORDERS, job, order, serve, share, team
from tests.core.support.commands import node, provider, reserve
from tests.core.support.harness import HOUR, MINUTE, Harness

GPU = 1000


def holders(harness):
    return Counter(grant.agent_type for grant in harness.live_grants())


def open_reservation(harness, owner, **amounts):
    window = {"start_ms": harness.now_ms + MINUTE, "duration_ms": 2 * HOUR}
    reservation_id = harness.submit(reserve(owner, **window, **amounts)).subject
    harness.advance(10 * MINUTE)
    return reservation_id


# Reservations


@pytest.mark.parametrize("queue_order", FAIR_ORDERS)
@pytest.mark.parametrize("parent", ["root", "org"])
def test_reservation_does_not_rank_its_own_draw_last(queue_order, parent):
    fleet = node("n", ("A",) * 4, cpu=8), team("org"), team("audit", parent)
    harness = Harness(c.SetQueue(order=queue_order), *fleet)
    harness.submit(job("a", cpu=2, count=2), job("b", cpu=2, count=9), job("a", cpu=2, count=9))
    harness.submit(job("a", gpu=GPU))
    reservation_id = open_reservation(harness, "audit", gpu=3 * GPU)
    harness.submit(job("audit", gpu=3 * GPU, cpu=2, reservation_id=reservation_id))
    assert serve(harness, 1) == ["audit"]


@pytest.mark.parametrize(("rules", "expected"), [(RULES_5, 600_000), (RULES_VERSION, 200_000)])
def test_share_counts_only_the_drawn_part_from_rules_6(rules, expected):
    harness = Harness(node("n", cpu=10), job("b", cpu=1), rules=rules)
    harness.submit(job("a", cpu=2, reservation_id=open_reservation(harness, "a", cpu=6)))
    assert share(harness, "a") == expected


def test_draw_is_within_the_nominal_that_its_reservation_holds():
    teams = team("a", cpu=4, gpu=GPU), team("b", cpu=4)
    harness = Harness(node("n", ("A",), cpu=8), *teams, job("x", cpu=6), job("b", cpu=2))
    reservation_id = open_reservation(harness, "a", gpu=GPU)
    harness.submit(job("b", cpu=2), job("a", cpu=2, gpu=GPU, reservation_id=reservation_id))
    assert order(harness) == ["a", "b"]


# Nested quotas


@pytest.mark.parametrize(("rules", "expected"), [(RULES_5, 500_000), (RULES_VERSION, 0)])
def test_kind_that_only_one_member_holds_costs_it_no_share_from_rules_6(rules, expected):
    harness = Harness(node("n", cpu=8, disk=8), team("org"), team("a", "org"), rules=rules)
    harness.submit(job("a", disk=4), job("b", cpu=1))
    assert share(harness, "a") == expected
    harness.submit(c.SwitchRules(RULES_VERSION))
    assert share(harness, "a") == 0


@pytest.mark.parametrize(("rules", "first"), [(RULES_5, "b"), (RULES_VERSION, "a")])
def test_nominal_above_default_covers_its_members_from_rules_6(rules, first):
    teams = team("org", cpu=4), team("default", "org"), team("b"), team("x")
    harness = Harness(node("n", cpu=8), *teams, job("x", cpu=8), rules=rules)
    harness.submit(job("b", cpu=2), job("a", cpu=2))
    assert order(harness)[0] == first


# Short kinds


@pytest.mark.parametrize(("rules", "expected"), [(RULES_5, 8), (RULES_VERSION, 4)])
def test_nominal_cores_win_no_gpus_from_rules_6(rules, expected):
    harness = Harness(node("n", ("A",) * 8, cpu=64), team("a", cpu=16), rules=rules)
    harness.submit(*(job(name, gpu=GPU, cpu=1, count=99) for name in "ab"))
    serve(harness, 8)
    assert holders(harness)["a"] == expected


@pytest.mark.parametrize(("taken", "first"), [({"cpu": 64}, "a"), ({"db_connections": 4}, "b")])
@pytest.mark.parametrize("cores", [1, 32])
def test_nominal_counts_on_the_short_kind_whichever_is_dominant(taken, first, cores):
    fleet = node("n", cpu=64), provider("db", db_connections=4)
    harness = Harness(*fleet, team("a", cpu=32), job("x", **taken), oracle=True)
    harness.submit(*(job(name, cpu=cores, db_connections=1) for name in "ba"))
    assert order(harness)[0] == first


@pytest.mark.parametrize("accepted", [("H100",), ()])
def test_nominal_of_one_model_wins_no_other(accepted):
    teams = team("a", **{"gpu:t4": 4 * GPU}), team("b", **{"gpu:h100": 4 * GPU})
    harness = Harness(node("n", ("H100",) * 4), *teams)
    harness.submit(job("a", gpu=GPU, count=99, gpu_models=accepted))
    harness.submit(job("b", gpu=GPU, count=99, gpu_models=("H100",)))
    serve(harness, 8)
    assert holders(harness) == {"b": 4}


def test_nominal_of_one_model_does_not_hide_another_from_the_share():
    harness = Harness(node("n", ("H100",) * 4), team("a", **{"gpu:t4": 4 * GPU}))
    harness.submit(job("a", gpu=2 * GPU), job("b", gpu=GPU))
    assert share(harness, "a") == 500_000


def test_idle_cards_of_another_model_do_not_make_cores_the_short_kind():
    fleet = node("fast", ("H100",), cpu=2), node("slow", ("T4",) * 8, cpu=2)
    harness = Harness(*fleet, team("a", cpu=4))
    harness.submit(*(job(name, gpu=GPU, cpu=1, gpu_models=("H100",)) for name in "xba"))
    assert serve(harness, 1) == ["b"]


def test_raising_the_rules_reorders_the_queue():
    harness = Harness(node("n", ("A",), cpu=64), team("a", cpu=16), rules=RULES_5)
    harness.submit(*(job(name, gpu=GPU, cpu=1) for name in ("x", "b_1", "b_2", "a")))
    harness.submit(c.SwitchRules(RULES_VERSION))
    assert order(harness) == ["b_1", "b_2", "a"]


# New agents


@pytest.mark.parametrize("new_id", ["a_new{}", "b_new{}", "new{}"])
def test_stream_of_new_ids_does_not_starve_agents_that_were_served(new_id):
    harness = Harness(node("n", cpu=1), oracle=True)
    harness.submit(job("a_1", cpu=1, count=99), job("a_2", cpu=1, count=99))
    serve(harness, 2)
    started = []
    for number in range(6):
        harness.submit(job(new_id.format(number), cpu=1))
        started += serve(harness, 1)
    assert {"a_1", "a_2", new_id.format(0)} <= set(started)


def test_agent_that_waits_alone_does_not_win_every_tie():
    harness = Harness(node("n", cpu=1), oracle=True)
    harness.submit(*(job(name, cpu=1, count=99) for name in ("a_1", "a_2", "b")))
    assert Counter(serve(harness, 6)) == {"a_1": 2, "a_2": 2, "b": 2}
