"""Explanations of pending requests: the verdict, the blockers and the filter that excludes each node."""

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import Constraint
from raftalloc.core.model.quantities import AMOUNT_MAX
from raftalloc.core.model.records import FITS_NOW, MUST_WAIT, NEVER_FITS, Blocker
from raftalloc.core.query.explanation.explain import explain, explain_pending
from tests.core.support.commands import allocate, node, not_none, provider, quota, reserve
from tests.core.support.harness import Harness

EAST = (Constraint("zone", commands.IN, ("east",)),)


@pytest.fixture
def harness():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("full", ("T4",), cpu=4000, attributes=(("zone", "east"),)))
    harness.submit_at(1000, allocate("x", cpu=4000, gpu=800))
    harness.submit_at(1000, node("gone", cpu=8000), node("free", cpu=2000, memory=2048))
    harness.submit_at(1000, provider("p", api_quota=1000), commands.Cordon("gone"))
    return harness


def test_request_that_fits_names_its_node(harness):
    explanation = explain(harness.state, allocate("a", cpu=1000, memory=1024, api_quota=10))
    assert (explanation.verdict, explanation.chosen, explanation.blockers) == (FITS_NOW, "free", ())
    assert (explanation.nodes, explanation.feasible, explanation.position) == (3, 1, 0)


def test_nodes_are_counted_under_their_first_failing_filter(harness):
    explanation = explain(harness.state, allocate("a", cpu=3000, constraints=EAST))
    assert explanation.filtered == (
        ("state", 1),
        ("constraint", 1),
        ("capacity.cpu", 1),
        ("reserved", 0),
    )
    assert explanation.verdict == MUST_WAIT
    assert explanation.blockers == (
        Blocker("NODE_STATE", "", "", 1, 2),
        Blocker("CONSTRAINTS", "zone", "", 1, 2, nodes="with zone=east"),
        Blocker("NO_CAPACITY", "", "cpu", 3000, 0, nodes="with zone=east"),
    )


def test_fleet_wide_shortage_is_named_even_after_an_earlier_filter(harness):
    explanation = explain(harness.state, allocate("a", cpu=9000, gpu=3000, memory=1024))
    assert dict(explanation.filtered)["capacity.gpu"] == 0
    assert explanation.blockers == (
        Blocker("NODE_STATE", "", "", 1, 2),
        Blocker("NO_CAPACITY", "", "cpu", 9000, 2000),
        Blocker("NO_CAPACITY", "", "gpu", 3000, 200),
    )


def test_gpus_are_a_separate_filter(harness):
    explanation = explain(harness.state, allocate("a", gpu=200, gpu_models=("A100",)))
    assert explanation.verdict == NEVER_FITS
    assert dict(explanation.filtered) == {
        "state": 1,
        "constraint": 0,
        "capacity.gpu": 1,
        "device": 1,
        "reserved": 0,
    }
    absent = "no node has a GPU of model A100"
    assert Blocker("NO_DEVICE", "A100", "gpu", 200, 0, message=absent) in explanation.blockers
    assert explain(harness.state, allocate("a", gpu=200)).verdict == FITS_NOW


def test_provider_shortage_is_named_with_node_shortages(harness):
    explanation = explain(harness.state, allocate("a", cpu=3000, api_quota=2000))
    assert explanation.verdict == NEVER_FITS
    assert Blocker("NO_PROVIDER", "", "api_quota", 2000, 1000) in explanation.blockers
    assert [b.code for b in explanation.blockers] == ["NO_PROVIDER", "NODE_STATE", "NO_CAPACITY"]


def test_every_blocking_ancestor_quota_is_named(harness):
    harness.submit_at(
        1001, quota("org", cpu=1500), quota("a", "org", cpu=1000), quota("root", cpu=4500)
    )
    explanation = explain(harness.state, allocate("a", cpu=2000))
    assert explanation.verdict == NEVER_FITS
    assert explanation.blockers == (
        Blocker("QUOTA_EXCEEDED", "a", "cpu", 2000, 1000, rule="limit"),
        Blocker("QUOTA_EXCEEDED", "org", "cpu", 2000, 1500, rule="limit"),
        Blocker("QUOTA_EXCEEDED", "root", "cpu", 2000, 500, rule="limit"),
    )
    assert explain(harness.state, allocate("b", cpu=800)).verdict == MUST_WAIT


def test_future_reservation_is_a_filter(harness):
    harness.submit_at(1001, reserve("r", cpu=2000, start_ms=5000, duration_ms=1000))
    explanation = explain(harness.state, allocate("a", cpu=1000, duration_ms=9000))
    assert explanation.verdict == MUST_WAIT
    assert dict(explanation.filtered)["reserved"] == 1
    assert Blocker("RESERVED", "", "", 1, 0) in explanation.blockers
    assert explain(harness.state, allocate("a", cpu=1000, duration_ms=3999)).verdict == FITS_NOW


def test_a_gang_that_fits_in_part_has_a_blocker_too(harness):
    explanation = explain(harness.state, allocate("a", cpu=1500, count=2, gang=True))
    assert (explanation.verdict, explanation.feasible) == (MUST_WAIT, 1)
    assert explanation.blockers == (
        Blocker("NO_CAPACITY", "", "cpu", 3000, 1500),
        Blocker("NODE_NOT_READY", "gone", "", 1, 0, rule="cordoned"),
    )


def test_unknown_kind_never_fits(harness):
    explanation = explain(harness.state, allocate("a", cpu=1, disk__nvme=5))
    assert explanation.verdict == NEVER_FITS
    assert explanation.blockers == (Blocker("UNKNOWN_KIND", "disk.nvme", "disk.nvme", 5, 0),)


def test_numbers_stay_within_int64(harness):
    harness.submit_at(1001, quota("a", cpu=AMOUNT_MAX))
    explanation = explain(harness.state, allocate("a", cpu=AMOUNT_MAX, count=10_000, gang=True))
    assert explanation.verdict == NEVER_FITS
    assert all(max(b.requested, b.available) < 1 << 63 for b in explanation.blockers)


def test_only_pending_requests_have_an_explanation_and_a_position(harness):
    harness.submit_at(1001, allocate("a", cpu=3000, wait_ms=9000, priority=commands.LOW))
    harness.submit_at(1001, allocate("b", cpu=3000, wait_ms=9000, priority=commands.HIGH))
    assert not_none(explain_pending(harness.state, 2)).position == 2
    assert not_none(explain_pending(harness.state, 3)).position == 1
    assert explain_pending(harness.state, 1) is None
    assert explain_pending(harness.state, 99) is None


def test_draw_is_explained_by_its_reservation_alone(harness):
    harness.submit_at(
        1001, quota("r", cpu=1000), reserve("r", cpu=1000, start_ms=5000, duration_ms=1000)
    )
    harness.submit_at(1002, quota("r", cpu=0))

    def explanation(**settings):
        return explain(harness.state, allocate("r", reservation_id=2, **settings))

    assert explanation(cpu=500).verdict == MUST_WAIT
    assert explanation(cpu=500).blockers == (Blocker("RESERVATION_NOT_OPEN", "2", "", 0, 0),)
    harness.submit_at(5000, commands.Tick())
    assert (explanation(cpu=1000).verdict, explanation(cpu=1000).chosen) == (FITS_NOW, "free")
    assert explanation(cpu=600, count=2).blockers == (
        Blocker("RESERVATION_EXHAUSTED", "2", "cpu", 1200, 1000),
    )
    assert explanation(cpu=500, constraints=EAST).blockers == (
        Blocker("UNSATISFIABLE", "cpu", "cpu", 500, 0),
    )
    other = explain(harness.state, allocate("r", cpu=1, reservation_id=2), principal="other")
    assert (other.verdict, other.blockers[0].code) == (NEVER_FITS, "WRONG_OWNER")
    assert explain(harness.state, allocate("r", cpu=1, reservation_id=9)).verdict == NEVER_FITS
