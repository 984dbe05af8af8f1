"""Gangs whose members differ."""

from dataclasses import replace

import pytest

from raftalloc import GangRole as ClientRole
from raftalloc import Terms
from raftalloc.api.v1.allocator_pb2 import AllocateRequest
from raftalloc.cli.request_options import parse_terms
from raftalloc.core.model import commands
from raftalloc.core.model.events import Granted, Promised
from raftalloc.core.model.scheduling.placement_spec import GangRole, PlacementSpec
from raftalloc.core.query.backlog import sum_backlog
from raftalloc.core.query.explanation.blockers import find_blocker_sets
from raftalloc.core.query.explanation.explain import explain, explain_pending
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert.requests import parse_allocate
from tests.core.preemption.harness import PreemptionHarness, low, urgent
from tests.core.support.commands import allocate, code_of, node, provider, quota, vector
from tests.core.support.harness import HOUR
from tools.support.released_rules import required_rules

GPU_NODES = [node(name, ("A",) * 2, cpu=8) for name in "ab"]


def role(count, constraints=(), **amounts):
    return GangRole(count, vector(amounts), constraints=constraints)


def gang(*roles, first=1, **fields):
    count = first + sum(each.count for each in roles)
    terms = PlacementSpec(roles=roles)
    return allocate("train", count=count, gang=True, wait_ms=9 * HOUR, terms=terms, **fields)


def training(**fields):
    """A launcher and two workers: 10 CPUs and 4 GPUs."""
    return gang(role(2, cpu=4, gpu=2_000), cpu=2, **fields)


def test_each_member_gets_its_own_demand_within_a_quota_of_their_sum():
    harness = PreemptionHarness(*GPU_NODES, quota("train", cpu=10, gpu=4_000), training())
    worker = (("cpu", 4), ("gpu", 2_000))
    assert harness.values(Granted, "demand") == [(("cpu", 2),), worker, worker]
    assert required_rules(training()) == 3


@pytest.mark.parametrize("limit", [{"cpu": 9}, {"gpu": 3_000}])
def test_a_quota_below_the_sum_rejects_the_gang(limit):
    harness = PreemptionHarness(*GPU_NODES, quota("train", **limit))
    assert code_of(harness.submit(training())) == "QUOTA_EXCEEDED"


def test_a_role_that_never_fits_rejects_the_gang():
    assert code_of(PreemptionHarness(GPU_NODES[0]).submit(training())) == "UNSATISFIABLE"


def test_no_member_starts_while_a_role_is_blocked():
    harness = PreemptionHarness(*GPU_NODES)
    holder = harness.submit(allocate(gpu=1_000)).subject
    request = harness.submit(training()).subject
    state = harness.state
    assert harness.started(request) == 0
    assert explain_pending(state, request).blockers[0].kind == "gpu"
    assert find_blocker_sets(state, state.queue.requests[request].queued).sets[0][0].kind == "gpu"
    assert next(sum_backlog(state)).demand == {"cpu": 10, "gpu": 4_000}
    harness.release(holder)
    assert harness.started(request) == 3


def test_a_flexible_role_leaves_the_node_that_another_requires():
    east = (commands.Constraint("zone", commands.IN, ("east",)),)
    nodes = node("a", cpu=4, attributes=(("zone", "east"),)), node("b", cpu=6)
    harness = PreemptionHarness(*nodes, gang(role(1, east, cpu=1), cpu=4))
    assert harness.values(Granted, "node_id") == ["b", "a"]


def test_roles_are_spread_if_packing_them_fails():
    harness = PreemptionHarness(node("a", cpu=16), node("b", cpu=16))
    assert harness.started(harness.submit(gang(role(4, cpu=5), first=2, cpu=6)).subject) == 6


def test_backfill_keeps_the_capacity_of_every_role():
    harness = PreemptionHarness(*GPU_NODES, allocate(gpu=2_000, duration_ms=HOUR))
    request = harness.submit(training()).subject
    assert code_of(harness.submit(allocate(gpu=1_000, duration_ms=2 * HOUR))) == "NO_CAPACITY"
    assert harness.started(harness.submit(allocate(gpu=1_000, duration_ms=1_000)).subject) == 1
    assert dict(harness.events(Promised)[0].total()) == {"cpu": 10, "gpu": 4_000}
    harness.tick_after(HOUR)
    assert harness.started(request) == 3


@pytest.mark.slow
def test_preemption_frees_exactly_the_sum_of_the_roles():
    harness = PreemptionHarness(*GPU_NODES, low(cpu=1, count=16))
    request = harness.submit(training(priority=commands.HIGH)).subject
    harness.tick_after()
    assert (len(harness.notified()), harness.started(request)) == (10, 3)


def test_preemption_frees_quota_for_all_roles():
    harness = PreemptionHarness(*GPU_NODES, quota("train", cpu=11), low("train", cpu=1, count=3))
    request = harness.submit(training(priority=commands.HIGH)).subject
    harness.tick_after()
    assert (len(harness.notified()), harness.started(request)) == (2, 3)


def unplaced(request):
    return replace(request, terms=replace(request.terms, unplaced=True))


@pytest.mark.parametrize(
    "request_",
    [
        gang(role(1, cpu=2), cpu=1, api_quota=10),
        gang(role(1, cpu=2, api_quota=10), cpu=1),
        gang(role(2, gpu=1_000, api_quota=10), api_quota=10),
    ],
    ids=["first role", "second role", "both roles"],
)
def test_unplaced_gang_preempts_for_a_provider(request_):
    request = unplaced(replace(request_, priority=commands.HIGH))
    harness = PreemptionHarness(*GPU_NODES, provider("api", api_quota=100))
    holder = harness.submit(low(api_quota=100)).subject
    assert explain(harness.state, request).blockers
    request_id = harness.submit(request).subject
    assert explain_pending(harness.state, request_id).blockers
    harness.tick_after()
    assert harness.preempted() == [holder]
    assert harness.started(request_id) == request.count


def test_unplaced_gang_preempts_for_its_quota():
    harness = PreemptionHarness(*GPU_NODES, quota("train", cpu=11), low("train", cpu=1, count=3))
    request = harness.submit(unplaced(training(priority=commands.HIGH))).subject
    harness.tick_after()
    assert len(harness.preempted()) == 2
    assert harness.started(request) == 3


def test_nothing_is_preempted_unless_every_role_would_fit():
    harness = PreemptionHarness(*GPU_NODES, low(cpu=1, count=16), urgent(gpu=1_000))
    harness.submit(training(priority=commands.HIGH))
    harness.tick_after()
    assert harness.notified() == []


def test_all_roles_are_preempted_together():
    harness = PreemptionHarness(*GPU_NODES, training(), urgent(gpu=1_000))
    harness.tick_after()
    assert len(harness.preempted()) == 3


def parse(terms, **fields):
    fields = {"count": 3, "gang": True} | fields
    request = AllocateRequest(agent_id="a", resources={"cpu": 1}, terms=terms, **fields)
    return parse_allocate(request, commands.BEST_FIT).terms.roles


def test_python_and_the_cli_describe_roles():
    terms = Terms(roles=[ClientRole(2, {"gpu": 8}, constraints="zone!=eu")]).to_message()
    outside = (commands.Constraint("zone", commands.NOT_IN, ("eu",)),)
    assert parse(terms) == (role(2, outside, gpu=8_000),)
    assert parse(parse_terms("", ["role:2:gpu=8"])) == (role(2, gpu=8_000),)


@pytest.mark.parametrize(
    ("words", "fields"),
    [
        (["role:3:cpu=1"], {}),
        (["role:0:cpu=1"], {}),
        (["role:1:cpu=1"], {"gang": False}),
        (["role:1:cpu=1", "min:2"], {}),
        (["role:1:cpu=1"], {"reservation_id": 1}),
        (["role:1:cpu=1"] * 33, {"count": 40}),
    ],
)
def test_invalid_roles_are_rejected(words, fields):
    with pytest.raises(InvalidRequest, match=r"terms\.roles"):
        parse(parse_terms("", words), **fields)
