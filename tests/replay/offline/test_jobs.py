"""Time limits in traces, and per-job statistics beside an independent EASY scheduler."""

from random import Random  # noqa: TID251 - seeded

import pytest

from raftalloc.core.model.commands import BEST_FIT, EASY, FIFO, LOWER_PRIORITY, MEDIUM, SetQueue
from raftalloc.replay.offline.runner import OfflineReplay
from raftalloc.replay.traces.fleet import read_fleet
from raftalloc.replay.traces.formats import read_trace
from raftalloc.replay.traces.tasks import Task, use_time_limit
from raftalloc.replay.traces.workload import make_workload
from tools.bench.scheduling.quality import compare_with_easy

CSV = "job_id,submit_time_s,duration_s,cpu_milli,memory_mib,time_limit_s,count,priority\n"
SACCT = "JobID|Submit|Elapsed|AllocTRES|{}\n7|2026-01-05T09:00:00|00:01:00|cpu=1|{}\n"
SWF = "1 0 -1 60 1 -1 -1 1 {} -1 1 1 -1 -1 -1 -1 -1 -1\n"


def read(tmp_path, text):
    (tmp_path / "trace").write_text(text)
    return [use_time_limit(task) for task in read_trace(str(tmp_path / "trace"))]


def replay(tasks, **options):
    requeue = options.get("on_preempt") == "requeue"
    workload = make_workload(tasks, policy=BEST_FIT, gangs=True, requeue=requeue)
    run = OfflineReplay(read_fleet("uniform:1,cpu=4"), workload, **options)
    run.run(lambda *_: None, lambda: False)
    return run.jobs.summary()


@pytest.mark.parametrize(
    ("text", "requested_s"),
    [
        (CSV + "a,0,60,1000,0,2h,1,\n", 7200),
        (CSV + "a,0,60,1000,0,,1,\n", 0),
        (SACCT.format("Timelimit", "1-00:00:00"), 86_400),
        (SACCT.format("TimelimitRaw", "90"), 5400),
        (SACCT.format("Timelimit", "UNLIMITED"), 0),
        (SACCT.format("Timelimit", "INVALID"), 0),
        (SWF.format(900), 900),
        (SWF.format(30), 60),
        (SWF.format(-1), 0),
    ],
)
def test_time_limit_becomes_the_requested_duration(tmp_path, text, requested_s):
    (task,) = read(tmp_path, text)
    assert (task.duration_ms, task.requested_ms) == (60_000, 1000 * requested_s)


def test_gang_is_released_at_its_real_end_and_counts_once(tmp_path):
    summary = replay(read(tmp_path, CSV + "a,0,60,1000,0,9999,4,\nb,0,20,2000,0,,2,\n"))
    assert summary == {"started": 2, "mean_wait_s": 30, "max_wait_s": 60, "bounded_slowdown": 2.5}


@pytest.mark.parametrize("on_preempt", ["ask", "requeue"])
def test_restarted_victim_also_ends_at_its_real_run_time(tmp_path, on_preempt):
    rows = "a,0,1000,4000,0,,1,LOW\nb,100,10,4000,0,,1,HIGH\nc,200,10,4000,0,,1,LOW\n"
    queue = SetQueue(preemption=LOWER_PRIORITY, grace_ms=0)
    summary = replay(read(tmp_path, CSV + rows), queue=queue, on_preempt=on_preempt)
    assert summary["max_wait_s"] == 110 + 1000 - 200


@pytest.mark.slow
def test_fifo_with_easy_backfill_equals_the_textbook_algorithm():
    rng = Random(1)
    tasks = [
        Task(n, str(n), "user", 300_000 * n, 125 * rng.randint(9, 9999), MEDIUM, rng.randint(1, 16), (), ())
        for n in range(150)
    ]  # fmt: skip
    ratios = compare_with_easy(tasks, 16, SetQueue(order=FIFO, backfill=EASY, ageing_ms=0))
    assert list(ratios.values()) == pytest.approx([1, 1, 1], rel=1e-3)
