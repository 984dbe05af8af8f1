"""Offline trace replay on a virtual clock."""

import pytest

from raftalloc.core.model.commands import BEST_FIT, FIRST_FIT, WORST_FIT
from raftalloc.replay.offline.runner import OfflineReplay
from raftalloc.replay.report import build_report
from raftalloc.replay.traces.fleet import NodeSpec, read_fleet
from raftalloc.replay.traces.formats import read_trace
from raftalloc.replay.traces.workload import make_workload
from tests.replay.offline.support import ONE_CORE, task, waits_of
from tools.support.trace_files import TRACES


def replay(tasks, fleet=ONE_CORE, *, gangs=False, policy=BEST_FIT, steps_max=None):
    workload = make_workload(tasks, policy=policy, gangs=gangs)
    run = OfflineReplay(fleet, workload, keep_blocks=True)
    steps: list[tuple[int, int]] = []
    stop = (lambda: len(steps) >= steps_max) if steps_max else (lambda: False)
    finished = run.run(lambda submitted, at_ms: steps.append((submitted, at_ms)), stop)
    report = build_report(run.tally, run.run_info(policy="best_fit", finished=finished))
    assert report["violations"] == []
    assert report["lost"] == 0
    return report


def test_tasks_that_fit_start_immediately():
    report = replay([task(submit_s=0), task(submit_s=10), task(submit_s=20)])
    assert (report["placed"], report["waiting"], waits_of(report)) == (3, 0, [0, 0, 0])
    assert report["utilisation"] == {"cpu": 1.0, "memory": 0.0}


def test_waits_are_exact_to_the_millisecond():
    late = task("late", submit_ms=9_998, submit_s=0, duration_ms=1)
    report = replay([task("first"), late])
    assert report["waits_s"]["LOW"]["p99"] == 0.002
    assert report["trace_s"] == 10.0


def test_array_members_start_as_capacity_frees_up():
    report = replay([task(count=4)])
    assert (report["placed"], waits_of(report)) == (4, [10.0, 30.0, 30.0])
    assert report["ended"] == {"DURATION_ENDED": 3}


def test_a_gang_starts_whole_or_not_at_all():
    two = [NodeSpec("n1", (("cpu", 1000),)), NodeSpec("n2", (("cpu", 1000),))]
    report = replay([task("alone", duration_s=7), task("gang", count=2)], two, gangs=True)
    assert (report["placed"], report["waits_s"]["LOW"]["p99"]) == (3, 7.0)
    report = replay([task("alone", duration_s=7), task("array", count=2)], two)
    assert sorted(waits_of(report)) == [0, 7.0, 7.0]


def test_unsatisfiable_array_is_rejected_with_all_members():
    report = replay([task(cpu=1001, count=5), task()])
    assert report["rejected"] == {"UNSATISFIABLE": 5}
    assert (report["placed"], report["waiting"]) == (1, 0)


def test_replay_ends_when_requests_wait_for_an_endless_task():
    report = replay([task(duration_s=0), task(count=3)])
    assert (report["placed"], report["waiting"], report["live"]) == (1, 3, 1)


def test_gpu_models_and_fractions_are_respected():
    fleet = [
        NodeSpec("t4", (("cpu", 9000), ("gpu", 1000)), ("T4",)),
        NodeSpec("p100", (("cpu", 9000), ("gpu", 2000)), ("P100", "P100")),
    ]
    half = (("cpu", 1), ("gpu", 600))
    report = replay(
        [
            task("a", demand=half, gpu_models=("T4",)),
            task("b", demand=half, gpu_models=("T4",)),
            task("c", demand=(("cpu", 1), ("gpu", 2000)), gpu_models=("P100", "T4")),
            task("d", demand=(("cpu", 1), ("gpu", 2000)), gpu_models=("T4",)),
        ],
        fleet,
    )
    assert (report["placed"], report["rejected"]) == (3, {"UNSATISFIABLE": 1})
    assert report["gpu_allocated_percent"] == 86.67
    assert waits_of(report) == [0, 10.0, 10.0]


def test_gpu_peak_counts_only_concurrent_allocations():
    fleet = [NodeSpec("n1", (("cpu", 9000), ("gpu", 1000)), ("T4",))]
    demand = (("gpu", 500),)
    report = replay([task(demand=demand), task(submit_s=11, demand=demand)], fleet)
    assert report["gpu_allocated_percent"] == 50.0


@pytest.mark.parametrize("policy", [BEST_FIT, FIRST_FIT, WORST_FIT])
def test_replay_is_deterministic(policy):
    tasks = [task(f"j{n}", submit_s=n % 7, duration_s=n % 5, cpu=100 + n) for n in range(60)]
    fleet = read_fleet("uniform:3,cpu=1,memory=1")
    first, second = replay(tasks, fleet, policy=policy), replay(tasks, fleet, policy=policy)
    assert first["chain"] == second["chain"]
    assert first["digest"] == second["digest"]
    assert first["events"] > first["placed"] > 0


def test_interrupted_replay_reports_partial_results():
    report = replay([task(f"j{n}", submit_s=n * 20) for n in range(9)], steps_max=3)
    assert report["interrupted"] is True
    assert 0 < report["submitted"] < 9
    assert report["waiting"] == 0


def test_missing_block_fails_verification():
    run = OfflineReplay(ONE_CORE, make_workload([task()], policy=BEST_FIT), keep_blocks=True)
    run.run(lambda *_: None, lambda: False)
    assert run.verify() == []
    del run.blocks[1]
    assert len(run.verify()) >= 1


def test_progress_is_reported_in_trace_time():
    workload = make_workload([task(submit_s=5), task(submit_s=65)], policy=BEST_FIT)
    progress = []
    OfflineReplay(ONE_CORE, workload).run(lambda *step: progress.append(step), lambda: False)
    assert progress == [(1, 0), (1, 10_000), (2, 60_000)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trace", "nodes", "limit"),
    [
        ("openb_default.csv", "openb_nodes_gpu.csv", 400),
        ("google2011_jobs.csv", "google2011_nodes.csv", 150),
        ("alibaba2017_batch.csv", "uniform:300,cpu=64,memory=96", 40),
    ],
)
def test_published_traces_replay_if_present(trace, nodes, limit):
    if not (TRACES / trace).is_file():
        pytest.skip(f"{trace} is not here")
    fleet = read_fleet(nodes if nodes.startswith("uniform") else str(TRACES / nodes))
    report = replay(read_trace(str(TRACES / trace), limit=limit), fleet)
    assert report["rows"] == limit
    assert (
        report["placed"] + report["waiting"] + sum(report["rejected"].values())
        == report["submitted"]
    )
    assert report["placed"] > 0
