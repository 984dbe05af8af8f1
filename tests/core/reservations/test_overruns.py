"""What `Rebind` charges beyond a limit counts as drawn from the team's shared reservations."""

import pytest

from raftalloc.core.model import commands, rejections
from raftalloc.core.model.events import Granted, Migrating, Resized
from raftalloc.core.model.fleet.node_assignments import Rebind
from raftalloc.core.model.records import GRANTED, QUEUED
from raftalloc.core.model.rules import RULES_9
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.query.explanation.explain import explain_pending
from tests.core.support.commands import allocate, code_of, node, quota, quota_with, reserve, vector
from tests.core.support.harness import DAY, Harness
from tools.support.choices import SeededRandom

NODES = node("n1", ("A100",) * 4, cpu=64, memory=64), node("n2", ("A100",) * 4, cpu=64, memory=64)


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
        ([quota("a", cpu=0), shared("owner", "a", cpu=4)], 1),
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
    ids=["parent", "another-owner", "two-reservations", "two-nodes", "borrowing-limit"],
)
def test_overrun_is_counted_once(setup, left):
    core = Harness(*NODES, *setup)
    force(core, cpu=3)
    assert count_grants(core, cpu=1) == left


def test_overrun_of_a_gpu_model_counts():
    core = Harness(*NODES, quota("a", **{"gpu:a100": 2000}), shared(gpu=2000))
    force(core, gpu=1000)
    assert count_grants(core, gpu=1000) == 1


def test_overrun_takes_nothing_from_another_teams_reservation():
    teams = quota("org", cpu=4), quota("a", "org"), quota("b", "org")
    core = Harness(*NODES, *teams, shared("b", cpu=4))
    force(core, cpu=3)
    assert count_grants(core, "b", cpu=1) == 4


def test_named_draw_and_growth_of_a_draw_are_refused_too():
    core = Harness(*NODES, quota("a", cpu=4), shared(cpu=4))
    force(core, cpu=3)
    named = core.submit(allocate(cpu=2, reservation_id=1))
    assert code_of(named) == rejections.RESERVATION_EXHAUSTED
    assert named.rejection.number("left.cpu") == 1
    draw = core.submit(allocate(cpu=1))
    growth = commands.Resize(draw.subject, draw.token, "a", vector({"cpu": 2}))
    assert code_of(core.submit(growth)) == rejections.RESERVATION_EXHAUSTED


@pytest.mark.parametrize("remedy", ["release", "raise"])
@pytest.mark.parametrize("settings", [{}, {"memory": 1}, {"reservation_id": 1}], ids=str)
def test_waiting_draw_starts_when_the_overrun_ends(settings, remedy):
    core = Harness(*NODES, quota("a", cpu=4), shared(cpu=4))
    forced_id = force(core, cpu=3)
    waiting = core.submit(allocate(cpu=2, wait_ms=DAY, **settings))
    assert waiting.status == QUEUED
    blocker = explain_pending(core.state, waiting.subject).blockers[-1]
    assert (blocker.code, blocker.available) == (rejections.RESERVATION_EXHAUSTED, 1)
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
