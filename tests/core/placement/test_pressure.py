"""Node throttling by measured CPU and memory use."""

import pytest

from raftalloc.core import settle
from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.machine import next_due_ms
from raftalloc.core.model import commands, events, records, rejections
from raftalloc.core.model.commands import CRITICAL, HIGH, LOW, MeasureNode, SetQueue, Tick
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_STRICT_SPREAD,
    Alternative,
    PlacementSpec,
)
from raftalloc.core.query.explanation.blockers import find_blocker_sets
from raftalloc.core.query.explanation.explain import explain
from tests.core.support.commands import allocate, code_of, node, provider, reserve, vector
from tests.core.support.harness import Harness

WAIT_MS = 900_000
TRANSITIONS = events.NodeThrottled, events.NodeUnthrottled


def load(node_id="n1", **shares):
    return MeasureNode(node_id, vector(shares), 60_000)


def granted_nodes(harness):
    return [event.node_id for event in harness.last_events(events.Granted)]


@pytest.fixture
def harness():
    harness = Harness()
    settings = SetQueue(cpu_threshold=80, memory_threshold=85, min_run_ms=0)
    harness.submit_at(1, settings, node("n1", ("T4",), cpu=10, memory=10))
    return harness


def test_off_by_default():
    harness = Harness(oracle=True)
    harness.submit_at(1, node("n1", cpu=10), load(cpu=1000), allocate(cpu=1))
    assert granted_nodes(harness) == ["n1"]


@pytest.mark.parametrize(("kind", "limit", "resume"), [("cpu", 800, 720), ("memory", 850, 765)])
def test_hysteresis(harness, kind, limit, resume):
    harness.submit_at(
        2, *(load(**{kind: n}) for n in (limit, limit + 1, 1000, resume + 1, resume, limit))
    )
    assert harness.last_events(*TRANSITIONS) == [
        events.NodeThrottled("n1", ((kind, limit // 10),), ((kind, limit + 1),)),
        events.NodeUnthrottled("n1", ((kind, resume),)),
    ]


def test_either_kind_keeps_the_node_throttled(harness):
    outcome = harness.submit_at(
        2, load(cpu=900, memory=900), load(cpu=0, memory=800), allocate(cpu=1)
    )
    assert "memory use exceeded 85%" in rejections.describe(outcome.rejection)


@pytest.mark.parametrize(
    "form",
    [
        {"cpu": 1},
        {"gpu": 500},
        {"cpu": 1, "count": 10},
        {"cpu": 1, "count": 10, "gang": True},
        {"cpu": 1, "count": 20, "gang": True, "terms": PlacementSpec(gang_min=2)},
        {"cpu": 1, "terms": PlacementSpec(alternatives=(Alternative((("memory", 1),)),))},
        {"cpu": 20, "terms": PlacementSpec(alternatives=(Alternative((("memory", 1),)),))},
    ],
)
def test_every_form_is_held_back_unless_critical(harness, form):
    assert (
        code_of(harness.submit_at(2, load(cpu=900), allocate(priority=HIGH, **form)))
        == "NODE_THROTTLED"
    )
    assert explain(harness.state, allocate(**form)).verdict == records.MUST_WAIT
    assert harness.submit_at(2, allocate(wait_ms=WAIT_MS, **form)).status == records.QUEUED
    assert harness.submit_at(2, allocate(priority=CRITICAL, **form)).status == records.GRANTED


def test_other_nodes_and_providers_are_unaffected(harness):
    harness.submit_at(2, load(cpu=900), node("n2", cpu=100), provider("p", api_quota=5))
    harness.submit_at(3, allocate(cpu=1, policy=commands.FIRST_FIT), allocate(api_quota=1))
    assert granted_nodes(harness) == ["n2", ""]


def test_other_shortages_keep_their_codes(harness):
    harness.submit_at(2, allocate(cpu=8), load(cpu=900))
    assert code_of(harness.submit_at(3, allocate(cpu=3))) == "NO_CAPACITY"
    assert code_of(harness.submit_at(3, allocate(cpu=1, count=3, gang=True))) == "NO_CAPACITY"
    assert code_of(harness.submit_at(3, allocate(cpu=11))) == "UNSATISFIABLE"
    spread = allocate(
        cpu=1, count=2, gang=True, terms=PlacementSpec(gang_layout=GANG_STRICT_SPREAD)
    )
    assert code_of(harness.submit_at(3, spread)) == "NO_CAPACITY"


@pytest.mark.parametrize(
    ("at_ms", "relief"),
    [
        (3, load(cpu=720)),
        (3, load()),
        (3, SetQueue(cpu_threshold=0)),
        (3, SetQueue(cpu_threshold=91)),
        (60_002, Tick()),
    ],
)
def test_pending_request_starts_when_throttling_ends(harness, at_ms, relief):
    harness.submit_at(2, load(cpu=900), allocate(cpu=1, wait_ms=WAIT_MS), node("n2", disk=1))
    harness.submit_at(at_ms, relief)
    assert harness.last_events(events.NodeUnthrottled)
    assert granted_nodes(harness) == ["n1"]


def test_new_threshold_is_applied_in_bounded_steps(harness, monkeypatch):
    monkeypatch.setattr(settle, "FIRED_MAX", 2)
    for name in "abcde":
        harness.submit_at(2, node(name, cpu=1), load(name, cpu=600))
    harness.submit_at(3, SetQueue(cpu_threshold=50))
    assert len(harness.last_events(*TRANSITIONS)) == 2
    assert 0 < next_due_ms(harness.state) <= 3
    harness.submit_at(3, Tick())
    assert len(harness.state.fleet.throttled) == 5


def test_reused_row_is_not_throttled(harness):
    harness.submit_at(
        2, load(cpu=900), commands.RemoveNode("n1"), node("n2", cpu=1), allocate(cpu=1)
    )
    assert granted_nodes(harness) == ["n2"]


def test_planned_start_of_throttled_request_does_not_block_critical(harness):
    harness.submit_at(2, SetQueue(order=commands.FIFO), allocate(cpu=5, duration_ms=9000))
    harness.submit_at(
        3, allocate(cpu=10, wait_ms=WAIT_MS), allocate(cpu=1, priority=CRITICAL, wait_ms=WAIT_MS)
    )
    assert not granted_nodes(harness)
    harness.submit_at(4, load(cpu=900))
    assert [event.priority for event in harness.last_events(events.Granted)] == [CRITICAL]


def test_throttled_request_takes_no_backfill_slot(harness):
    harness.submit_at(2, SetQueue(order=commands.FIFO, backfill=commands.EASY))
    harness.submit_at(
        2, allocate(cpu=5, duration_ms=9000), load(cpu=900), allocate(cpu=1, wait_ms=WAIT_MS)
    )
    large = harness.submit_at(3, allocate(cpu=10, priority=CRITICAL, wait_ms=WAIT_MS))
    assert code_of(harness.submit_at(4, allocate(cpu=1, priority=CRITICAL))) == "NO_CAPACITY"
    assert [event.request_id for event in harness.last_events(events.Promised)] == [large.subject]


@pytest.fixture(
    params=[{"preemption": commands.LOWER_PRIORITY}, {"reclaim": commands.RECLAIM_NOMINAL}]
)
def preemptible(harness, request):
    quotas = (
        QuotaNode("a", "root", allowance=QuotaSpec(nominal=(("cpu", 9),))),
        QuotaNode("b", "root", allowance=QuotaSpec(nominal=(("cpu", 1),))),
    )
    if "reclaim" in request.param:
        harness.submit_at(2, commands.ApplyQuotas(quotas))
    harness.submit_at(2, SetQueue(**request.param), allocate("b", cpu=10, priority=LOW))
    return harness


def test_only_critical_preempts_on_a_throttled_node(preemptible):
    preemptible.submit_at(3, load(cpu=900), allocate(cpu=5, priority=HIGH, wait_ms=WAIT_MS))
    assert not preemptible.last_events(events.Preempting)
    preemptible.submit_at(4, allocate(cpu=5, priority=CRITICAL, wait_ms=WAIT_MS))
    assert preemptible.last_events(events.Preempting)


def test_victims_are_spared_when_the_node_is_throttled(preemptible):
    preemptible.submit_at(3, allocate(cpu=5, priority=HIGH, wait_ms=WAIT_MS))
    preemptible.submit_at(4, load(cpu=900))
    assert preemptible.last_events(events.Spared)
    preemptible.submit_at(50_000, load(cpu=0))
    preemptible.submit_at(70_000, Tick())
    assert preemptible.last_events(events.Preempting)


def test_migration_leaves_but_does_not_enter(harness):
    held = harness.submit_at(2, allocate(cpu=1))
    harness.submit_at(3, node("n2", cpu=10), load(cpu=900), load("n2", cpu=900))
    assert code_of(harness.submit_at(4, commands.Migrate(held.subject, "n2"))) == "NODE_THROTTLED"
    harness.submit_at(5, load("n2", cpu=0), commands.Migrate(held.subject))
    assert granted_nodes(harness) == ["n2"]


def test_resize_may_not_take_more_from_the_node(harness):
    def resize(held, **demand):
        return harness.submit_at(4, commands.Resize(held.subject, held.token, "a", vector(demand)))

    normal, critical = (
        harness.submit_at(2, allocate(cpu=2, priority=each)) for each in (HIGH, CRITICAL)
    )
    harness.submit_at(3, load(cpu=900), provider("p", api_quota=5))
    assert code_of(resize(normal, cpu=3)) == "NODE_THROTTLED"
    assert resize(normal, cpu=1, api_quota=1).status == records.DONE
    assert resize(critical, cpu=3).status == records.DONE


def test_reservation_keeps_its_guarantee(harness):
    booked = harness.submit_at(2, load(cpu=900), reserve(cpu=4, start_ms=100, duration_ms=1000))
    harness.submit_at(100, allocate(cpu=4, reservation_id=booked.subject))
    assert granted_nodes(harness) == ["n1"]


def test_explain_names_throttling_and_the_remedy(harness):
    def analyze(request):
        assert [each.code for each in explain(harness.state, request).blockers] == [
            "NODE_THROTTLED"
        ]
        return find_blocker_sets(
            harness.state, to_queued(harness.state, request, commands.Origin())
        )

    harness.submit_at(2, load(cpu=900))
    assert analyze(allocate(cpu=1)).changes == (records.Change("UNTHROTTLE", "n1", "cpu", 720),)
    harness.submit_at(3, node("n2", cpu=10))
    (blockers,) = analyze(allocate(cpu=10, count=2, gang=True)).sets
    assert [each.code for each in blockers] == ["NO_CAPACITY", "NODE_THROTTLED"]
