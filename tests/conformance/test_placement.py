"""Placement compared with Kueue, Nomad, Kubernetes and YuniKorn.

Kueue, keps/2724-topology-aware-scheduling: twelve pods over two domains of ten are placed 10 + 2 greedily, or 6
+ 6 when balanced.

Nomad, ScoreFitBinPack in nomad/structs/funcs.go: bin packing prefers fuller nodes, and spreading emptier ones.

Nomad (scheduler/feasible/stack.go) samples ceil(log2 N) nodes, or 13 of 5,000. Kubernetes
(numFeasibleNodesToFind in pkg/scheduler/schedule_one.go) samples 500 of 10,000. raftalloc considers every node.

Kubernetes, BalancedAllocation: (1 - |f1 - f2| / 2) x 100 is 80 for fractions of 0.5 and 0.9.

yunikorn-site, docs/user_guide/sorting_policies.md: 90% CPU and 50% memory is 70% utilization with equal
weights, or 82% with weights of 4:1. YuniKorn's weights are configured; ours follow each resource's scarcity in
the fleet.
"""

import math

import numpy as np
import pytest

from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.model import commands
from raftalloc.core.model.commands import Command
from raftalloc.core.model.events import Granted
from raftalloc.core.model.scheduling.placement_spec import GANG_PACK, GANG_SPREAD, PlacementSpec
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.scorers import score_nodes
from raftalloc.core.scheduler.feasibility import compile_request
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness


def run_entries(*batches):
    """Return the state and the placements of the last entry's grants."""
    harness = Harness(replicas=None)
    for batch in batches:
        harness.submit(*batch)
    return harness.state, [grant.node_id for grant in harness.last_events(Granted)]


@pytest.mark.parametrize(("layout", "counts"), [(GANG_PACK, [2, 10]), (GANG_SPREAD, [6, 6])])
def test_kueue_gang_layout_over_two_racks(layout, counts):
    fleet = [
        node(f"{rack}{at}", cpu=5000, attributes=(("rack", rack),))
        for rack in "xy"
        for at in (1, 2)
    ]
    terms = PlacementSpec(gang_layout=layout, gang_key="rack")
    _, placed = run_entries(fleet, [allocate("a", cpu=1000, count=12, gang=True, terms=terms)])
    assert sorted(sum(name[0] == rack for name in placed) for rack in "xy") == counts


@pytest.mark.parametrize(
    ("policy", "order"),
    [
        (commands.BEST_FIT, ["full", "half", "empty"]),
        (commands.WORST_FIT, ["empty", "half", "full"]),
        (commands.SPREAD, ["empty", "half", "full"]),
    ],
)
def test_nomad_packing_prefers_the_full_node_and_spreading_the_empty_one(policy, order):
    names = ("empty", "half", "full")
    used = {"half": (1024, 2048), "full": (1948, 3996)}
    batches: list[list[Command]] = [[node(name, cpu=2048, memory=4096) for name in names]]
    for name, (cpu, memory) in used.items():
        others: list[Command] = [commands.Cordon(other) for other in names if other != name]
        batches.append([*others, allocate("x", cpu=cpu, memory=memory)])
        batches.append([commands.Uncordon(other) for other in names])
    placed = []
    for _ in names:
        _, chosen = run_entries(*batches, [allocate("a", cpu=100, memory=100, policy=policy)])
        placed += chosen
        batches.append([commands.Cordon(chosen[0])])
    assert placed == order


@pytest.mark.parametrize(
    ("nodes", "sample_size"), [(5000, 13), (10_000, 500)], ids=["nomad", "kubernetes"]
)
@pytest.mark.slow
def test_best_node_is_found_without_sampling(nodes, sample_size):
    assert sample_size in (math.ceil(math.log2(nodes)), nodes * max(5, 50 - nodes // 125) // 100)
    fleet = [node(f"n{at}", cpu=9000) for at in range(nodes - 1)]
    _, placed = run_entries([*fleet, node("last", cpu=8000)], [allocate("a", cpu=1000)])
    assert placed == ["last"]


def test_kubernetes_balanced_allocation_score():
    command = allocate("a", cpu=5000, memory=9216, policy=commands.BALANCED)
    state, _ = run_entries([node("n1", cpu=10_000, memory=10_240)])
    queued = to_queued(state, command, commands.Origin())
    demand = compile_request(state, queued)
    assert isinstance(demand, Demand)
    row = np.array([state.fleet.row("n1")])
    cost = int(score_nodes(state, FreeCapacity(state), demand, row)[0])
    assert 100 - 100 * cost / (1 << 30) == pytest.approx(80, abs=1e-4)


@pytest.mark.parametrize(("memory_factor", "expected"), [(1, 70), (4, 82)])
def test_yunikorn_weighted_node_utilization(memory_factor, expected):
    others = [node("others", memory=(memory_factor - 1) * 10_240)] if memory_factor > 1 else []
    half_used = allocate("x", cpu=9000, memory=5120)
    state, placed = run_entries([node("n1", cpu=10_000, memory=10_240), *others], [half_used])
    assert placed == ["n1"]
    row = state.fleet.row("n1")
    column = {kind: state.kinds.column(kind) for kind in ("cpu", "memory")}
    whole = sum(
        int(state.fleet.matrix.weights[column[kind]]) * amount
        for kind, amount in (("cpu", 10_000), ("memory", 10_240))
    )
    demand = compile_request(state, to_queued(state, allocate("a", cpu=1), commands.Origin()))
    assert isinstance(demand, Demand)
    free = int(score_nodes(state, FreeCapacity(state), demand, np.array([row]))[0])
    assert 100 * (1 - free / whole) == pytest.approx(expected, abs=0.01)
