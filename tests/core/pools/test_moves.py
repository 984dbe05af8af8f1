"""Moving nodes between pools while they run work."""

import pytest

from raftalloc.core.model import commands, events
from raftalloc.core.model.pools import DRAIN, KEEP, PREEMPT, MoveNodes, NodeMoved
from tests.core.support.commands import allocate, code_of, node, provider, quota, reserve
from tests.core.support.pool_cluster import PoolCluster, member, on, pool, waiting
from tests.core.support.timed_cluster import HOUR, MINUTE

IN_GENERAL = (commands.Constraint("pool", commands.IN, ("general",)),)


@pytest.fixture
def cluster():
    return PoolCluster(quota("audit"), pool("secure", "audit"), member("n1", "general", cpu=4000))


def move(running, timeout_ms=0):
    return MoveNodes(("n1",), "secure", running, timeout_ms)


def test_keep_leaves_work_running_but_admits_no_more(cluster):
    cluster.run(allocate(cpu=1000), allocate("audit", cpu=1000), move(KEEP))
    assert code_of(cluster.run(allocate(cpu=1000))) == "POOL_DEDICATED"
    assert cluster.placed() == ["n1", "n1"]
    assert cluster.misplaced("n1") == ["KEPT"]


@pytest.mark.parametrize("target", ["secure", "general", ""])
def test_a_move_outlasts_the_label_that_the_node_registers(cluster, target):
    cluster.run(MoveNodes(("n1",), target), member("n1", "other", cpu=4000))
    assert cluster.state.fleet.pool(cluster.state.fleet.row("n1")) == target


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (MoveNodes(("n1", "missing"), "secure"), "UNKNOWN_NODE"),
        (MoveNodes(("n1",), "missing"), "UNKNOWN_POOL"),
    ],
)
def test_a_rejected_move_moves_nothing(cluster, command, code):
    assert code_of(cluster.run(command)) == code
    assert cluster.values(NodeMoved, "node_id") == []


def test_drain_migrates_only_the_work_that_the_new_pool_excludes(cluster):
    cluster.run(
        allocate("audit", cpu=1000),
        allocate("audit", cpu=1000, terms=on("general")),
        allocate("audit", cpu=1000, constraints=IN_GENERAL),
        allocate(cpu=1000),
    )
    cluster.run(member("n2", "general", cpu=4000), move(DRAIN, MINUTE))
    assert cluster.misplaced("n1") == ["MIGRATING"] * 3
    cluster.wait(MINUTE)
    assert cluster.placed() == ["n1", "n2", "n2", "n2"]
    assert not cluster.state.pools.evictions


def test_drain_waits_for_room_and_ends_the_rest_at_its_deadline(cluster):
    cluster.run(allocate(cpu=2000, count=2), move(DRAIN, 2 * MINUTE))
    assert cluster.misplaced("n1") == ["WAITING", "WAITING"]
    cluster.run(node("n2", cpu=2000))
    cluster.wait(2 * MINUTE)
    assert cluster.values(events.Ended, "reason") == [events.MIGRATED, events.DRAINED]
    assert cluster.placed() == ["n2"]


def test_no_work_migrates_to_a_node_of_the_same_move(cluster):
    cluster.run(allocate(cpu=1000), node("n2", cpu=4000), MoveNodes(("n1", "n2"), "secure", DRAIN))
    assert cluster.placed() == ["n1"]


def test_a_provider_is_drained_like_a_node(cluster):
    cluster.run(
        provider("db1", db_connections=4),
        allocate(db_connections=4),
        provider("db2", db_connections=4),
    )
    cluster.run(MoveNodes(("db1",), "secure", DRAIN))
    assert cluster.values(events.Granted, "suppliers") == [("db1",), ("db2",)]


@pytest.mark.parametrize("timeout_ms", [0, 1000], ids=["no timeout", "shorter than the grace"])
def test_preempt_gives_notice_and_requeues(cluster, timeout_ms):
    cluster.run(waiting(cpu=4000, requeue=True), node("n2", cpu=4000), move(PREEMPT, timeout_ms))
    assert cluster.misplaced("n1") == ["PREEMPTING"]
    cluster.wait(MINUTE)
    assert cluster.values(events.Ended, "reason") == [events.PREEMPTED]
    assert cluster.placed() == ["n2"]


def test_preempt_migrates_protected_work(cluster):
    cluster.run(allocate(cpu=1000, protected=True), node("n2", cpu=4000), move(PREEMPT))
    assert cluster.misplaced("n1") == ["MIGRATING"]


def test_preempt_takes_a_whole_gang(cluster):
    cluster.run(node("n2", cpu=4000), allocate(cpu=4000, count=2, gang=True), move(PREEMPT))
    cluster.wait(MINUTE)
    assert cluster.values(events.Ended, "reason") == [events.PREEMPTED] * 2


@pytest.mark.parametrize(
    "change",
    [MoveNodes(("n1",), ""), move(KEEP), pool("secure"), quota("a", "audit")],
    ids=["moved back", "kept", "pool opened", "tenant admitted"],
)
def test_victims_are_spared_once_they_may_stay(cluster, change):
    cluster.run(node("n2", cpu=4000), allocate(cpu=4000, count=2, gang=True), move(PREEMPT))
    cluster.wait(1000)
    cluster.run(change)
    assert not cluster.state.pools.evictions
    cluster.wait(MINUTE)
    assert cluster.placed() == ["n1", "n2"]


def test_a_reservation_and_its_draws_move_together(cluster):
    booked = cluster.run(reserve(cpu=4000, start_ms=0, duration_ms=HOUR))
    cluster.run(allocate(cpu=1000, reservation_id=booked.subject), node("n2", cpu=4000))
    cluster.run(move(DRAIN, MINUTE))
    cluster.wait(MINUTE)
    assert cluster.values(events.ReservationMoved, "node_id") == ["n2"]
    assert cluster.placed() == ["n2"]


@pytest.mark.parametrize("where", [{"terms": on("general")}, {"constraints": IN_GENERAL}])
def test_nothing_is_preempted_for_a_node_that_has_left_the_pool(cluster, where):
    cluster.run(commands.SetQueue(preemption=commands.LOWER_PRIORITY, min_run_ms=0))
    cluster.run(allocate(cpu=4000), waiting("b", cpu=4000, priority=commands.HIGH, **where))
    cluster.wait(1000)
    (victim,) = cluster.values(events.Preempting, "allocation_id")
    cluster.run(MoveNodes(("n1",), ""))
    assert cluster.values(events.Spared, "allocation_id") == [victim]


def test_waiting_work_starts_on_a_node_that_joins_its_pool(cluster):
    cluster.run(node("n2", cpu=4000), waiting(cpu=4000, count=2, terms=on("general")))
    cluster.run(MoveNodes(("n2",), "general"))
    assert cluster.placed() == ["n1", "n2"]
