"""Explanations of failed migrations, checked by the independent verifier."""

import pytest

from raftalloc.core.model import commands, rejections
from raftalloc.core.model.commands import Allocate
from raftalloc.core.model.records import FITS_NOW, Blocker, Change
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.query.explanation.migration import MigrationExplanation, explain_move
from tests.core.oracle.blockers import Move, verify
from tests.core.support.commands import (
    allocate,
    code_of,
    node,
    not_none,
    provider,
    quota,
    reserve,
)
from tests.core.support.harness import Harness

REQUEST = {"cpu": 3000, "memory": 2048}


@pytest.fixture
def harness() -> Harness:
    """Place one allocation on `first`, from which it must migrate."""
    harness = Harness(oracle=True)
    harness.submit_at(
        1000, node("first", cpu=8000, memory=8192), node("small", cpu=2000, memory=8192)
    )
    harness.submit_at(1000, node("full", cpu=8000, memory=8192), commands.Cordon("first"))
    harness.submit_at(1001, allocate("x", cpu=6000, memory=1024), commands.Uncordon("first"))
    harness.submit_at(1002, allocate("a", **REQUEST, policy=commands.FIRST_FIT))
    return harness


def explained(harness: Harness, to: str = "") -> MigrationExplanation:
    return not_none(explain_move(harness.state, 2, "first", to))


def queued_request() -> Allocate:
    return allocate("a", **REQUEST)


def test_source_node_is_named_when_no_other_fits(harness: Harness):
    assert code_of(harness.submit_at(1003, commands.Migrate(2))) == rejections.NO_CAPACITY
    found = explained(harness)
    assert found.explanation.verdict != FITS_NOW
    assert found.blocker_sets.sets == (
        (Blocker("ELSEWHERE", "first", "", 1, 2), Blocker("NO_CAPACITY", "", "cpu", 3000, 2000)),
    )
    assert found.blocker_sets.changes == (Change("FREE", "full", "cpu", 1000),)
    assert verify(harness.state, queued_request(), found.blocker_sets, Move("first")) == []
    assert dict(found.explanation.filtered)["elsewhere"] == 1


def test_suggested_change_allows_the_migration(harness: Harness):
    harness.submit_at(1003, node("full", cpu=9000, memory=8192))
    assert explained(harness).explanation.verdict == FITS_NOW
    assert explained(harness).explanation.chosen == "full"
    assert harness.submit_at(1004, commands.Migrate(2)).rejection is None


def test_explicit_target_limits_the_analysis(harness: Harness):
    found = explained(harness, "small")
    assert verify(harness.state, queued_request(), found.blocker_sets, Move("first", "small")) == []
    assert found.blocker_sets.changes == (Change("GROW", "small", "cpu", 1000),)
    codes = sorted(each.code for blockers in found.blocker_sets.sets for each in blockers)
    assert codes == ["ELSEWHERE", "NO_CAPACITY"]


def test_migration_needs_no_extra_quota(harness: Harness):
    harness.submit_at(1003, node("full", cpu=20_000, memory=8192), quota("a", cpu=5000))
    assert explained(harness).blocker_sets.sets == ()
    assert harness.submit_at(1004, commands.Migrate(2)).rejection is None


@pytest.mark.parametrize(
    ("to", "code", "changes"),
    [
        ("nowhere", rejections.UNKNOWN_NODE, ()),
        ("first", rejections.NOT_MIGRATABLE, ()),
        ("full", rejections.NODE_STATE, (Change("READY", "full", "", 1),)),
    ],
)
def test_ineligible_target_is_the_only_blocker(harness: Harness, to, code, changes):
    harness.submit_at(1003, commands.Cordon("full"))
    rejected = harness.submit_at(1004, commands.Migrate(2, to)).rejection
    assert isinstance(rejected, Rejection)
    found = explained(harness, to)
    assert found.blocker_sets.sets == ((Blocker(code, rejected.subject, "", 1, 0),),)
    assert found.blocker_sets.changes == changes


def test_unmovable_allocation_is_the_only_blocker():
    harness = Harness(oracle=True)
    harness.submit_at(
        1000, node("n1", cpu=4000), node("n2", cpu=4000), provider("p", api_quota=1000)
    )
    harness.submit_at(1000, reserve("a", cpu=1000, start_ms=1000, duration_ms=60_000))
    harness.submit_at(1001, allocate("a", cpu=1000, reservation_id=1))
    rejected = harness.submit_at(1002, commands.Migrate(2)).rejection
    assert isinstance(rejected, Rejection)
    found = not_none(explain_move(harness.state, 2, "n1"))
    assert found.blocker_sets.sets == ((Blocker(rejected.code, "2", "", 1, 0),),)
    assert explain_move(harness.state, 99, "n1") is None
