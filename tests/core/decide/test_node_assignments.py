"""Allocations whose nodes an external scheduler chooses."""

import pytest

from raftalloc.core.model import commands, rejections
from raftalloc.core.model.events import Preempting, Spared
from raftalloc.core.model.fleet.node_assignments import UNPLACED, Rebind, ReplaceVictims
from raftalloc.core.model.fleet.node_layers import CLUSTER_ATTRIBUTE
from raftalloc.core.model.records import GRANTED, MUST_WAIT
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.query import views
from raftalloc.core.query.explanation.explain import explain_pending
from raftalloc.core.query.restrictions import restrictions
from raftalloc.core.scheduler.order.listing import ordered_request_ids
from tests.core.support.commands import allocate, code_of, node, provider, quota, reserve
from tests.core.support.harness import Harness

HOUR_MS = 3_600_000
WAITS = {"wait_ms": HOUR_MS}
URGENT = {"priority": commands.HIGH, **WAITS}


@pytest.fixture
def core():
    attributes = ((CLUSTER_ATTRIBUTE, "w"),)
    nodes = [node(name, ("T4",), cpu=8000, attributes=attributes) for name in ("n1", "n2")]
    preemption = commands.SetQueue(preemption=commands.LOWER_PRIORITY, min_run_ms=0)
    return Harness(*nodes, provider("api", api_quota=10), preemption)


def rebind(core, grant, node_id, **fields):
    return core.submit(Rebind(grant.subject, grant.token, "a", node_id, **fields))


def live(core, grant):
    return views.allocation(core.state, grant.subject)


def ranked(value):
    return PlacementSpec(has_subpriority=value is not None, subpriority=value or 0)


def test_a_node_assignment_swaps_with_an_unbound_allocation_and_admits_nothing_more(core):
    first, second, third = (core.submit(allocate(gpu=1000, api_quota=1, **WAITS)) for _ in range(3))
    rebind(core, first, "n2")
    moved = live(core, first)
    assert (moved.token, moved.suppliers, moved.devices) == (
        first.token,
        ("api", "n2"),
        (("0", 1000),),
    )
    assert (live(core, second).node_id, live(core, third)) == ("n1", None)


def test_a_workflow_may_overcommit_a_node_of_its_own(core):
    first, second = (core.submit(allocate(gpu=1000)) for _ in range(2))
    rebind(core, second, "n1", running=(first.subject,))
    assert [live(core, each).node_id for each in (first, second)] == ["n1", "n1"]
    assert live(core, second).devices == ()


@pytest.mark.parametrize(
    "other",
    [
        allocate(cpu=5000, workflow_id="other"),
        reserve(cpu=5000, start_ms=0, duration_ms=HOUR_MS),
        reserve(cpu=5000, start_ms=60_000, duration_ms=HOUR_MS),
    ],
)
def test_a_node_assignment_takes_nothing_from_other_work(core, other):
    core.submit(other)
    grant = core.submit(allocate(cpu=4000))
    (shared,) = restrictions(core.state, "local", "w", "a", 0)
    assert dict(shared.limit)["cpu"] == 3000
    assert code_of(rebind(core, grant, shared.node_id)) == rejections.NO_CAPACITY
    rebind(core, grant, shared.node_id, demand=(("cpu", 3000),))
    assert live(core, grant).node_id == shared.node_id


def test_a_draw_can_leave_its_reserved_node_and_return(core):
    core.submit(reserve(cpu=8000, gpu=1000, start_ms=0, duration_ms=HOUR_MS, shared_with=("a",)))
    grant = core.submit(allocate(cpu=8000, gpu=1000))
    before = live(core, grant)
    assert before.reservation_id
    for node_id in (UNPLACED, "n2", "n1", before.node_id):
        rebind(core, grant, node_id)
        assert live(core, grant).node_id == node_id
    assert live(core, grant) == before


def test_real_use_is_charged_beyond_the_quota(core):
    grant = core.submit(quota("a", cpu=2000), allocate(cpu=1000))
    rebind(core, grant, "n1", demand=(("cpu", 6000),))
    assert code_of(core.submit(allocate(cpu=1000))) == rejections.QUOTA_EXCEEDED


def test_an_unplaced_request_needs_quota_and_providers_but_no_node(core):
    terms = PlacementSpec(unplaced=True)
    first = core.submit(quota("a", cpu=50_000), allocate(cpu=30_000, api_quota=10, terms=terms))
    assert (first.status, live(core, first).node_id) == (GRANTED, UNPLACED)
    assert code_of(core.submit(allocate(cpu=1, api_quota=1, terms=terms))) == rejections.NO_CAPACITY
    urgent = core.submit(allocate(cpu=30_000, terms=terms, **URGENT))
    assert explain_pending(core.state, urgent.subject).verdict == MUST_WAIT
    assert core.values(Preempting, "allocation_id") == [first.subject]
    core.release(first.subject)
    core.release(urgent.subject)
    assert core.state.fleet.row(UNPLACED) < 0


def test_a_victim_that_frees_its_node_is_spared(core):
    core.submit(allocate(cpu=8000, count=2))
    urgent = core.submit(allocate(cpu=8000, **URGENT))
    (victim_id,) = core.values(Preempting, "allocation_id")
    core.submit(Rebind(victim_id, views.allocation(core.state, victim_id).token, "a", UNPLACED))
    assert core.values(Spared, "allocation_id") == [victim_id]
    assert live(core, urgent)


def test_a_victim_is_replaced_only_if_another_will_do(core):
    older = core.submit(allocate(cpu=8000))
    newer = core.submit_at(2000, allocate(cpu=8000))
    urgent = core.submit(allocate(cpu=8000, **URGENT))
    for excluded, victim in (((older.subject,), newer), ((), older)):
        core.submit(ReplaceVictims(newer.subject, newer.token, "a", excluded))
        assert core.state.allocations.victim_ids(urgent.subject) == [victim.subject]


@pytest.mark.parametrize("priority", [commands.LOW, commands.HIGH])
@pytest.mark.parametrize(
    ("running", "arriving", "victims"),
    [
        ((1, 2), 3, [0]),
        ((2, -1), 3, [1]),
        ((3, 4), 3, []),
        ((None, None), 3, []),
        ((-2, -1), None, []),
    ],
)
def test_a_request_preempts_the_lowest_subpriority_below_its_own(
    core, priority, running, arriving, victims
):
    ids = [
        core.submit(allocate(cpu=8000, priority=priority, terms=ranked(each), **WAITS)).subject
        for each in (*running, arriving)
    ]
    assert core.values(Preempting, "allocation_id") == [ids[each] for each in victims]


@pytest.mark.slow
def test_higher_subpriorities_start_first_across_quotas(core):
    holder = core.submit(allocate(api_quota=10)).subject
    ids = {
        value: core.submit(allocate(agent, api_quota=10, terms=ranked(value), **WAITS)).subject
        for agent, value in zip("bbcaa", (-1, None, 5, 0, 9), strict=True)
    }
    expected = [ids[each] for each in (9, 5, None, 0, -1)]
    assert ordered_request_ids(core.state) == expected
    for each in expected:
        core.release(holder)
        (holder,) = (grant.allocation_id for grant in core.live_grants())
        assert holder == each


def test_an_allocation_bound_to_a_lost_node_ends_with_its_timeout(core):
    grant = core.submit(allocate(cpu=1000))
    core.submit(commands.SetQueue(lost_timeout_ms=HOUR_MS), commands.MarkLost("n2"))
    rebind(core, grant, "n2")
    assert live(core, grant).suppliers == ("n2",)
    core.advance(HOUR_MS)
    assert core.state.live_count() == 0
