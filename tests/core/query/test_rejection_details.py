"""Replies add the owner to a rejection without changing the stored event."""

from dataclasses import replace

import pytest

from raftalloc.core.model.commands import (
    Cancel,
    CancelReservation,
    Command,
    CommandEnvelope,
    Origin,
    Release,
    Renew,
)
from raftalloc.core.model.rejections import describe, suggest_remedy
from raftalloc.core.query.rejection_details import add_rejection_details
from raftalloc.server.convert import explain
from tests.core.support.commands import allocate, node, not_none, reserve
from tests.core.support.harness import DAY, HOUR, Harness

ALICE, BOB = Origin("alice"), Origin("bob")


@pytest.fixture
def harness() -> Harness:
    """Give alice allocation 1, pending request 2 and future reservation 3."""
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=4000))
    harness.submit_at(
        1000, allocate("a", cpu=3000), allocate("a", cpu=3000, wait_ms=9000), origin=ALICE
    )
    harness.submit_at(1000, reserve("a", cpu=500, start_ms=20_000, duration_ms=1000), origin=ALICE)
    return harness


@pytest.mark.parametrize("command", [Release(1, 1, "a"), Cancel(2, "a"), CancelReservation(3)])
def test_rejection_names_the_owning_principal(harness: Harness, command: Command):
    rejected = not_none(harness.submit_at(1000, command, origin=BOB).rejection)
    assert rejected.code == "WRONG_OWNER"
    assert "alice" not in describe(rejected), "the stored rejection is unchanged"
    detailed = add_rejection_details(harness.state, CommandEnvelope(command, BOB), rejected)
    assert (detailed.code, detailed.field, detailed.subject) == (
        "WRONG_OWNER",
        "principal",
        "alice",
    )
    assert "alice" in describe(detailed)
    assert "allocation terminate" in suggest_remedy(detailed)


def test_rejection_within_one_principal_concerns_the_agent(harness: Harness):
    command = Renew(1, 1, "b")
    rejected = not_none(harness.submit_at(1000, command, origin=ALICE).rejection)
    assert (
        add_rejection_details(harness.state, CommandEnvelope(command, ALICE), rejected) == rejected
    )
    assert (rejected.code, rejected.field) == ("WRONG_OWNER", "agent_id")


def remedy_for(harness: Harness, command: Command, origin: Origin = ALICE) -> str:
    rejected = not_none(harness.submit(command, origin=origin).rejection)
    return suggest_remedy(
        add_rejection_details(harness.state, CommandEnvelope(command, origin), rejected)
    )


def test_tentative_is_suggested_only_if_it_books_the_window():
    harness = Harness(node("n", ("A",)), allocate(gpu=1000))
    booking = reserve(gpu=1000, start_ms=7 * DAY, duration_ms=HOUR)
    assert "tentative=True" in remedy_for(harness, booking)
    assert harness.submit(replace(booking, tentative=True)).rejection is None
    assert "tentative" not in remedy_for(harness, booking)


def test_rejection_and_explanation_name_the_reservation_of_the_workflow():
    harness = Harness(node("n", ("A",), cpu=8))
    harness.submit(reserve("audit", gpu=1000, start_ms=0, duration_ms=HOUR), origin=ALICE)
    request = allocate(gpu=1000, cpu=2)
    changes = explain.for_request(harness.state, request, "alice", 0).changes
    assert [(each.what, each.subject) for each in changes] == [("DRAW", "1")]
    assert "reservation_id=1" in remedy_for(harness, request)
    assert "reservation" not in remedy_for(harness, request, BOB)
    assert harness.submit(replace(request, reservation_id=1), origin=ALICE).rejection is None
