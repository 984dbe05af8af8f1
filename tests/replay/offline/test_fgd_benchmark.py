"""The FGD packing benchmark, on synthetic pods and on the openb trace if it is present."""

import pytest

from raftalloc.core.model.commands import BEST_FIT, FGD, LEAST_WASTE, MEDIUM
from raftalloc.errors import InvalidRequest
from raftalloc.replay.offline.fgd_benchmark import (
    _SplitMix64,
    find_typical_demands,
    inflate_workload,
    run_packing,
    summarize_runs,
)
from raftalloc.replay.traces.fleet import NodeSpec, read_fleet
from raftalloc.replay.traces.formats import read_trace
from raftalloc.replay.traces.tasks import Task
from tools.support.trace_files import TRACES

NODES = [
    NodeSpec(f"n{at}", (("cpu", 96_000), ("gpu", 8000), ("memory", 393_216)), ("G2",) * 8)
    for at in range(4)
]


def pod(cpu, gpu, line=0):
    demand = tuple((kind, amount) for kind, amount in (("cpu", cpu), ("gpu", gpu)) if amount)
    return Task(line, f"j{line}", "u", 0, 0, MEDIUM, 1, demand, ())


PODS = [pod(4000, 500), pod(11_000, 1000), pod(8000, 810), pod(3000, 0), pod(40_000, 8000)] * 3


def test_workload_is_inflated_to_130_percent_of_the_gpus():
    order = inflate_workload(PODS, 32_000, _SplitMix64(7))
    assert sorted(order[: len(PODS)]) == list(range(len(PODS)))
    requested = [dict(PODS[at].demand).get("gpu", 0) for at in order]
    assert sum(requested) >= 41_600 > sum(requested[:-1])


def test_a_trace_above_the_target_load_is_trimmed():
    order = inflate_workload([pod(1000, 1000)] * 100, 10_000, _SplitMix64(7))
    assert len(order) == len(set(order)) == 13


def test_seed_determines_the_run():
    first = run_packing(NODES, PODS, BEST_FIT, 1)
    assert run_packing(NODES, PODS, BEST_FIT, 1) == first
    assert {run_packing(NODES, PODS, BEST_FIT, seed).percent for seed in range(2, 9)} != {
        first.percent
    }
    assert first.placed + first.dropped == len(inflate_workload(PODS, 32_000, _SplitMix64(1)))


def test_the_typical_demands_make_up_95_percent_most_frequent_first():
    pods = [pod(1000, 100)] * 90 + [pod(2000, 200)] * 6 + [pod(3000, 300)] * 4
    assert [(shape.demand[0][1], shape.count) for shape in find_typical_demands(pods)] == [
        (1000, 90),
        (2000, 6),
    ]


def test_summary_has_the_mean_and_minimum():
    runs = [run_packing(NODES, PODS, LEAST_WASTE, seed) for seed in (1, 2)]
    row = summarize_runs(runs)
    assert row["policy"] == "least_waste"
    assert row["least"] == round(min(run.percent for run in runs), 3)
    assert row["percent"] == pytest.approx(sum(run.percent for run in runs) / 2, abs=1e-3)


def test_a_fleet_without_gpus_is_refused():
    with pytest.raises(InvalidRequest, match="requires GPUs"):
        run_packing([NodeSpec("n", (("cpu", 1000),))], PODS, FGD, 1)


@pytest.mark.heavy
def test_least_waste_beats_the_published_results():
    if not (TRACES / "openb_default.csv").is_file():
        pytest.skip("needs the openb trace in the TRACES directory")
    fleet = read_fleet(str(TRACES / "openb_nodes_gpu.csv"))
    tasks = list(read_trace(str(TRACES / "openb_default.csv")))
    assert run_packing(fleet, tasks, LEAST_WASTE, 2).percent >= 95.6
