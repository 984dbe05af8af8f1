"""The cost of a grant to separate agents on a busy fleet, beside the last release.

`workload` defines the fleet and its tasks. `--quick` only shows that the cases work: it runs a tenth
of the nodes and agents, which saturates nothing, so it omits the release and the ratios.
An unpaced load reports a peak only together with what was saturated; see `saturation`.
`--case` selects from these loads of real managers, on which the release runs its own client:

    steady          500 on a fleet with free capacity: at 10,000 tasks a minute, and then unpaced
    queue           1,000 compete for 60 nodes, at the same two rates
    bystanders      10,000 tasks a minute: without a queue, and while 150 wait for GPUs, a provider or a quota
    slow_bystanders the same, while the replica has half a core; this needs root
    ceiling         the highest rate whose p99 stays under 100 ms for 40 seconds, beside each of those queues
    shedding        200 offer twice the peak rate of a slowed replica, and count their errors by type
    fan_out         one manager gathers 2,000 waiting calls, and then 20,000
    surge           1,000 of one tenant start together beside another tenant, and then 2,000
    maintenance     200 keep a deep queue through rolling restarts, crashes and slow disks

and from these, whose lighter agents can saturate a replica from one core:

    free            2,000 agents saturate a replica, and the fleet has free capacity
    deep            they compete for 120 nodes of a full fleet, and the queue stays deep
    budgets         like `free`, and every tenant has a cost budget
    paced           like `free`, but they offer only the rate that the release reached
    overload        like `free`, and then with three times the agents: at once, and 30 seconds later
    replicated      like `free`, on three replicas
    callers         one caller's latency, and the rates of 64 callers and of columnar batches
    holders         the CPU time for 1,000 idle holders

and from these, on the state machine alone:

    state_machine   a full fleet, at three queue depths
    shortages       100 and 1,000 requests wait for each of `shortages`, beside other work; also with
                    100,000 running allocations, and with two requeued victims
    decisions       under the release's rules, those queues must produce the release's events

Each real manager has its own TLS connection, a pod name and no declared duration, and a single replica has a
core of its own. The agents of `steady` belong to 20 tenants and use 1,000 nodes. The lighter agents' tasks hold
their resources for about a second. `ceiling` takes up to 25 minutes a run.
"""

import asyncio
import os
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Final

from tools.bench.agents import agents
from tools.bench.agents.steady import Results
from tools.bench.busy import replica, side_effects, workload
from tools.bench.busy.managers import bystanders, ceiling, loads, maintenance, shedding
from tools.bench.busy.replica import Load
from tools.bench.busy.shortages import SHORTAGES
from tools.bench.busy.simulated import stages as simulated
from tools.bench.figures import Figures
from tools.bench.registry import Bench, Context
from tools.bench.support import trees
from tools.bench.support.children import ROOT
from tools.support import releases

NAME: Final = "busy"
BASELINE: Final = releases.LATEST_RELEASE
AGENTS: Final = 2_000
LOAD_SECONDS: Final = 15
CALLER_ROUNDS: Final = 4
BYSTANDER_SECONDS: Final = 5
QUICK_RATE: Final = 17
"""The tasks per second of the paced loads in a quick run, and of `paced` without a baseline."""
FREE: Final = Load(workload.NODES, workload.NODES, (AGENTS,))
LOADS: Final = {
    "free": FREE,
    "deep": replace(FREE, open_nodes=120),  # Enough for about 800 tasks.
    "budgets": replace(FREE, budgeted_tenants=workload.TENANTS),
    "paced": FREE,
    "overload": replace(FREE, agents=(AGENTS, 3 * AGENTS), settle_seconds=30),
    "replicated": replace(FREE, replicas=3),
}
STEADY: Final = replace(FREE, agents=(500,), rate=10_000 / 60)
FAN_OUTS: Final = (2_000, 20_000)
SURGES: Final = (1_000, 2_000)
MANAGER_CASES: Final = ("steady", "queue", "shedding", "fan_out", "surge", "maintenance")
SIMULATED_CASES: Final = ("state_machine", "shortages", "decisions")
BYSTANDER_CASES: Final = ("bystanders", "slow_bystanders")
CASES: Final = (
    *MANAGER_CASES,
    *BYSTANDER_CASES,
    "ceiling",
    *LOADS,
    "callers",
    "holders",
    *SIMULATED_CASES,
)
_WITHOUT_BASELINE: Final = ("paced", "overload", "maintenance")
_PACED_STAGES: Final = (
    "paced",
    "steady_paced",
    "steady_replicated_paced",
    "queue_paced",
    *(f"beside_{queue}" for queue in bystanders.QUEUES),
)
_CEILING_QUEUES: Final = tuple(each for each in bystanders.QUEUES if each != bystanders.NO_QUEUE)
_BASELINE_PREFIX: Final = "baseline_"


def measure(context: Context) -> None:
    baseline = None
    if not context.quick and not releases.unavailable_reason(BASELINE):
        baseline = trees.release_tree(BASELINE, context.directory.parent)
    elif not context.quick:
        context.log(f"the comparison is skipped: {releases.unavailable_reason(BASELINE)}")
    cases = [case for case in CASES if case in context.cases or not context.cases]
    try:
        for run in range(context.runs):
            for case in cases:
                _compare_case(context, baseline, case, run)
    finally:
        if not context.quick:
            _compare_with_targets(context.figures)


def _compare_case(context: Context, baseline: Path | None, case: str, run: int) -> None:
    """Run one case on the working tree, and on the release if the case needs it."""
    if case == "callers":
        _measure_callers(context, baseline, run)
    elif case in BYSTANDER_CASES:
        if run == 0:  # Its replicas stay up for all runs.
            _measure_bystanders(context, baseline, case)
    elif case == "ceiling":
        _measure_ceilings(context, baseline, run)
    elif case == "decisions":
        if baseline and run == 0:
            _compare_decisions(context, baseline)
    elif case in SIMULATED_CASES:
        _measure_simulated(context, baseline, case)
    else:
        if baseline and case == "paced" and "free" not in (context.cases or CASES):
            _measure_case(context, baseline, _BASELINE_PREFIX, "free", run)
        if baseline and case not in _WITHOUT_BASELINE:
            _measure_baseline(context, baseline, case, run)
        _measure_case(context, ROOT, "", case, run)


def _compare_decisions(context: Context, baseline: Path) -> None:
    rules = releases.RULES_VERSIONS[BASELINE]
    released = simulated.digest_shortages(baseline, rules)
    current = simulated.digest_shortages(ROOT, rules)
    for name, digest in current.items():
        context.log(
            f"decisions: {name} has the digest {digest}, and {released[name]} on {BASELINE}"
        )
    assert current == released, f"the events differ from those of {BASELINE}"


def _trees_by_prefix(baseline: Path | None) -> dict[str, Path]:
    return {"": ROOT} | ({_BASELINE_PREFIX: baseline} if baseline else {})


def _measure_simulated(context: Context, baseline: Path | None, case: str) -> None:
    context.log(case)
    by_prefix = _trees_by_prefix(baseline)
    divisor = 10 if context.quick else 1
    if case == "state_machine":
        stages = simulated.measure_full_fleet(by_prefix, divisor)
    else:
        stages = simulated.measure_shortages(by_prefix, simulated.SHORTAGE_QUEUES, divisor)
        # Beside requeued victims, the release needs minutes for each shortage.
        stages |= simulated.measure_shortages({"": ROOT}, simulated.VICTIM_QUEUES, divisor)
    _record(context, "", stages)


def _measure_callers(context: Context, baseline: Path | None, run: int) -> None:
    context.log("callers")
    by_prefix = _trees_by_prefix(baseline)
    directory = context.directory / f"{NAME}-callers-{run}"
    rounds = 1 if context.quick else CALLER_ROUNDS
    measured = asyncio.run(
        side_effects.measure_callers(directory, by_prefix, rounds, context.seconds)
    )
    for prefix, results in measured:
        for name, (value, unit) in results.items():
            context.figures.add(NAME, f"{prefix}callers_{name}", value, unit)


def _measure_bystanders(context: Context, baseline: Path | None, case: str) -> None:
    halves_core = case == "slow_bystanders"
    if halves_core and os.geteuid() != 0:
        context.log(f"{case} is skipped: halving a core needs root")
        return
    stage = "slow_beside" if halves_core else "beside"
    for queue in bystanders.QUEUES:
        context.log(f"{case}: beside {queue}")
        measuring = bystanders.measure(
            context.directory / f"{NAME}-{case}-{queue}",
            _trees_by_prefix(baseline),
            queue,
            rate=QUICK_RATE if context.quick else STEADY.rate,
            seconds=BYSTANDER_SECONDS / (2 if context.quick else 1),
            runs=context.runs,
            halves_core=halves_core,
        )
        for prefix, results in asyncio.run(measuring):
            _record(context, prefix, {f"{stage}_{queue}": results})


def _measure_ceilings(context: Context, baseline: Path | None, run: int) -> None:
    seconds = 2 if context.quick else ceiling.TURN_SECONDS
    for queue in _CEILING_QUEUES[: 1 if context.quick else None]:
        context.log(f"ceiling: beside {queue}")
        directory = context.directory / f"{NAME}-ceiling-{queue}-{run}"
        measuring = ceiling.measure(
            directory, _trees_by_prefix(baseline), queue, seconds, context.log
        )
        for prefix, results in asyncio.run(measuring).items():
            _record(context, prefix, {f"ceiling_{queue}": results})


def _measure_baseline(context: Context, tree: Path, case: str, run: int) -> None:
    """Go on without the release's figures if it fails. Its garbage collection can cause an election."""
    try:
        _measure_case(context, tree, _BASELINE_PREFIX, case, run)
    except AssertionError as error:
        context.log(f"{case}: {BASELINE} failed: {error}")


def _measure_case(context: Context, tree: Path, prefix: str, case: str, run: int) -> None:
    """Run one case on the `raftalloc` package in `tree`, and record its figures under `prefix`."""
    context.log(f"{case}: {BASELINE if prefix else 'the working tree'}")
    directory = context.directory / f"{NAME}-{prefix}{case}-{run}"
    divisor = 10 if context.quick else 1
    if case in MANAGER_CASES:
        stages = asyncio.run(_measure_managers(context, directory, tree, case))
    elif case == "holders":
        holders = side_effects.HOLDERS // divisor
        seconds = agents.QUICK_SECONDS if context.quick else agents.SECONDS
        stages = {
            case: asyncio.run(side_effects.measure_holders(directory, tree, holders, seconds))
        }
    else:
        stages = _measure_replica(context, directory, tree, case)
    _record(context, prefix, stages)


def _record(context: Context, prefix: str, stages: dict[str, Results]) -> None:
    for stage, results in stages.items():
        for name, (value, unit) in results.items():
            context.figures.add(NAME, f"{prefix}{stage}_{name}", value, unit)


async def _measure_managers(
    context: Context, directory: Path, tree: Path, case: str
) -> dict[str, Results]:
    divisor = 10 if context.quick else 1
    is_baseline = tree != ROOT
    seconds = LOAD_SECONDS / (5 if context.quick else 1)
    if case == "steady":
        stages: dict[str, Results] = {}
        for name, replicas in ("steady", 1), ("steady_replicated", 3):
            load = replace(STEADY.divided_by(divisor), replicas=replicas)
            stages |= await loads.measure_queue(directory / name, tree, load, seconds, name)
        return stages
    if case == "maintenance":
        load = replace(LOADS["deep"].divided_by(40 if context.quick else 10), replicas=3)
        return await maintenance.measure(directory, load, divisor)
    if case == "shedding":
        managers = shedding.MANAGERS // divisor
        seconds = shedding.OVERLOAD_SECONDS / divisor
        return {case: await shedding.measure(directory, tree, managers, seconds)}
    if case == "queue":
        rate = QUICK_RATE if context.quick else STEADY.rate
        # More managers would saturate their own core before the replica's.
        load = replace(LOADS["deep"].divided_by(2 * divisor), rate=0 if is_baseline else rate)
        return await loads.measure_queue(directory, tree, load, seconds, case)
    measure_size = loads.measure_surge if case == "surge" else loads.measure_fan_out
    sizes: tuple[int, ...] = SURGES if case == "surge" else FAN_OUTS
    if context.quick or is_baseline:  # The release needs many minutes for the larger size.
        sizes = sizes[:1]
    return {
        f"{case}_{size}": await measure_size(directory / str(size), tree, size // divisor)
        for size in sizes
    }


def _measure_replica(
    context: Context, directory: Path, tree: Path, case: str
) -> dict[str, Results]:
    load = LOADS[case].divided_by(10 if context.quick else 1)
    if case == "paced":
        reached = context.figures.median(NAME, f"{_BASELINE_PREFIX}free_grants")
        load = replace(load, rate=reached or QUICK_RATE)
    seconds = LOAD_SECONDS / (5 if context.quick else 1)
    measured = asyncio.run(replica.measure(directory, tree, load, seconds))
    stages = ("before_surge", "surge", case) if case == "overload" else (case,)
    return dict(zip(stages, measured, strict=True))


def _compare_with_targets(figures: Figures) -> None:
    for name, figure, target in (
        ("grants per CPU second, managers' queue", "queue_grants_per_cpu", "at least 0.9"),
        ("leader's CPU for 2,000 gathered calls", "fan_out_2000_leader_cpu", "at most 1.1"),
        ("other tenant's p99 in a surge of 1,000", "surge_1000_other_p99", ""),
        ("grants per CPU second, free capacity", "free_grants_per_cpu", "at least 0.9"),
        ("grants per CPU second, deep queue", "deep_grants_per_cpu", "at least 0.9"),
        ("grants per CPU second, all budgeted", "budgets_grants_per_cpu", "at least 0.95"),
        ("grants per CPU second, three replicas", "replicated_grants_per_cpu", ""),
        ("one caller's latency", "callers_single_p50", "at most 0.71"),
        ("rate of 64 callers", "callers_concurrent", "at least 0.95"),
        ("peak rate, free capacity", "free_grants", "at least 0.95"),
        ("peak rate of 500 managers", "steady_grants", "at least 0.9"),
        ("CRITICAL latency at the peak rate", "free_critical_p50", "at most 1.05"),
        *(
            (f"median latency beside {queue}", f"beside_{queue}_p50", "at most 1.05")
            for queue in bystanders.QUEUES
        ),
        *(
            (f"CRITICAL latency beside {queue}", f"beside_{queue}_critical_p50", "at most 1.05")
            for queue in bystanders.QUEUES
        ),
        *(
            (f"highest rate beside {queue}", f"ceiling_{queue}_rate", "at least 1.5")
            for queue in _CEILING_QUEUES
        ),
        ("rate of batches of 100", "callers_batch_100", "at least 0.95"),
        ("rate of batches of 1,000", "callers_batch_1000", "at least 0.95"),
        ("CPU for idle holders", "holders_cpu", "at most 1.1"),
        ("CPU of rollups per task", "free_rollup_cpu", ""),
        *(
            (f"state machine's rate, {n:,} waiting", f"waiting_{n}_grants", "at least 0.95")
            for n in simulated.FULL_FLEET_DEPTHS
        ),
    ):
        label = f"{name} / {BASELINE}" + (f" (target: {target})" if target else "")
        figures.relate(label, (NAME, figure), [(NAME, _BASELINE_PREFIX + figure, 1.0)])
    for label, over, under in (
        ("p99 beside a queue for a provider / GPUs (target: at most 2)", "beside_provider_p99", "beside_gpu_p99"),
        ("p99 beside a queue for a quota / GPUs (target: at most 2)", "beside_parent_p99", "beside_gpu_p99"),
        ("CPU, 20,000 gathered / 2,000 (target: at most 12)", "fan_out_20000_leader_cpu", "fan_out_2000_leader_cpu"),
        (f"other's p99, surge of 2,000 / 1,000 on {BASELINE}", "surge_2000_other_p99", "baseline_surge_1000_other_p99"),
        ("gap in a rolling restart, lagging / not (target: at most 2)", "restart_away_gap", "restart_current_gap"),
        ("gap after a kill, a follower lagging / not (target: at most 2)", "kill_lagging_gap", "kill_current_gap"),
        ("gap after all are killed / idle start (target: at most 3)", "kill_all_gap", "idle_start"),
        (f"paced rate / unpaced rate of {BASELINE} (target: about 1)", "paced_grants", "baseline_free_grants"),
        ("grants with three times the agents / before (target: about 1)", "overload_grants", "before_surge_grants"),
        ("the same, just after they arrive", "surge_grants", "before_surge_grants"),
        ("grants / rate of rollups on a core, free (target: under 1)", "free_grants", "free_rollup_rate"),
        ("grants / rate of rollups on a core, deep (target: under 1)", "deep_grants", "deep_rollup_rate"),
        ("CPU per grant, 1,000 waiting / none (target: at most 4)", "waiting_0_grants", "waiting_1000_grants"),
        ("CPU per grant, 10,000 waiting / none (target: at most 5)", "waiting_0_grants", "waiting_10000_grants"),
    ):  # fmt: skip
        figures.relate(label, (NAME, over), [(NAME, under, 1.0)])
    for queue, name in product(simulated.SHORTAGE_QUEUES, SHORTAGES):
        figure = f"{name}_{queue}_cpu"
        label = f"CPU beside {name}, {queue.replace('_', ' ')} / {BASELINE} (target: at most 1.15)"
        figures.relate(label, (NAME, figure), [(NAME, _BASELINE_PREFIX + figure, 1.0)])
        label = f"CPU beside {name}, {queue} with requeued victims / without (target: at most 2)"
        figures.relate(label, (NAME, f"{name}_{queue}_with_victims_cpu"), [(NAME, figure, 1.0)])
    label = "OutcomeUnknown / failed calls at twice the peak (target: under 0.05)"
    figures.relate(label, (NAME, "shedding_unknown"), [(NAME, "shedding_errors", 1.0)])
    for stage in _PACED_STAGES:
        if (p99_ms := figures.median(NAME, f"{stage}_p99")) is not None:
            figures.ratios[f"p99 of {stage} / 100 ms (target: under 1)"] = round(p99_ms / 100, 3)


def relate(_figures: Figures) -> None:
    """Add nothing: `measure` adds the ratios, because a quick run has none."""


BENCH: Final = Bench(
    NAME, "separate agents on a busy fleet, beside the last release", measure, relate
)
