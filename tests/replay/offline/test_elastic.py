"""Costs and waits on small traces, worked out for a startup of 2 minutes and a cooldown of 10."""

import pytest

from raftalloc.core.model.commands import BEST_FIT
from raftalloc.errors import InvalidRequest
from raftalloc.replay.offline.elastic import ElasticReplay, MeteredReplay, pools_for
from raftalloc.replay.report import build_report
from raftalloc.replay.traces.fleet import NodeSpec
from raftalloc.replay.traces.workload import make_workload
from raftalloc.values.settings import POOL_NODES_MAX
from tests.replay.offline.support import task, waits_of

SMALL = [NodeSpec(f"s{number}", (("cpu", 1000),)) for number in range(2)]
LARGE = NodeSpec("g", (("cpu", 8000), ("gpu", 2000)), ("T4", "T4"))
FLEET = [LARGE, *SMALL]


def replay(tasks, fleet=FLEET, kind=ElasticReplay):
    run = kind(fleet, make_workload(tasks, policy=BEST_FIT), keep_blocks=True)
    assert run.run(lambda *_: None, lambda: False)
    report = build_report(run.tally, run.run_info(policy="best_fit", finished=True))
    assert (report["violations"], report["lost"]) == ([], 0)
    return report | run.costs()


def minutes(count):
    return pytest.approx(count / 60, abs=0.001)


def test_each_shape_is_a_pool_with_its_count_as_the_maximum():
    pools = [(pool.capacity, pool.devices, pool.max_nodes) for pool in pools_for(FLEET)]
    assert pools == [(SMALL[0].capacity, (), 2), (LARGE.capacity, LARGE.devices, 1)]


def test_a_fleet_beyond_the_limits_of_pools_is_rejected():
    with pytest.raises(InvalidRequest, match="--nodes-every"):
        pools_for([SMALL[0]] * (POOL_NODES_MAX + 1))


def test_the_fixed_fleet_is_metered_until_the_last_task_ends():
    report = replay([task(duration_s=3600, demand=(("gpu", 500),))], kind=MeteredReplay)
    assert (report["node_hours"], report["gpu_hours"], report["allocated_gpu_hours"]) == (3, 2, 0.5)
    assert waits_of(report) == [0, 0, 0]


def test_a_node_is_metered_from_order_to_removal():
    report = replay([task(duration_s=3600, demand=(("gpu", 500),))])
    assert report["node_hours"] == minutes(2 + 60 + 10)
    assert report["gpu_hours"] == minutes(2 * 72)
    assert (report["allocated_gpu_hours"], waits_of(report)) == (0.5, [120, 120, 120])


@pytest.mark.parametrize(
    ("submit_s", "node_minutes", "shortest_wait_s"), [(600, 10 + 1 + 10, 0), (6000, 2 * 13, 120)]
)
def test_a_node_is_reused_only_within_its_cooldown(submit_s, node_minutes, shortest_wait_s):
    report = replay([task(duration_s=60), task(submit_s=submit_s, duration_s=60)])
    assert report["node_hours"] == minutes(node_minutes)
    assert (report["gpu_hours"], waits_of(report)[0]) == (0, shortest_wait_s)


def test_tasks_queue_at_the_maximum():
    report = replay([task(duration_s=60, count=3)], SMALL)
    assert (report["placed"], report["peak_nodes"], waits_of(report)) == (3, 2, [120, 180, 180])
    assert report["node_hours"] == minutes(13 + 14)


@pytest.mark.parametrize("kind", [MeteredReplay, ElasticReplay])
def test_tasks_that_never_end_or_start_do_not_prolong_the_run(kind):
    tasks = [task(duration_s=0, count=2), task(submit_s=3600), task(submit_s=3600, cpu=2000)]
    report = replay(tasks, SMALL, kind)
    assert (report["placed"], report["waiting"], sum(report["rejected"].values())) == (2, 1, 1)
    assert (report["hours"], report["node_hours"]) == (1, 2)
