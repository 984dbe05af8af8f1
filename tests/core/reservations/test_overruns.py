"""If `Rebind` puts a quota over its limit, the excess counts as drawn from that quota's reservations."""

import pytest

from raftalloc.core.model import commands, rejections
from raftalloc.core.model.events import Ended, Granted, Migrating, Preempting, Resized, Spared
from raftalloc.core.model.fleet.node_assignments import Rebind
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.model.records import GRANTED, QUEUED
from raftalloc.core.model.rules import RULES_9
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.query.explanation.explain import explain_pending
from raftalloc.core.query.rejection_details import add_rejection_details
from tests.core.support.commands import allocate, code_of, node, quota, quota_with, reserve, vector
from tests.core.support.harness import DAY, HOUR, Harness
from tools.support.choices import SeededRandom

NODES = node("n1", ("A100",) * 4, cpu=64, memory=64), node("n2", ("A100",) * 4, cpu=64, memory=64)
URGENT = {"priority": commands.HIGH, "wait_ms": DAY}


def shared(owner="a", *sharers, **amounts):
    return reserve(owner, start_ms=0, duration_ms=DAY, shared_with=sharers or (owner,), **amounts)


def force(core, agent="a", **amounts):
    """Charge a team as the Kubernetes controller does, and return the allocation's ID."""
    grant = core.submit(allocate(agent, memory=1, terms=PlacementSpec(unplaced=True)))
    core.submit(Rebind(grant.subject, grant.token, agent, "n2", vector({"memory": 1, **amounts})))
    return grant.subject


def count_grants(core, agent="a", **amounts):
    """Repeat a request until it is rejected."""
    count = 0
    while core.submit(allocate(agent, **amounts)).status == GRANTED:
        count += 1
    return count


@pytest.mark.parametrize("unreserved", [{}, {"memory": 1}], ids=["reserved", "mixed"])
@pytest.mark.parametrize(("limit", "grants"), [(4, 1), (5, 2), (6, 3), (7, 4), (8, 5)])
def test_team_gets_what_a_forced_charge_leaves_of_its_limit(limit, grants, unreserved):
    core = Harness(*NODES, quota("a", cpu=limit), shared(cpu=4))
    force(core, cpu=3)
    assert count_grants(core, cpu=1, **unreserved) == grants


def test_rules_9_let_a_team_draw_its_whole_reservation():
    core = Harness(*NODES, quota("a", cpu=4), shared(cpu=4), rules=RULES_9)
    force(core, cpu=3)
    assert core.values(Resized, "exceeds_quota") == [False]
    assert count_grants(core, cpu=1) == 4


def test_lowered_limit_takes_nothing_from_a_reservation():
    core = Harness(*NODES, quota("a", cpu=7), shared(cpu=4))
    force(core, cpu=3)
    core.submit(quota("a", cpu=2))
    assert count_grants(core, cpu=1) == 4


@pytest.mark.parametrize(
    ("setup", "left"),
    [
        ([quota("org", cpu=4), quota("a", "org"), shared(cpu=4)], 1),
        ([quota("org", cpu=4), quota("a", "org"), shared("org", cpu=4)], 1),
        ([quota("a", cpu=4), shared(cpu=2), shared(cpu=2)], 1),
        ([quota("a", cpu=4), shared(cpu=2, nodes=2)], 1),
        (
            [
                quota_with("a", nominal=vector({"cpu": 3}), borrowing=vector({"cpu": 1})),
                shared(cpu=4),
            ],
            1,
        ),
    ],
    ids=["parent", "parent-pays", "two-reservations", "two-nodes", "borrowing-limit"],
)
def test_overrun_is_counted_once(setup, left):
    core = Harness(*NODES, *setup)
    force(core, cpu=3)
    assert count_grants(core, cpu=1) == left


def test_overrun_of_a_gpu_model_counts():
    reservations = [shared(gpu=2000, gpu_models=(model,)) for model in ("A100", "H100")]
    newer = node("n3", ("H100",) * 2)
    core = Harness(*NODES, newer, quota("a", **{"gpu:a100": 2000}), *reservations)
    force(core, gpu=1000)
    assert count_grants(core, gpu=1000, gpu_models=("A100",)) == 1
    assert count_grants(core, gpu=1000, gpu_models=("H100",)) == 2


def test_overrun_of_a_sum_is_counted_once():
    disks = {"disk.hdd": 2, "disk.ssd": 2}
    nodes = [node(name, memory=64, **disks) for name in ("n1", "n2")]
    core = Harness(*nodes, quota("a", **{"disk.*": 4}), shared(**disks))
    force(core, **{"disk.ssd": 2})
    assert count_grants(core, **disks) == 0
    assert count_grants(core, **{"disk.ssd": 1}) == 2
    assert count_grants(core, **{"disk.hdd": 1}) == 0


@pytest.mark.parametrize("sharers", [("b",), ("a", "b")])
def test_overrun_takes_nothing_from_another_teams_reservation(sharers):
    teams = quota("org", cpu=4), quota("a", "org", cpu=0), quota("b", "org")
    core = Harness(*NODES, *teams, shared("b", *sharers, cpu=4))
    force(core, cpu=3)
    assert count_grants(core, "b", cpu=1) == 4


@pytest.mark.parametrize("sharers", [(), ("a",), ("b",)])
def test_another_teams_reservation_does_not_cover_an_overrun(sharers):
    own = reserve(start_ms=0, duration_ms=DAY, shared_with=sharers, cpu=4)
    core = Harness(*NODES, quota("a", cpu=4), own, shared("b", "a", "b", cpu=4))
    force(core, cpu=3)
    assert count_grants(core, cpu=1, reservation_id=1) == 1


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_siblings_reservation_does_not_cover_an_overrun(order):
    teams = quota("org", cpu=8), quota("a", "org"), quota("b", "org")
    core = Harness(*NODES, *teams, shared("org", "a", cpu=4), shared("b", cpu=4))
    force(core, cpu=3)
    assert {team: count_grants(core, team, cpu=1) for team in order} == {"a": 1, "b": 4}


def test_own_and_parents_reservation_cover_an_overrun_together():
    teams = quota("org", cpu=8), quota("a", "org")
    core = Harness(*NODES, *teams, shared("org", "a", cpu=6), shared(cpu=2))
    force(core, cpu=3)
    assert count_grants(core, cpu=1) == 5


@pytest.mark.parametrize("reserved", [[], [shared(cpu=4)]], ids=["control", "reserved"])
@pytest.mark.parametrize(("priority", "grants"), [(commands.HIGH, 5), (commands.LOW, 1)])
def test_burst_is_as_large_as_without_a_reservation(priority, grants, reserved):
    spec = QuotaSpec(burst=2000, burst_ms=HOUR, burst_priority=commands.HIGH)
    team = commands.ApplyQuotas((QuotaNode("a", "", vector({"cpu": 4}), allowance=spec),))
    core = Harness(*NODES, team, *reserved)
    force(core, cpu=3)
    assert count_grants(core, cpu=1, priority=priority) == grants


@pytest.mark.parametrize("reservation_id", [0, 1])
def test_small_draws_do_not_starve_a_large_one(reservation_id):
    core = Harness(*NODES, quota("a", cpu=4), shared(cpu=4))
    force(core, cpu=1)
    small = allocate(cpu=1, priority=commands.LOW, reservation_id=reservation_id)
    running = [core.submit(small) for _ in range(2)]
    large = core.submit(allocate(cpu=3, reservation_id=reservation_id, **URGENT))
    for _ in range(20):
        core.advance(HOUR // 2)
        if running:
            core.release(running.pop(0).subject)
        if (outcome := core.submit(small)).status == GRANTED:
            running.append(outcome)
    assert large.subject in core.values(Granted, "request_id")


@pytest.mark.parametrize(("cpus", "is_advised"), [(1, True), (2, False)])
def test_rejection_advises_a_reservation_only_if_the_overrun_leaves_enough(cpus, is_advised):
    core = Harness(*NODES, quota("a", cpu=4), reserve(start_ms=0, duration_ms=DAY, cpu=4))
    force(core, cpu=3)
    request = allocate(cpu=cpus)
    envelope = commands.CommandEnvelope(request)
    rejection = add_rejection_details(core.state, envelope, core.submit(request).rejection)
    assert bool(rejection.reserved) == is_advised


def test_explain_names_every_exceeded_limit():
    core = Harness(*NODES, quota("org", cpu=4), quota("a", "org", cpu=4), shared(cpu=4))
    force(core, cpu=3)
    waiting = core.submit(allocate(cpu=2, wait_ms=DAY))
    blockers = explain_pending(core.state, waiting.subject).blockers
    assert [(each.subject, each.available) for each in blockers] == [("a", 1), ("org", 1)]


def test_explain_names_the_limit_of_an_unreserved_kind_too():
    core = Harness(*NODES, quota("a", cpu=4, memory=8), shared(cpu=4), allocate(memory=7))
    force(core, cpu=3)
    waiting = core.submit(allocate(cpu=2, memory=4, wait_ms=DAY))
    blockers = explain_pending(core.state, waiting.subject).blockers
    assert [each.kind for each in blockers] == ["cpu", "memory"]


def fill_reserved_node_with_low_work():
    """Reserve the cores of `n1`, and let four LOW allocations take its memory."""
    preemption = commands.SetQueue(preemption=commands.LOWER_PRIORITY, min_run_ms=0)
    core = Harness(node("n1", cpu=8, memory=4), preemption, quota("a", cpu=4), shared(cpu=4))
    core.submit(allocate("low", memory=1, count=4, priority=commands.LOW), NODES[1])
    return core


@pytest.mark.parametrize(("requests", "members"), [(3, 1), (1, 4)], ids=["singles", "array"])
def test_draws_preempt_only_for_what_an_overrun_leaves(requests, members):
    core = fill_reserved_node_with_low_work()
    force(core, cpu=3)
    for _ in range(requests):
        core.submit(allocate(cpu=1, memory=1, count=members, **URGENT))
    core.advance(HOUR)
    assert core.values(Ended, "agent_id") == ["low"]


def test_new_overrun_spares_the_victims_of_a_draw_at_once():
    core = fill_reserved_node_with_low_work()
    core.submit(allocate(cpu=2, memory=2, **URGENT))
    assert len(core.events(Preempting)) == 2
    force(core, cpu=3)
    assert len(core.last_events(Spared)) == 2


@pytest.mark.parametrize("released", ["forced", "ordinary"])
@pytest.mark.parametrize("reservation_id", [0, 1])
def test_end_of_an_overrun_serves_the_queue_before_a_new_request(reservation_id, released):
    core = Harness(*NODES, quota("a", cpu=8), shared(cpu=4))
    ordinary = core.submit(allocate(cpu=4, duration_ms=2 * DAY))  # It is too long to draw.
    ids = {"ordinary": ordinary.subject, "forced": force(core, cpu=4)}
    waiting = core.submit(allocate(cpu=4, reservation_id=reservation_id, **URGENT))
    (grant,) = (each for each in core.live_grants() if each.allocation_id == ids[released])
    release = commands.Release(grant.allocation_id, grant.token, "a")
    core.submit(release, allocate(cpu=1, priority=commands.LOW))
    assert [each.request_id for each in core.last_events(Granted)] == [waiting.subject]


def test_named_draw_and_growth_of_a_draw_are_refused_too():
    core = Harness(*NODES, quota("a", cpu=4), shared(cpu=4))
    force(core, cpu=3)
    named = core.submit(allocate(cpu=2, reservation_id=1))
    assert code_of(named) == rejections.QUOTA_EXCEEDED
    assert named.rejection.number("used.cpu") == 3
    draw = core.submit(allocate(cpu=1))
    growth = commands.Resize(draw.subject, draw.token, "a", vector({"cpu": 2}))
    assert code_of(core.submit(growth)) == rejections.QUOTA_EXCEEDED


@pytest.mark.parametrize("remedy", ["release", "raise"])
@pytest.mark.parametrize("settings", [{}, {"memory": 1}, {"reservation_id": 1}], ids=str)
def test_waiting_draw_starts_when_the_overrun_ends(settings, remedy):
    core = Harness(*NODES, quota("a", cpu=4), shared(cpu=4))
    forced_id = force(core, cpu=3)
    waiting = core.submit(allocate(cpu=2, wait_ms=DAY, **settings))
    assert waiting.status == QUEUED
    (blocker,) = explain_pending(core.state, waiting.subject).blockers
    assert (blocker.code, blocker.subject) == (rejections.QUOTA_EXCEEDED, "a")
    assert blocker.requested - blocker.available == 1  # The advice is to raise the limit by this.
    if remedy == "release":
        core.release(forced_id)
    else:
        core.submit(quota("a", cpu=5))
    assert [grant.request_id for grant in core.last_events(Granted)] == [waiting.subject]


def test_overrun_survives_a_migration():
    core = Harness(*NODES, quota("a", cpu=4), shared(cpu=4))
    forced_id = force(core, cpu=3)
    core.submit(commands.Migrate(forced_id, grace_ms=DAY))
    assert core.values(Migrating, "allocation_id") == [forced_id]
    core.release(forced_id)
    assert count_grants(core, cpu=1) == 1


@pytest.mark.parametrize("seed", range(20))
def test_no_grant_passes_the_limit_and_none_waits_below_it(seed):
    rng = SeededRandom(seed)
    limit = rng.choice(range(4, 9))
    core = Harness(*NODES, quota("a", cpu=limit), shared(cpu=rng.choice(range(1, 5))))
    cpus_by_id = {}
    for _ in range(60):
        action = rng.choice(("force", "request", "request", "release", "release"))
        if action == "force" and sum(cpus_by_id.values()) < 12:
            cpus = rng.choice((1, 2, 3))
            cpus_by_id[force(core, cpu=cpus)] = cpus
        elif action == "request":
            outcome = core.submit(allocate(cpu=1))
            assert (outcome.status == GRANTED) == (sum(cpus_by_id.values()) < limit)
            if outcome.status == GRANTED:
                cpus_by_id[outcome.subject] = 1
        elif cpus_by_id:
            allocation_id = rng.choice(list(cpus_by_id))
            del cpus_by_id[allocation_id]
            core.release(allocation_id)
