"""No path puts another tenant's work into a dedicated pool."""

import pytest

from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.model import commands, events
from raftalloc.core.model.commands import Origin
from raftalloc.core.model.records import DONE, GRANTED, QUEUED
from raftalloc.core.model.scheduling.placement_spec import Alternative, PlacementSpec
from raftalloc.core.query.explanation.blockers import find_blocker_sets
from tests.core.pools.harness import PoolHarness, member, on, pool, waiting
from tests.core.support.commands import allocate, code_of, node, quota, reserve
from tests.core.support.harness import HOUR, MINUTE


@pytest.fixture
def harness():
    return PoolHarness(
        commands.SetQueue(preemption=commands.LOWER_PRIORITY, min_run_ms=0),
        quota("audit"),
        quota("scanner", "audit"),
        pool("secure", "audit"),
        member("vault", "secure", cpu=8000),
        member("keys", "secure", provider=True, db_connections=10),
        node("open", cpu=2000),
    )


def test_the_whole_subtree_may_use_the_pool_and_the_rest_of_the_fleet(harness):
    harness.submit(allocate("scanner", cpu=8000, db_connections=1), allocate("audit", cpu=2000))
    assert harness.placed() == ["vault", "open"]


@pytest.mark.parametrize(
    "command",
    [
        allocate(cpu=1000, terms=on("secure")),
        waiting(cpu=4000),
        waiting(db_connections=1),
        waiting(cpu=1000, count=3, gang=True),
        waiting(cpu=4000, terms=PlacementSpec(alternatives=(Alternative((("cpu", 3000),)),))),
        reserve(cpu=4000, start_ms=HOUR, duration_ms=HOUR),
        reserve(pool="secure", start_ms=HOUR, duration_ms=HOUR),
    ],
    ids=["named", "size", "provider", "gang", "alternative", "reservation", "whole node"],
)
def test_request_that_fits_only_in_the_pool_is_rejected_with_its_name(harness, command):
    outcome = harness.submit(command)
    assert (code_of(outcome), outcome.rejection.subject) == ("POOL_DEDICATED", "secure")


@pytest.mark.parametrize(("agent_type", "is_fixable"), [("other", False), ("audit", True)])
def test_a_new_node_is_suggested_only_to_a_tenant(harness, agent_type, is_fixable):
    request = allocate(agent_type, cpu=9000, terms=on("secure"))
    found = find_blocker_sets(harness.state, to_queued(harness.state, request, Origin("")))
    assert found.sets
    assert bool(found.changes) == is_fixable


def test_a_batch_stays_outside_on_the_fast_path(harness):
    harness.submit(allocate(cpu=500))
    harness.submit(*[allocate(cpu=500)] * 5, allocate("audit", cpu=500), allocate(cpu=500, count=4))
    assert harness.placed() == ["open"] * 4 + ["vault"]
    assert harness.replicas.batched


def test_no_victim_is_chosen_inside_the_pool(harness):
    harness.submit(allocate("audit", cpu=8000, priority=commands.LOW))
    harness.submit(
        allocate(cpu=2000, protected=True), waiting(cpu=2000, priority=commands.CRITICAL)
    )
    harness.advance(MINUTE)
    assert harness.values(events.Preempting, "allocation_id") == []


def test_neither_a_migration_nor_a_drain_enters_the_pool(harness):
    granted = harness.submit(allocate(cpu=1000))
    assert code_of(harness.submit(commands.Migrate(granted.subject, "vault"))) == "POOL_DEDICATED"
    assert harness.submit(commands.Drain("open", moves=True)).count == 0
    assert harness.placed() == ["open"]


def test_running_work_stays_when_its_pool_is_dedicated_but_cannot_grow():
    harness = PoolHarness(member("n1", "p", cpu=4000))
    granted = harness.submit(allocate(cpu=2000))
    harness.submit(pool("p", "audit"))

    def resize(cpu):
        return harness.submit(commands.Resize(granted.subject, granted.token, "a", (("cpu", cpu),)))

    assert harness.misplaced("n1") == ["KEPT"]
    assert code_of(resize(3000)) == "POOL_DEDICATED"
    assert resize(1000).status == DONE


def test_a_reservation_leaves_when_its_quota_leaves_the_subtree(harness):
    harness.submit(
        commands.Cordon("open"), reserve("scanner", cpu=2000, start_ms=HOUR, duration_ms=1)
    )
    harness.submit(commands.Uncordon("open"), quota("scanner"))
    assert harness.values(events.ReservationMade, "node_id") == ["vault"]
    assert harness.values(events.ReservationMoved, "node_id") == ["open"]


def test_sharing_a_reservation_does_not_open_its_pool(harness):
    shared = reserve("audit", cpu=4000, start_ms=0, duration_ms=HOUR, shared_with=("a",))
    reservation_id = harness.submit(shared).subject
    assert harness.submit(allocate(cpu=2000)).status == GRANTED
    assert harness.submit(waiting(cpu=2000)).status == QUEUED
    assert (
        code_of(harness.submit(allocate(cpu=1, reservation_id=reservation_id))) == "POOL_DEDICATED"
    )
    assert harness.placed() == ["open"]


@pytest.mark.parametrize(
    "change", [pool("secure"), pool("secure", "audit", "a"), quota("a", "scanner")]
)
def test_waiting_work_starts_as_soon_as_the_pool_opens_to_it(harness, change):
    harness.submit(waiting(cpu=2000, count=2))
    harness.submit(change)
    assert harness.placed() == ["open", "vault"]
