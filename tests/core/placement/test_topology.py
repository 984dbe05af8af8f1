"""Placement with pools, taints, spread, affinity, gangs and alternatives."""

import pytest

from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.model import commands
from raftalloc.core.model.commands import CommandEnvelope, Constraint, Origin
from raftalloc.core.model.events import GANG_REDUCED, Granted, Withdrawn
from raftalloc.core.model.records import NEVER_FITS, Change
from raftalloc.core.model.rejections import Rejection, suggest_remedy
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_PACK,
    GANG_SPREAD,
    GANG_STRICT_PACK,
    GANG_STRICT_SPREAD,
    Affinity,
    Alternative,
    PlacementSpec,
    Spread,
    Toleration,
)
from raftalloc.core.query.explanation.blockers import find_blocker_sets
from raftalloc.core.query.explanation.explain import explain
from raftalloc.core.query.rejection_details import add_rejection_details
from tests.core.support.commands import allocate, node, not_none, provider, quota
from tests.core.support.harness import Harness

WEB = ("app", "web")


@pytest.fixture
def harness():
    return Harness()


def zone_nodes(harness, *zones, cpu=8000):
    """Return one node for each zone, in order."""
    for number, zone in enumerate(zones, 1):
        harness.submit_at(1000, node(f"n{number}", cpu=cpu, attributes=(("zone", zone),)))


def placed_nodes(harness, **settings):
    """Return the node of each member of a request."""
    harness.submit_at(2000, allocate("a", **settings))
    return [grant.node_id for grant in harness.last_events(Granted)]


def rejection_code(harness, **settings):
    outcome = harness.submit_at(2000, allocate("a", **settings))
    rejection = not_none(outcome.rejection)
    return rejection.code, rejection.field


# Pools and taints


def test_pool_attribute_selects_nodes(harness):
    harness.submit_at(
        1000, node("n1", cpu=1000), node("n2", cpu=9000, attributes=(("pool", "audits"),))
    )
    assert placed_nodes(harness, cpu=500, terms=PlacementSpec(pool="audits")) == ["n2"]
    assert rejection_code(harness, cpu=500, terms=PlacementSpec(pool="none")) == (
        "UNSATISFIABLE",
        "pool",
    )


def test_taint_excludes_requests_without_a_toleration(harness):
    harness.submit_at(1000, node("n1", cpu=1000, taints=(("gpu", "only"),)))
    assert rejection_code(harness, cpu=500) == ("UNSATISFIABLE", "tolerations")
    assert rejection_code(
        harness, cpu=500, terms=PlacementSpec(tolerations=(Toleration("gpu", ("no",)),))
    ) == (
        "UNSATISFIABLE",
        "tolerations",
    )
    assert placed_nodes(
        harness, cpu=500, terms=PlacementSpec(tolerations=(Toleration("gpu", ("only",)),))
    ) == ["n1"]
    assert placed_nodes(harness, cpu=500, terms=PlacementSpec(tolerations=(Toleration(),))) == [
        "n1"
    ]


def test_soft_taint_is_a_last_resort(harness):
    harness.submit_at(
        1000, node("old", cpu=1000, soft_taints=(("old", ""),)), node("new", cpu=9000)
    )
    assert placed_nodes(harness, cpu=1000, count=9) == ["new"] * 9
    assert placed_nodes(harness, cpu=1000) == ["old"]


# Spread and affinity


def test_spread_keeps_the_counts_of_domains_within_the_skew(harness):
    zone_nodes(harness, "a", "a", "b", "c")
    terms = PlacementSpec(labels=(WEB,), spread=(Spread("zone", WEB),))
    zone = {"n1": "a", "n2": "a", "n3": "b", "n4": "c"}
    placed = [zone[node_id] for node_id in placed_nodes(harness, cpu=1000, count=7, terms=terms)]
    for so_far in range(1, 8):
        counts = [placed[:so_far].count(each) for each in "abc"]
        assert max(counts) - min(counts) <= 1


def test_a_hard_spread_waits_and_a_soft_one_does_not(harness):
    zone_nodes(harness, "a", "b")
    harness.submit_at(
        1000, allocate("b", cpu=8000, constraints=(Constraint("zone", commands.IN, ("b",)),))
    )
    hard = PlacementSpec(labels=(WEB,), spread=(Spread("zone", WEB),))
    assert placed_nodes(harness, cpu=1000, terms=hard) == ["n1"]
    assert rejection_code(harness, cpu=1000, terms=hard) == ("NO_CAPACITY", "resources")
    soft = PlacementSpec(labels=(WEB,), spread=(Spread("zone", WEB, soft=True),))
    assert placed_nodes(harness, cpu=1000, terms=soft) == ["n1"]


def test_affinity_attracts_and_anti_affinity_repels(harness):
    zone_nodes(harness, "a", "b", "b")
    in_b = (Constraint("zone", commands.IN, ("b",)),)
    assert placed_nodes(
        harness, cpu=1000, constraints=in_b, terms=PlacementSpec(labels=(WEB,))
    ) == ["n2"]
    near = PlacementSpec(affinity=(Affinity("zone", WEB),))
    assert placed_nodes(harness, cpu=8000, terms=near) == ["n3"]
    away = PlacementSpec(affinity=(Affinity("zone", WEB, anti=True),))
    assert placed_nodes(harness, cpu=1000, terms=away) == ["n1"]
    assert rejection_code(harness, cpu=8000, terms=away) == ("NO_CAPACITY", "resources.cpu")


def test_first_allocation_with_self_affinity_can_go_anywhere(harness):
    zone_nodes(harness, "a", "b")
    assert (
        rejection_code(harness, cpu=1000, terms=PlacementSpec(affinity=(Affinity("zone", WEB),)))[0]
        == "NO_CAPACITY"
    )
    own = PlacementSpec(affinity=(Affinity("zone", ("workflow", "w")),), labels=(WEB,))
    first = placed_nodes(harness, cpu=5000, terms=own)
    assert len(first) == 1
    assert rejection_code(harness, cpu=5000, terms=own)[0] == "NO_CAPACITY", (
        "only the first allocation's zone is allowed"
    )
    assert placed_nodes(harness, cpu=3000, terms=own) == first


def test_pending_request_starts_when_affinity_becomes_satisfiable(harness):
    zone_nodes(harness, "a", "b")
    near = PlacementSpec(affinity=(Affinity("zone", WEB),))
    waiting = harness.submit_at(2000, allocate("a", cpu=1000, wait_ms=90_000, terms=near))
    harness.submit_at(2001, allocate("b", cpu=1000, terms=PlacementSpec(labels=(WEB,))))
    assert [g.allocation_id for g in harness.last_events(Granted)] == [
        waiting.subject + 1,
        waiting.subject,
    ]
    away = PlacementSpec(affinity=(Affinity("", WEB, anti=True), Affinity("zone", WEB, anti=True)))
    in_a = (Constraint("zone", commands.IN, ("a",)),)
    avoids = harness.submit_at(
        2002, allocate("c", cpu=1000, wait_ms=90_000, constraints=in_a, terms=away)
    )
    live = harness.world.live[waiting.subject + 1].grant
    harness.submit_at(2003, commands.Release(live.allocation_id, live.token, "b"))
    assert [g.allocation_id for g in harness.last_events(Granted)] == [avoids.subject]


# Gangs


def zones_of(placed):
    return sorted((placed.count(each) for each in {*placed}), reverse=True)


@pytest.mark.parametrize(
    ("layout", "counts"), [(GANG_PACK, [10, 2]), (GANG_SPREAD, [6, 6])], ids=["pack", "spread"]
)
def test_twelve_members_over_two_domains_of_ten(harness, layout, counts):
    zone_nodes(harness, "a", "a", "b", "b", cpu=5000)
    terms = PlacementSpec(gang_layout=layout, gang_key="zone")
    zone = {"n1": "a", "n2": "a", "n3": "b", "n4": "b"}
    placed = placed_nodes(harness, cpu=1000, count=12, gang=True, terms=terms)
    assert zones_of([zone[node_id] for node_id in placed]) == counts


def test_a_packed_gang_takes_the_tightest_domain_that_holds_it(harness):
    zone_nodes(harness, "a", "a", "b", "b", "b", cpu=4000)
    harness.submit_at(
        1000, allocate("b", cpu=1000, constraints=(Constraint("zone", commands.IN, ("a",)),))
    )
    terms = PlacementSpec(gang_layout=GANG_PACK, gang_key="zone")
    assert {*placed_nodes(harness, cpu=1000, count=7, gang=True, terms=terms)} == {"n1", "n2"}


def test_a_strictly_packed_gang_takes_one_domain_or_none(harness):
    zone_nodes(harness, "a", "b", cpu=4000)
    strict = PlacementSpec(gang_layout=GANG_STRICT_PACK)
    assert rejection_code(harness, cpu=1000, count=5, gang=True, terms=strict) == (
        "NO_CAPACITY",
        "count",
    )
    assert zones_of(placed_nodes(harness, cpu=1000, count=4, gang=True, terms=strict)) == [4]


def test_strictly_spread_gang_uses_one_domain_per_member(harness):
    zone_nodes(harness, "a", "b", "b", cpu=4000)
    strict = PlacementSpec(gang_layout=GANG_STRICT_SPREAD)
    assert sorted(placed_nodes(harness, cpu=1000, count=3, gang=True, terms=strict)) == [
        "n1",
        "n2",
        "n3",
    ]
    by_zone = PlacementSpec(gang_layout=GANG_STRICT_SPREAD, gang_key="zone")
    assert rejection_code(harness, cpu=1000, count=3, gang=True, terms=by_zone)[0] == "NO_CAPACITY"


def test_elastic_gang_shrinks_to_fit_but_not_below_its_minimum(harness):
    zone_nodes(harness, "a", cpu=5000)
    elastic = PlacementSpec(gang_min=3)
    assert len(placed_nodes(harness, cpu=1000, count=9, gang=True, terms=elastic)) == 5
    waiting = harness.submit_at(
        2000, allocate("a", cpu=1000, count=9, gang=True, wait_ms=9000, terms=elastic)
    )
    for object_id in (1, 2):
        harness.submit_at(2001, commands.Release(object_id, object_id, "a"))
        assert harness.last_events(Granted) == []
    harness.submit_at(2001, commands.Release(3, 3, "a"))
    assert len(harness.last_events(Granted)) == 3
    assert [(w.request_id, w.reason, w.count) for w in harness.last_events(Withdrawn)] == [
        (waiting.subject, GANG_REDUCED, 6)
    ]


def test_quota_also_shrinks_an_elastic_gang(harness):
    zone_nodes(harness, "a", cpu=90_000)
    harness.submit_at(1000, quota("a", cpu=7500))
    assert (
        len(placed_nodes(harness, cpu=1000, count=50, gang=True, terms=PlacementSpec(gang_min=2)))
        == 7
    )


def test_a_gang_larger_than_the_fleet_is_rejected_at_once(harness):
    zone_nodes(harness, "a", "b", cpu=2000)
    command = {"cpu": 1000, "count": 5, "gang": True, "wait_ms": 9000}
    assert rejection_code(harness, **command) == ("UNSATISFIABLE", "count")
    assert rejection_code(harness, **command, terms=PlacementSpec(gang_min=5)) == (
        "UNSATISFIABLE",
        "count",
    )


# Alternatives


TWO_T4 = PlacementSpec(alternatives=(Alternative((("cpu", 500), ("gpu", 2000)), ("T4",)),))


def test_an_alternative_is_taken_when_the_first_demand_cannot_start(harness):
    harness.submit_at(1000, node("big", ("A100",), cpu=9000), node("small", ("T4", "T4"), cpu=9000))
    command = {"cpu": 1000, "gpu": 1000, "gpu_models": ("A100",), "terms": TWO_T4}
    assert placed_nodes(harness, **command) == ["big"]
    assert placed_nodes(harness, **command) == ["small"]
    grant = harness.last_events(Granted)[0]
    assert (grant.alternative, dict(grant.demand)) == (1, {"cpu": 500, "gpu": 2000})
    assert rejection_code(harness, **command)[0] == "NO_CAPACITY"


def test_pending_request_takes_the_first_available_alternative(harness):
    harness.submit_at(1000, node("big", ("A100",), cpu=9000), node("small", ("T4", "T4"), cpu=9000))
    command = {"cpu": 1000, "gpu": 1000, "gpu_models": ("A100",), "terms": TWO_T4}
    for _ in range(2):
        placed_nodes(harness, **command)
    waiting = harness.submit_at(2000, allocate("b", wait_ms=90_000, **command))
    harness.submit_at(2001, commands.Release(2, 2, "a"))
    assert [g.allocation_id for g in harness.last_events(Granted)] == [waiting.subject]
    assert harness.last_events(Granted)[0].alternative == 1


def test_request_is_unsatisfiable_only_if_every_alternative_is(harness):
    harness.submit_at(1000, node("small", ("T4", "T4"), cpu=9000), provider("p", api_quota=5))
    command = {"cpu": 1000, "gpu": 1000, "gpu_models": ("H100",)}
    assert rejection_code(harness, **command, wait_ms=9000) == ("UNSATISFIABLE", "gpu_models")
    assert placed_nodes(harness, **command, terms=TWO_T4) == ["small"]


# Explanations


def test_explanation_names_the_rule_that_excluded_the_nodes(harness):
    zone_nodes(harness, "a", "b")
    assert placed_nodes(harness, cpu=1000, terms=PlacementSpec(labels=(WEB,))) == ["n1"]
    harness.submit_at(1000, commands.Cordon("n2"))
    away = allocate(
        "a", cpu=1000, terms=PlacementSpec(affinity=(Affinity("zone", WEB, anti=True),))
    )
    reported = explain(harness.state, away)
    assert dict(reported.filtered) == {
        "state": 1,
        "constraint": 0,
        "capacity.cpu": 0,
        "anti_affinity.zone": 1,
        "reserved": 0,
    }
    assert [(b.code, b.subject) for b in reported.blockers] == [
        ("NODE_STATE", ""),
        ("ANTI_AFFINITY", "zone"),
        ("NODE_NOT_READY", "n2"),
    ]
    proof = find_blocker_sets(harness.state, to_queued(harness.state, away, Origin()))
    assert [[(b.code, b.subject) for b in each] for each in proof.sets] == [
        [("NODE_STATE", ""), ("ANTI_AFFINITY", "zone")]
    ]


@pytest.mark.parametrize(
    "terms",
    [
        PlacementSpec(labels=(WEB,), spread=(Spread("zone", WEB),)),
        PlacementSpec(affinity=(Affinity("zone", WEB),)),
    ],
    ids=["spread", "near"],
)
def test_rejection_names_a_missing_attribute_and_suggests_adding_it(harness, terms):
    harness.submit_at(1000, node("n1", cpu=4000))
    assert harness.submit_at(
        1000, allocate("b", cpu=1000, terms=PlacementSpec(labels=(WEB,)))
    ).token
    request = allocate("a", cpu=1000, terms=terms)
    reported = explain(harness.state, request)
    assert [(b.code, b.subject) for b in reported.blockers] == [("NO_ATTRIBUTE", "zone")]
    assert (reported.verdict, reported.never) == (
        NEVER_FITS,
        Rejection("NO_CAPACITY", "terms", "zone"),
    )
    proof = find_blocker_sets(harness.state, to_queued(harness.state, request, Origin()))
    assert [[b.code for b in each] for each in proof.sets] == [["NO_ATTRIBUTE"]]
    assert proof.changes == (Change("ATTRIBUTE", "zone", "", 1),)
    rejection = add_rejection_details(
        harness.state,
        CommandEnvelope(request, Origin()),
        harness.submit_at(1000, request).rejection,
    )
    assert (rejection.code, rejection.field, rejection.subject) == ("NO_CAPACITY", "terms", "zone")
    assert "wait" not in suggest_remedy(rejection, may_wait=True)
    harness.submit_at(1000, node("n1", cpu=4000, attributes=(("zone", "a"),)))
    assert harness.submit_at(1000, request).token


def test_no_fleet_change_is_suggested_for_affinity_without_a_target(harness):
    zone_nodes(harness, "a")
    request = allocate("a", cpu=1000, terms=PlacementSpec(affinity=(Affinity("zone", WEB),)))
    proof = find_blocker_sets(harness.state, to_queued(harness.state, request, Origin()))
    assert [[b.code for b in each] for each in proof.sets] == [["AFFINITY"]]
    assert proof.changes == ()


def test_taints_and_pools_are_separate_filters(harness):
    harness.submit_at(1000, node("n1", cpu=1000, taints=(("x", ""),)))
    reported = explain(harness.state, allocate("a", cpu=500, terms=PlacementSpec(pool="p")))
    assert reported.verdict == NEVER_FITS
    assert [(b.code, b.subject) for b in reported.blockers] == [("POOL", "p"), ("TAINT", "")]
    reported = explain(harness.state, allocate("a", cpu=500))
    assert [(b.code, b.subject) for b in reported.blockers] == [("TAINT", "")]


def test_explanation_counts_the_members_of_a_strict_gang_that_fit(harness):
    zone_nodes(harness, "a", "b", cpu=4000)
    gang = allocate(
        "a", cpu=1000, count=6, gang=True, terms=PlacementSpec(gang_layout=GANG_STRICT_PACK)
    )
    proof = find_blocker_sets(harness.state, to_queued(harness.state, gang, Origin()))
    assert [(b.subject, b.requested, b.available) for each in proof.sets for b in each] == [
        ("count", 6, 4)
    ]


def test_anti_affinity_applies_within_a_gang(harness):
    zone_nodes(harness, "a", "a", "b")
    alone = PlacementSpec(labels=(WEB,), affinity=(Affinity("zone", WEB, anti=True),))
    assert sorted(placed_nodes(harness, cpu=1000, count=2, gang=True, terms=alone)) == ["n1", "n3"]
    harness.submit_at(2000, commands.Release(1, 1, "a"), commands.Release(2, 2, "a"))
    assert rejection_code(harness, cpu=1000, count=3, gang=True, terms=alone)[0] == "NO_CAPACITY"


def test_anti_affinity_is_not_symmetric(harness):
    """Unlike in Kubernetes, it constrains only the request that declares it, at placement time."""
    zone_nodes(harness, "a")
    lone = PlacementSpec(affinity=(Affinity("zone", WEB, anti=True),))
    assert placed_nodes(harness, cpu=1000, terms=lone) == ["n1"]
    assert placed_nodes(harness, cpu=1000, terms=PlacementSpec(labels=(WEB,))) == ["n1"]
    assert rejection_code(harness, cpu=1000, terms=lone)[0] == "NO_CAPACITY"
