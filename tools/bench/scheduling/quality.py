"""The quality of the default schedule. Results are deterministic, so each case runs once.

`logs` replays each SWF log in the trace directory with its users' time limits, in windows of 3,000
jobs, on one node as large as the largest job. It reports ratios to EASY backfill. A log in `KNOWN_LOGS`
has its own machine and windows.

`backlog` runs the workloads of `scheduling.backlog`, each with and without durations. `shares` does
the same for `scheduling.shares`. `nightly` runs a week of `scheduling.nightly`.

`week` simulates a fleet of agents with generated IDs, mixed and nested requests and few durations, at 60%
load and with a standing backlog. It compares the newest rules with rules 8. Only its start ranges
depend on the machine.

`holds` runs 48 hours of work without durations on 16 nodes of 16 cores, at 90% offered load. One
request in a hundred needs whole nodes. It shows what their protection from starvation costs.

`week` has five agent types, a nightly reservation and maintenance, and a ledger outside the scheduler takes its
measurements.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from random import Random  # noqa: TID251 - seeded
from statistics import fmean
from typing import Final

from raftalloc.core.machine import ApplyResult
from raftalloc.core.model.commands import (
    BEST_FIT,
    FAIR_SHARE,
    FAIR_TREE,
    MEDIUM,
    PRIORITY_WITH_FAIR_TREE,
    PRIORITY_WITH_FAIRSHARE,
    Command,
    SetQueue,
)
from raftalloc.core.model.events import Granted
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.replay.offline.runner import ORIGIN_MS, OfflineReplay
from raftalloc.replay.traces.fleet import read_fleet
from raftalloc.replay.traces.formats import read_trace
from raftalloc.replay.traces.tasks import Task, use_time_limit
from raftalloc.replay.traces.workload import make_workload
from tools.bench.registry import Bench, Context
from tools.bench.scheduling import backlog, easy, nightly, shares
from tools.bench.scheduling.week import table
from tools.bench.scheduling.week.simulation import Scenario
from tools.bench.scheduling.week.workload import WEEK_MS
from tools.support.trace_files import TRACES

NAME: Final = "quality"
CASES: Final = ("logs", "holds", "backlog", "shares", "nightly", "week")
WINDOW_JOBS: Final = 3_000
WINDOWS_MAX: Final = 7
KNOWN_LOGS: Final = {"curie_sample": (80_640, 2_000, (0, 2_000, 5_000))}
"""Cores, jobs per window, and the first job of each window in which jobs have to wait."""
FAIR_ORDERS: Final = (PRIORITY_WITH_FAIRSHARE, FAIR_SHARE, PRIORITY_WITH_FAIR_TREE, FAIR_TREE)
SEEDS: Final = range(1, 6)
NODES = NODE_CORES = 16
HOUR_MS: Final = 3_600_000
SETTINGS: Final = {
    "defaults": (RULES_VERSION, SetQueue()),
    "no ageing": (RULES_VERSION, SetQueue(ageing_ms=0)),
    "rules 2": (2, SetQueue()),
}


def measure(context: Context) -> None:
    if "logs" in (context.cases or CASES):
        paths = sorted(TRACES.glob("*.swf*"))
        if not paths:
            context.log(f"the comparison with EASY is skipped: {TRACES} has no SWF log")
        for path in paths:
            _measure_log(context, path)
    if "holds" in (context.cases or CASES):
        _measure_holds(context)
    if "backlog" in (context.cases or CASES):
        _measure_backlog(context, is_timed=False)
        _measure_backlog(context, is_timed=True)
    if "shares" in (context.cases or CASES):
        _measure_shares(context, is_timed=False)
        _measure_shares(context, is_timed=True)
    if "nightly" in (context.cases or CASES):
        _measure_nightly(context)
    if "week" in (context.cases or CASES):
        _measure_week(context)


def compare_with_easy(
    tasks: Sequence[Task], cores: int, queue: SetQueue | None = None
) -> dict[str, float]:
    """Return the ratio of each statistic to that of EASY backfill."""
    tasks = [replace(each, limit_ms=max(each.limit_ms, each.duration_ms)) for each in tasks]
    jobs = [
        easy.Job(each.submit_ms / 1000, each.duration_ms / 1000, each.limit_ms / 1000, _cores(each))
        for each in tasks
    ]
    merged = (replace(each, count=1, demand=(("cpu", 1000 * _cores(each)),)) for each in tasks)
    workload = make_workload(map(use_time_limit, merged), policy=BEST_FIT)
    replay = OfflineReplay(read_fleet(f"uniform:1,cpu={cores}"), workload, queue=queue)
    replay.run(lambda *_: None, lambda: False)
    ours, theirs = replay.jobs.summary(), easy.summarize(easy.schedule(jobs, cores))
    assert ours["started"] == len(jobs), "some jobs never started"
    return {name: ours[name] / value if value else 1 for name, value in theirs.items()}


def _cores(task: Task) -> int:
    """Return a job's processors. The trace reader groups those of a very large job into members."""
    return task.count * dict(task.demand).get("cpu", 1000) // 1000


def _measure_log(context: Context, path: Path) -> None:
    tasks = [each for each in read_trace(str(path)) if each.duration_ms >= 1000]
    tasks.sort(key=lambda task: task.submit_ms)
    windows = min(WINDOWS_MAX, len(tasks) // WINDOW_JOBS) or 1
    default = max(map(_cores, tasks)), WINDOW_JOBS, range(0, windows * WINDOW_JOBS, WINDOW_JOBS)
    cores, jobs, firsts = KNOWN_LOGS.get(path.stem, default)
    results = []
    for first in firsts[:1] if context.quick else firsts:
        context.log(f"{path.name}, from job {first}")
        results.append(compare_with_easy(tasks[first : first + jobs], cores))
    for name in results[0]:
        label = f"{path.stem}, {name.removesuffix('_s')}"
        context.figures.add(NAME, label, fmean(each[name] for each in results), "of EASY")


def _agent_tasks(seed: int, span_ms: int) -> list[Task]:
    rng, tasks, offered = Random(seed), list[Task](), 0
    while offered < 0.9 * NODES * NODE_CORES * span_ms:
        if rng.random() < 0.01:
            cores, count, seconds = NODE_CORES, rng.choice((1, 1, 1, 4)), rng.randint(900, 3_600)
        else:
            cores, count, is_long = rng.choice((1, 2, 2, 4)), 1, rng.random() < 0.1
            seconds = rng.randint(7_200, 43_200) if is_long else 1 + int(rng.lognormvariate(6.4, 1))
        submit_ms, user = 1000 * rng.randrange(span_ms // 1000), f"type{rng.randrange(6)}"
        demand, number = (("cpu", 1000 * cores),), len(tasks)
        tasks.append(
            Task(number, str(number), user, submit_ms, 1000 * seconds, MEDIUM, count, demand, ())
        )
        offered += 1000 * seconds * cores * count
    return tasks


class _StartRecorder(OfflineReplay):
    starts: dict[int, int]

    def _apply(
        self, at_ms: int, commands: Sequence[Command], *details: Sequence[int]
    ) -> ApplyResult:
        applied = super()._apply(at_ms, commands, *details)
        for record in applied.events:
            if type(record.event) is Granted:
                self.starts[int(record.event.workflow_id)] = at_ms - ORIGIN_MS
        return applied


def _run_agents(seed: int, span_ms: int, rules: int, queue: SetQueue) -> tuple[float, int]:
    """Return the utilization after the first quarter, and the large requests that started."""
    tasks = _agent_tasks(seed, span_ms)
    workload = make_workload(map(use_time_limit, tasks), policy=BEST_FIT, gangs=True)
    replay = _StartRecorder(read_fleet(f"uniform:{NODES},cpu={NODE_CORES}"), workload, queue=queue)
    replay.rules_version, replay.starts = rules, {}
    replay.run(lambda *_: None, lambda: replay.at_ms >= ORIGIN_MS + span_ms)
    used = large = 0
    for number, start_ms in replay.starts.items():
        task = tasks[number]
        cores = task.count * task.demand[0][1] // 1000
        overlap_ms = min(start_ms + task.duration_ms, span_ms) - max(start_ms, span_ms // 4)
        used += cores * max(0, overlap_ms)
        large += cores >= NODE_CORES
    return 100 * used / (NODES * NODE_CORES * span_ms * 0.75), large


def _measure_holds(context: Context) -> None:
    seeds, span_ms = (SEEDS[:1], 6 * HOUR_MS) if context.quick else (SEEDS, 48 * HOUR_MS)
    for name, settings in SETTINGS.items():
        context.log(f"work without durations, {name}")
        results = [_run_agents(seed, span_ms, *settings) for seed in seeds]
        utilization, large = map(fmean, zip(*results, strict=True))
        context.figures.add(NAME, f"utilization, {name}", utilization, "%")
        context.figures.add(NAME, f"large requests started, {name}", large, "")


def _measure_backlog(context: Context, *, is_timed: bool) -> None:
    variant = "with durations" if is_timed else "without durations"
    context.log(f"backlogs, {variant}")

    def add(label: str, value: float, unit: str = "") -> None:
        context.figures.add(NAME, f"{label}, {variant}", value, unit)

    batches = [(1_000, 5)] if context.quick else [(1_000, 5), (1_000, 50), (10_000, 100)]
    low_starts = (
        backlog.low_starts_before_critical(jobs, hours * HOUR_MS + 600_000, is_timed=is_timed)
        for jobs, hours in batches
    )
    add("old LOW jobs started before a CRITICAL one", max(low_starts))
    seeds = SEEDS[:1] if context.quick else SEEDS
    overtaking = (backlog.grants_before_critical(seed, is_timed=is_timed) for seed in seeds)
    add("grants that overtook a large CRITICAL request", max(overtaking))
    for name, ageing_ms in (("defaults", HOUR_MS), ("no ageing", 0)):
        hours = 4 if context.quick else 12
        preemptions = backlog.reclaim_preemptions(ageing_ms, hours, is_timed=is_timed)
        add(f"preemptions under reclaim, {name}", preemptions)
    if not context.quick:
        errors = (
            backlog.share_error(seed, order, days=3, is_timed=is_timed)
            for seed, order in enumerate(FAIR_ORDERS * 2)
        )
        add("largest error in a daily share", max(errors), "points")


def _measure_shares(context: Context, *, is_timed: bool) -> None:
    variant = "with durations" if is_timed else "without durations"
    context.log(f"shares, {variant}")

    def add(label: str, value: float, unit: str = "") -> None:
        context.figures.add(NAME, f"{label}, {variant}", value, unit)

    hours, seeds = (1, range(1)) if context.quick else (8, range(6))
    add("cores of an owner of 14 of 16", shares.nominal_owner_cores(hours, is_timed=is_timed))
    beside_database = shares.database_holder_percent(hours, is_timed=is_timed)
    add("shared cores of a team with its own database", beside_database, "%")
    beside_pool = shares.pool_holder_percent(hours, is_timed=is_timed)
    add("shared cores of a team with its own pool", beside_pool, "%")
    add("starts before a new agent", shares.starts_before_new_agent(is_timed=is_timed))
    errors = (shares.max_min_error(seed, hours, is_timed=is_timed) for seed in seeds)
    add("largest error of a random team or agent", max(errors), "points")


def _measure_nightly(context: Context) -> None:
    context.log("a nightly reservation")
    nodes, days = (4, 1) if context.quick else (NODES, 7)
    for name, count in nightly.run(seed=1, nodes=nodes, days=days)._asdict().items():
        context.figures.add(NAME, f"nightly reservation, {name.replace('_', ' ')}", count, "")


def _measure_week(context: Context) -> None:
    seeds, span_ms = (SEEDS[:1], 8 * HOUR_MS) if context.quick else (SEEDS, WEEK_MS)
    for name, has_backlog in (("week at 60% load", False), ("week with a backlog", True)):
        context.log(f"a {name}")
        scenarios = [Scenario(seed, has_backlog, span_ms=span_ms) for seed in seeds]
        for label, value, unit in table.rows(scenarios):
            context.figures.add(NAME, f"{name}, {label}", value, unit)


BENCH: Final = Bench(
    NAME, "waits beside EASY backfill, holds, backlogs and shares", measure, lambda _: None
)
