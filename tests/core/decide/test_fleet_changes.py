"""Nodes that shrink, leave and return under running work; extreme amounts; size limits."""

import pytest

from raftalloc.core.codec import entries
from raftalloc.core.decide import allocations
from raftalloc.core.invariants import check
from raftalloc.core.machine import apply, fold, next_due_ms
from raftalloc.core.model import commands, events, rejections
from raftalloc.core.model.commands import CommandEnvelope, Constraint, Entry
from raftalloc.core.model.events import Granted, ReservationEnded
from raftalloc.core.model.quantities import AMOUNT_MAX, FLEET_AMOUNT_MAX
from raftalloc.core.model.records import DONE, GRANTED, REJECTED
from raftalloc.core.model.rejections import describe
from raftalloc.core.query import views
from raftalloc.core.scheduler.admission import ADMITTED_MAX
from tests.core.support.commands import allocate, code_of, node, provider, quota, reserve
from tests.core.support.harness import Harness, new_state

ON_N1 = (Constraint("is", commands.IN, ("n1",)),)
N1 = (("is", "n1"),)


@pytest.fixture
def harness():
    return Harness(oracle=True)


# Fleet changes


@pytest.mark.slow
def test_a_node_with_fewer_devices_than_are_in_use_survives_a_restart(harness):
    harness.submit_at(1000, node("n1", ("T4",) * 16, cpu=8000))
    harness.submit_at(1000, *[allocate("a", gpu=1000) for _ in range(12)])
    harness.submit_at(1000, reserve("r", gpu=3000, start_ms=9000, duration_ms=1000))
    harness.submit_at(2000, node("n1", ("T4",) * 2, cpu=8000))
    harness.replicas.restore_follower()
    assert code_of(harness.submit_at(2001, allocate("a", gpu=100))) == rejections.NO_CAPACITY
    for object_id in range(1, 13):
        harness.submit_at(2002, commands.Release(object_id, object_id, "a"))
    assert harness.submit_at(2003, allocate("a", gpu=1000, duration_ms=500)).status == GRANTED
    harness.submit_at(10_000, commands.Tick())
    assert [e.reason for e in harness.last_events(ReservationEnded)] == [events.BROKEN]


def test_reused_node_name_is_a_new_node(harness):
    harness.submit_at(1000, node("n1", cpu=4000), node("n2", cpu=4000), allocate("a", cpu=1000))
    harness.submit_at(1001, commands.Drain("n1", 5000))
    harness.submit_at(1002, commands.RemoveNode("n1", force=True), node("n1", cpu=4000))
    harness.replicas.restore_follower()
    assert (
        harness.submit_at(1003, allocate("a", cpu=1000, policy=commands.FIRST_FIT)).status
        == GRANTED
    )
    assert [g.node_id for g in harness.last_events(Granted)] == ["n2"]  # n1 now ranks later
    harness.submit_at(5000, commands.Tick())
    assert harness.last_events(object) == []
    assert (
        harness.submit_at(5001, commands.Renew(1, 1, "a")).rejection.code
        == rejections.ALREADY_ENDED
    )


def test_removed_nodes_row_can_be_reused_by_a_provider(harness):
    harness.submit_at(1000, node("x", ("T4",), cpu=4000), allocate("a", gpu=500))
    assert code_of(harness.submit_at(1001, provider("x", api_quota=5))) == rejections.WRONG_SCOPE
    harness.submit_at(1002, commands.RemoveNode("x", force=True), provider("x", api_quota=1000))
    harness.replicas.restore_follower()
    assert harness.submit_at(1003, allocate("a", api_quota=1000)).status == GRANTED


@pytest.mark.heavy
def test_ten_thousand_members_start_and_wait():
    """Only deciding and folding are compared, because the full cross-check would be slow."""
    state, folded = new_state(), new_state()

    def apply_and_fold(command):
        index = state.index + 1
        applied = apply(state, Entry(1000, "r1", (CommandEnvelope(command),)), index)
        fold(folded, applied.events, index=index, at_ms=1000)
        return applied.outcomes[0]

    apply_and_fold(node("n1", cpu=7_000_000))
    outcome = apply_and_fold(allocate("a", cpu=1000, count=10_000, wait_ms=60_000))
    assert (outcome.status, outcome.count) == (GRANTED, 7000)
    apply_and_fold(node("n2", cpu=9_000_000))
    while state.pending_count():
        assert 0 < next_due_ms(state) <= 1000, "a tick must be due to continue"
        apply_and_fold(commands.Tick())
    assert state.index <= 3 + 3000 // ADMITTED_MAX
    assert (state.live_count(), state.next_id) == (10_000, 10_001)
    assert apply_and_fold(allocate("a", cpu=1000, count=7001, gang=True)).status == REJECTED
    assert apply_and_fold(allocate("a", cpu=1000, count=6000, gang=True)).status == GRANTED
    assert check(state) == []
    assert entries.encode_state(folded) == entries.encode_state(state)


# Extreme amounts


@pytest.mark.parametrize("limits", [{}, {"cpu": 1000}, {"cpu": AMOUNT_MAX}])
def test_gang_demand_beyond_int64_is_rejected(harness, limits):
    harness.submit_at(1000, node("n1", cpu=AMOUNT_MAX), quota("a", **limits))
    command = allocate("a", cpu=AMOUNT_MAX, count=commands.COUNT_MAX, gang=True, wait_ms=9000)
    outcome = harness.submit_at(1001, command)
    wanted = rejections.QUOTA_EXCEEDED if limits else rejections.UNSATISFIABLE
    assert code_of(outcome) == wanted
    assert "-" not in describe(outcome.rejection)


def test_draw_demand_beyond_int64_is_rejected(harness):
    harness.submit_at(1000, node("n1", cpu=AMOUNT_MAX))
    harness.submit_at(1000, reserve("a", cpu=AMOUNT_MAX, start_ms=1000, duration_ms=1000))
    draw = allocate("a", cpu=AMOUNT_MAX, count=commands.COUNT_MAX, reservation_id=1)
    assert code_of(harness.submit_at(1001, draw)) == rejections.RESERVATION_EXHAUSTED


@pytest.mark.slow
def test_a_fleet_of_huge_nodes_does_not_overflow(harness):
    """Fill the largest possible fleet, then lower half of its nodes below their usage."""
    harness.use_oracle = False
    rows = FLEET_AMOUNT_MAX // AMOUNT_MAX
    kinds = {"cpu": AMOUNT_MAX, "memory": AMOUNT_MAX, "disk__nvme": AMOUNT_MAX}
    harness.submit_at(1000, *[node(f"n{row}", **kinds) for row in range(rows)])
    too_much = harness.submit_at(1001, node("more", cpu=1000))
    assert code_of(too_much) == rejections.LIMIT_REACHED
    assert "cpu" in describe(too_much.rejection)
    harness.submit_at(1002, quota("a", cpu=AMOUNT_MAX))
    granted = harness.submit_at(1003, allocate("b", count=rows, gang=True, **kinds))
    assert granted.count == rows
    assert code_of(harness.submit_at(1004, allocate("b", cpu=1))) == rejections.NO_CAPACITY
    harness.submit_at(1005, *[node(f"n{row}", cpu=1, memory=1) for row in range(rows - 1)])
    assert (
        code_of(harness.submit_at(1006, node("more", cpu=AMOUNT_MAX))) == rejections.LIMIT_REACHED
    )
    assert code_of(harness.submit_at(1007, allocate("b", memory=5))) == rejections.NO_CAPACITY
    explained = views.utilization(harness.state)
    assert {use.kind: use.used for use in explained.kinds}["cpu"] == FLEET_AMOUNT_MAX


def test_nodes_are_ranked_when_usage_far_exceeds_capacity(harness):
    harness.submit_at(1000, node("n1", cpu=AMOUNT_MAX, memory=10), allocate("a", cpu=AMOUNT_MAX))
    harness.submit_at(1001, node("n1", cpu=1, memory=10), node("n2", cpu=1, memory=20))
    harness.submit_at(1002, allocate("b", memory=5), allocate("b", memory=5))
    assert [g.node_id for g in harness.last_events(Granted)] == ["n1", "n1"]


@pytest.mark.slow
def test_repeated_ten_year_extensions_do_not_overflow(harness):
    harness.submit_at(1000, node("n1", cpu=1000), allocate("a", cpu=1000, duration_ms=1000))
    for _ in range(20):
        assert (
            harness.submit_at(1001, commands.Renew(1, 1, "a", 10 * 366 * 86_400_000)).status == DONE
        )


# Size limits


def test_reservations_under_new_agent_types_stop_at_the_quota_count_limit(harness, monkeypatch):
    monkeypatch.setattr("raftalloc.core.scheduler.grants.QUOTAS_MAX", 4)
    harness.submit_at(1000, node("n1", cpu=8000))
    for number in range(2):
        window = reserve(f"t{number}", cpu=1, start_ms=9000, duration_ms=10)
        object_id = harness.submit_at(1001 + number, window).subject
        harness.submit_at(1002 + number, commands.CancelReservation(object_id))
    rejected = harness.submit_at(2000, reserve("t2", cpu=1, start_ms=9000, duration_ms=10))
    assert code_of(rejected) == rejections.LIMIT_REACHED
    assert code_of(harness.submit_at(2001, allocate("t3", cpu=1))) == rejections.LIMIT_REACHED
    assert harness.submit_at(2002, allocate("t1", cpu=1)).status == GRANTED


@pytest.mark.slow
def test_quota_depth_is_limited(harness):
    harness.submit_at(1000, quota("q1"))
    for level in range(2, 32):
        assert harness.submit_at(1000, quota(f"q{level}", f"q{level - 1}")).status == DONE
    assert code_of(harness.submit_at(1001, quota("q32", "q31"))) == rejections.LIMIT_REACHED
    assert code_of(harness.submit_at(1001, quota("default", "q31"))) == rejections.LIMIT_REACHED
    assert code_of(harness.submit_at(1001, quota("q1", "q31"))) == rejections.QUOTA_CYCLE


@pytest.mark.slow
def test_there_are_at_most_64_kinds(harness):
    for block in range(5):
        kinds = {f"disk__d{block}_{number}": 1000 for number in range(11)}
        assert harness.submit_at(1000, node(f"n{block}", **kinds)).status == DONE
    rejected = harness.submit_at(1001, node("more", disk__one=1))
    assert code_of(rejected) == rejections.LIMIT_REACHED
    assert code_of(harness.submit_at(1001, quota("a", cache__two=1))) == rejections.LIMIT_REACHED
    assert harness.submit_at(1002, allocate("a", disk__d0_0=1, disk__d4_10=1)).status == REJECTED
    assert harness.submit_at(1003, allocate("a", disk__d4_10=1)).status == GRANTED


@pytest.mark.slow
def test_snapshot_shrinks_when_the_state_empties(harness):
    """Strings, rows and queue buckets must all be freed."""
    harness.use_oracle = False
    harness.submit_at(1000, node("n1", cpu=800_000))
    for round_ in range(3):
        agents = [f"agent{round_}_{number}" for number in range(100)]
        harness.submit_at(2000, *[allocate(agent, agent_type="t", cpu=1000) for agent in agents])
        grants = harness.last_events(Granted)
        harness.submit_at(
            2000, *[commands.Release(g.allocation_id, g.token, g.agent_id) for g in grants]
        )
        assert harness.state.strings.count() == 1
        assert harness.state.allocations.table.high_water == 100
    assert len(entries.encode_state(harness.state)) < 60_000
    assert allocations.not_live_rejection(harness.state, 1).code == rejections.ALREADY_ENDED
