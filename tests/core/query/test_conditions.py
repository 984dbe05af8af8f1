"""Causes, advice and holders keep the GPU model, constraint, pool or taint that decides."""

from dataclasses import replace

import pytest

from raftalloc.core.model import commands, rejections
from raftalloc.core.model.commands import CommandEnvelope, Constraint, Origin
from raftalloc.core.model.scheduling.placement_spec import Alternative, PlacementSpec, Toleration
from raftalloc.core.query.holders import find_shortage, largest_holders
from raftalloc.core.query.rejection_details import add_rejection_details
from raftalloc.server.convert.explain import for_request
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import Harness

REPAIR = (("repair", "yes"),)
BATCH = PlacementSpec(pool="batch")


def in_zone(zone):
    return (Constraint("zone", commands.IN, (zone,)),)


@pytest.fixture
def harness():
    harness = Harness(
        node("a100", ("A100",) * 2, cpu=32_000, attributes=(("pool", "batch"), ("zone", "eu"))),
        node("t4", ("T4",) * 3, cpu=32_000, attributes=(("zone", "us"),)),
    )
    harness.submit(allocate("hold", gpu=2000, gpu_models=("A100",)))
    harness.submit(allocate("elsewhere", gpu=1000, gpu_models=("T4",)))
    return harness


def explain(harness, request):
    found = for_request(harness.state, request, Origin().principal, 0)
    in_sets = [each.message for blockers in found.sets for each in blockers.blockers]
    return [each.message for each in found.blockers], in_sets, [c.message for c in found.changes]


def reject(harness, request):
    rejection = harness.submit(request).rejection
    rejection = add_rejection_details(harness.state, CommandEnvelope(request), rejection)
    return rejections.describe(rejection), rejections.suggest_remedy(rejection)


@pytest.mark.parametrize(
    ("terms", "cause"),
    [
        ({"gpu_models": ("A100",)}, "A100: 1 GPU requested, 0 available"),
        ({"constraints": in_zone("eu")}, "1 GPU requested, 0 available on nodes with zone=eu"),
        ({"terms": BATCH}, "1 GPU requested, 0 available on nodes in pool batch"),
    ],
)
def test_busy_gpus_are_named_with_their_condition_and_holders(harness, terms, cause):
    request = allocate(gpu=1000, **terms)
    causes, in_sets, changes = explain(harness, request)
    assert cause in causes
    assert cause in in_sets
    assert changes == ["release 1 GPU on a100"]
    shortage = find_shortage(harness.state, request, Origin(), harness.submit(request).rejection)
    assert [each.agent_id for each in largest_holders(harness.state, shortage, "", None)] == [
        "hold"
    ]


@pytest.mark.parametrize(
    ("request_", "cause", "addition"),
    [
        (
            allocate(gpu=1000, gpu_models=("H100",)),
            "no node has a GPU of model H100",
            "that has 1 GPU of model H100",
        ),
        (
            allocate(cpu=1000, constraints=in_zone("ap")),
            "it needs a node with zone=ap (none matches)",
            "with zone=ap that has 1 core",
        ),
        (
            allocate(cpu=1000, constraints=in_zone("us"), terms=BATCH),
            "it needs a node in pool batch (1 matches)",
            "in pool batch with zone=us that has 1 core",
        ),
    ],
)
def test_new_node_is_advised_with_every_condition(harness, request_, cause, addition):
    causes, in_sets, changes = explain(harness, request_)
    assert cause in causes
    assert cause in in_sets
    assert changes == [f"add a node or provider {addition}"]


def test_rejection_names_the_nodes_that_it_counts(harness):
    message, _ = reject(harness, allocate(gpu=1000, constraints=in_zone("eu")))
    assert message.endswith("0 of 2 GPUs are free on nodes with zone=eu")


def test_nodes_without_gpus_are_no_cause_beside_a_busy_model(harness):
    harness.submit(node("cpu-only", cpu=1000))
    causes, _, _ = explain(harness, allocate(gpu=1000, gpu_models=("A100",)))
    assert causes == ["A100: 1 GPU requested, 0 available"]


def test_release_names_the_model_on_a_node_with_several():
    harness = Harness(node("n", ("T4", "A100")), allocate(gpu=2000))
    _, _, changes = explain(harness, allocate(gpu=1000, gpu_models=("A100",)))
    assert changes == ["release 1 GPU of model A100 on n"]


@pytest.mark.parametrize(
    "size",
    [
        pytest.param({"cpu": 4000}, id="too large for the others"),
        pytest.param({"cpu": 2000, "count": 3, "gang": True}, id="gang"),
        pytest.param({"cpu": 1000, "gpu": 1000}, id="only GPU"),
        pytest.param({"cpu": 2000}, id="the others are busy"),
    ],
)
def test_request_that_would_fit_but_for_a_taint_is_told_so(size):
    harness = Harness(node("big", ("T4",), cpu=8000, taints=REPAIR), node("small", cpu=2000))
    harness.submit(node("tiny", cpu=500, taints=(("spot", ""),)), allocate(cpu=1000))
    request = allocate(**size)
    message, remedy = reject(harness, request)
    assert message.endswith("nodes with the taint repair=yes, which it does not tolerate")
    assert "`--term tolerate:repair=yes`" in remedy
    assert any("without the taint repair=yes" in each for each in explain(harness, request)[0])
    tolerant = PlacementSpec(tolerations=(Toleration("repair", ("yes",)),))
    assert harness.submit(replace(request, terms=tolerant)).rejection is None


@pytest.mark.parametrize("cores", [2000, 4000])
def test_irrelevant_taint_is_not_blamed(cores):
    harness = Harness(node("tiny", cpu=1000, taints=REPAIR), node("small", cpu=2000))
    harness.submit(allocate(cpu=1000))
    causes, in_sets, _ = explain(harness, allocate(cpu=cores))
    assert "taint" not in " ".join([*reject(harness, allocate(cpu=cores)), *causes, *in_sets])


@pytest.fixture
def tainted():
    return Harness(
        node("big", cpu=8000, memory=1024, taints=REPAIR), node("small", cpu=2000, memory=4096)
    )


@pytest.mark.parametrize("cores", [2000, 4000])
def test_taint_in_the_way_of_an_alternative_is_named(tainted, cores):
    tainted.submit(allocate(cpu=1000))
    terms = PlacementSpec(alternatives=(Alternative((("cpu", cores),)),))
    assert "tolerate:repair=yes" in reject(tainted, allocate(cpu=16_000, terms=terms))[1]


def test_request_without_constraints_is_not_told_to_relax_them(tainted):
    message, remedy = reject(tainted, allocate(cpu=4000, memory=2048))
    assert message.startswith("no node has enough cpu capacity")
    assert "constraint" not in remedy


def test_reservation_is_told_of_the_taint_but_not_to_tolerate_it(tainted):
    message, remedy = reject(tainted, reserve(cpu=4000, start_ms=0, duration_ms=60_000))
    assert "the taint repair=yes" in message
    assert remedy.startswith("a reservation cannot tolerate taints")


def test_holders_on_a_tainted_node_are_not_named(tainted):
    tolerant = PlacementSpec(tolerations=(Toleration(),))
    tainted.submit(allocate("far", cpu=8000, terms=tolerant), allocate("near", cpu=2000))
    request = allocate(cpu=1000)
    shortage = find_shortage(tainted.state, request, Origin(), tainted.submit(request).rejection)
    holders = largest_holders(tainted.state, shortage, "", None)
    assert [each.agent_id for each in holders] == ["near"]
