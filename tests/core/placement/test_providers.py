"""A request chooses its providers by name or by attributes."""

from dataclasses import replace

import pytest

from raftalloc.core.model.commands import IN, Constraint, RemoveNode
from raftalloc.core.model.events import Granted, ReservationMade
from raftalloc.core.model.records import GRANTED, QUEUED
from raftalloc.core.model.scheduling.placement_spec import Alternative, PlacementSpec
from tests.core.support.commands import allocate, code_of, node, provider, reserve
from tests.core.support.harness import Harness

ORDERS = (Constraint("db", IN, ("orders",)),)
PG = PlacementSpec(providers=("pg",))
FLEET = (
    node("box", cpu=8_000, attributes=(("zone", "eu"),)),
    provider("redis", db_connections=12_000),  # The best fit.
    provider("pg", db_connections=24_000, attributes=(("db", "orders"),)),
    provider("llm", api_quota=1_000),
)


@pytest.mark.parametrize("choice", [{"terms": PG}, {"constraints": ORDERS}])
def test_chosen_provider_caps_a_batch(choice):
    harness = Harness(*FLEET, allocate(cpu=1))
    harness.submit(*[allocate(db_connections=2_000, **choice)] * 20)
    assert [grant.suppliers for grant in harness.last_events(Granted)] == [("pg",)] * 12
    assert harness.submit(allocate(db_connections=2_000, wait_ms=1_000, **choice)).status == QUEUED
    harness.release(harness.live_grants()[-1].allocation_id)
    assert harness.last_events(Granted)[0].suppliers == ("pg",)


def test_name_leaves_the_node_and_other_kinds_free():
    harness = Harness(*FLEET, allocate(cpu=1, db_connections=1, api_quota=1, terms=PG))
    assert harness.values(Granted, "suppliers") == [("llm", "box", "pg")]


@pytest.mark.parametrize("name", ["typo", "box", "llm"])
def test_name_without_effect_is_rejected(name):
    outcome = Harness(*FLEET).submit(
        allocate(cpu=1, db_connections=1, terms=PlacementSpec(providers=(name,)))
    )
    assert (outcome.rejection.field, outcome.rejection.subject) == ("terms.providers", name)


def test_removed_provider_is_not_replaced():
    harness = Harness(*FLEET, allocate(db_connections=24_000, terms=PG))
    harness.submit(allocate(db_connections=1, terms=PG, wait_ms=1_000))
    harness.submit(RemoveNode("pg", force=True))
    assert harness.live_grants() == []


def test_constraints_of_a_request_with_a_node_option_ignore_providers():
    terms = PlacementSpec(alternatives=(Alternative((("api_quota", 1),)),))
    request = allocate(cpu=9_000, terms=terms, constraints=(Constraint("zone", IN, ("eu",)),))
    assert Harness(*FLEET).submit(request).status == GRANTED


def test_rules_3_ignore_constraints_on_providers():
    harness = Harness(*FLEET, allocate(db_connections=1, constraints=ORDERS), rules=3)
    assert harness.values(Granted, "suppliers") == [("redis",)]


def test_reservation_and_its_draws_respect_the_choice():
    harness = Harness(*FLEET)
    booked = harness.submit(
        reserve(db_connections=5, constraints=ORDERS, start_ms=0, duration_ms=9_000)
    )
    assert harness.values(ReservationMade, "suppliers") == [("pg",)]
    draw = allocate(db_connections=1, reservation_id=booked.subject)
    assert harness.submit(replace(draw, terms=PG)).status == GRANTED
    assert (
        code_of(harness.submit(replace(draw, terms=PlacementSpec(providers=("redis",)))))
        == "UNSATISFIABLE"
    )
