"""Moving nodes between pools while they run work."""

import pytest

from raftalloc.core.model import commands, events
from raftalloc.core.model.fleet.pools import DRAIN, KEEP, PREEMPT, MoveNodes, NodeMoved
from tests.core.pools.harness import PoolHarness, member, on, pool, waiting
from tests.core.support.commands import allocate, code_of, node, provider, quota, reserve
from tests.core.support.harness import HOUR, MINUTE

IN_GENERAL = (commands.Constraint("pool", commands.IN, ("general",)),)


@pytest.fixture
def harness():
    return PoolHarness(quota("audit"), pool("secure", "audit"), member("n1", "general", cpu=4000))


def move(running, timeout_ms=0):
    return MoveNodes(("n1",), "secure", running, timeout_ms)


def test_keep_leaves_work_running_but_admits_no_more(harness):
    harness.submit(allocate(cpu=1000), allocate("audit", cpu=1000), move(KEEP))
    assert code_of(harness.submit(allocate(cpu=1000))) == "POOL_DEDICATED"
    assert harness.placed() == ["n1", "n1"]
    assert harness.misplaced("n1") == ["KEPT"]


@pytest.mark.parametrize("target", ["secure", "general", ""])
def test_a_move_outlasts_the_label_that_the_node_registers(harness, target):
    harness.submit(MoveNodes(("n1",), target), member("n1", "other", cpu=4000))
    assert harness.state.fleet.pool(harness.state.fleet.row("n1")) == target


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (MoveNodes(("n1", "missing"), "secure"), "UNKNOWN_NODE"),
        (MoveNodes(("n1",), "missing"), "UNKNOWN_POOL"),
    ],
)
def test_a_rejected_move_moves_nothing(harness, command, code):
    assert code_of(harness.submit(command)) == code
    assert harness.values(NodeMoved, "node_id") == []


def test_drain_migrates_only_the_work_that_the_new_pool_excludes(harness):
    harness.submit(
        allocate("audit", cpu=1000),
        allocate("audit", cpu=1000, terms=on("general")),
        allocate("audit", cpu=1000, constraints=IN_GENERAL),
        allocate(cpu=1000),
    )
    harness.submit(member("n2", "general", cpu=4000), move(DRAIN, MINUTE))
    assert harness.misplaced("n1") == ["MIGRATING"] * 3
    harness.advance(MINUTE)
    assert harness.placed() == ["n1", "n2", "n2", "n2"]
    assert not harness.state.pools.evictions


def test_drain_waits_for_room_and_ends_the_rest_at_its_deadline(harness):
    harness.submit(allocate(cpu=2000, count=2), move(DRAIN, 2 * MINUTE))
    assert harness.misplaced("n1") == ["WAITING", "WAITING"]
    harness.submit(node("n2", cpu=2000))
    harness.advance(2 * MINUTE)
    assert harness.values(events.Ended, "reason") == [events.MIGRATED, events.DRAINED]
    assert harness.placed() == ["n2"]


def test_no_work_migrates_to_a_node_of_the_same_move(harness):
    harness.submit(
        allocate(cpu=1000), node("n2", cpu=4000), MoveNodes(("n1", "n2"), "secure", DRAIN)
    )
    assert harness.placed() == ["n1"]


def test_a_provider_is_drained_like_a_node(harness):
    harness.submit(
        provider("db1", db_connections=4),
        allocate(db_connections=4),
        provider("db2", db_connections=4),
    )
    harness.submit(MoveNodes(("db1",), "secure", DRAIN))
    assert harness.values(events.Granted, "suppliers") == [("db1",), ("db2",)]


@pytest.mark.parametrize("timeout_ms", [0, 1000], ids=["no timeout", "shorter than the grace"])
def test_preempt_gives_notice_and_requeues(harness, timeout_ms):
    harness.submit(waiting(cpu=4000, requeue=True), node("n2", cpu=4000), move(PREEMPT, timeout_ms))
    assert harness.misplaced("n1") == ["PREEMPTING"]
    harness.advance(MINUTE)
    assert harness.values(events.Ended, "reason") == [events.PREEMPTED]
    assert harness.placed() == ["n2"]


def test_preempt_migrates_protected_work(harness):
    harness.submit(allocate(cpu=1000, protected=True), node("n2", cpu=4000), move(PREEMPT))
    assert harness.misplaced("n1") == ["MIGRATING"]


def test_preempt_takes_a_whole_gang(harness):
    harness.submit(node("n2", cpu=4000), allocate(cpu=4000, count=2, gang=True), move(PREEMPT))
    harness.advance(MINUTE)
    assert harness.values(events.Ended, "reason") == [events.PREEMPTED] * 2


@pytest.mark.parametrize(
    "change",
    [MoveNodes(("n1",), ""), move(KEEP), pool("secure"), quota("a", "audit")],
    ids=["moved back", "kept", "pool opened", "tenant admitted"],
)
def test_victims_are_spared_once_they_may_stay(harness, change):
    harness.submit(node("n2", cpu=4000), allocate(cpu=4000, count=2, gang=True), move(PREEMPT))
    harness.advance(1000)
    harness.submit(change)
    assert not harness.state.pools.evictions
    harness.advance(MINUTE)
    assert harness.placed() == ["n1", "n2"]


def test_a_reservation_and_its_draws_move_together(harness):
    booked = harness.submit(reserve(cpu=4000, start_ms=0, duration_ms=HOUR))
    harness.submit(allocate(cpu=1000, reservation_id=booked.subject), node("n2", cpu=4000))
    harness.submit(move(DRAIN, MINUTE))
    harness.advance(MINUTE)
    assert harness.values(events.ReservationMoved, "node_id") == ["n2"]
    assert harness.placed() == ["n2"]


@pytest.mark.parametrize("where", [{"terms": on("general")}, {"constraints": IN_GENERAL}])
def test_nothing_is_preempted_for_a_node_that_has_left_the_pool(harness, where):
    harness.submit(commands.SetQueue(preemption=commands.LOWER_PRIORITY, min_run_ms=0))
    harness.submit(allocate(cpu=4000), waiting("b", cpu=4000, priority=commands.HIGH, **where))
    harness.advance(1000)
    (victim,) = harness.values(events.Preempting, "allocation_id")
    harness.submit(MoveNodes(("n1",), ""))
    assert harness.values(events.Spared, "allocation_id") == [victim]


def test_waiting_work_starts_on_a_node_that_joins_its_pool(harness):
    harness.submit(node("n2", cpu=4000), waiting(cpu=4000, count=2, terms=on("general")))
    harness.submit(MoveNodes(("n2",), "general"))
    assert harness.placed() == ["n1", "n2"]
