"""Run whole clusters under faults, in simulated time.

It exits with 1 if a seed has a violation, and prints the command that replays it. With `--mutant`
or `--table`, it exits with 1 if a mutant is not caught.

    ./scripts/simulate --seeds 100 --jobs 2           # 30 simulated seconds of faults per seed
    ./scripts/simulate --faults power-loss,kill-all   # selected faults
    ./scripts/simulate --faults upgrade,latency       # kills while the rules rise; only when named
    ./scripts/simulate --mutant always-truncate       # plant one bug
    ./scripts/simulate --table                        # try every mutant

A failure names an oracle from `tools/simulation/oracles/violation.py`.

A mutant removes one safeguard to show that the checks notice.
`tests/tools/simulation/test_mutants.py` lists the seed or scripted message schedule that catches
each one, and is quicker than `--table`. If random runs rarely reach a failure, add a schedule to
`tools/simulation/schedules/`.

The Python client under faults
------------------------------

    ./scripts/simulate --real-clients --seeds 200 --jobs 2
    ./scripts/simulate --real-clients --mutant waiter-never-renews --seeds 200   # must find a violation
    python -m tools.simulation.real_clients.unreached 200             # the lines that never run

This runs the real client against the real dispatcher, authorizer and replicas. Messages are lost,
processes pause or die, and an operator migrates, drains and preempts.

The oracles in `tools/simulation/real_clients/oracles/` compare what each program is told with the
committed log. CI replays one seed for each bug in `mutants.py`. If that seed stops catching it, the
test searches 200 seeds, so record the new one.

The simulation leaves these to ordinary tests:

- gRPC and TLS, including redialling, pings and the call stream.
- Threads, forks, `SyncResourceManager` and `requires`.
- GPU cards, rate limiters, reservations, pools, rebalancing and nested blocks.
- Overload, logging and the explanations of long waits.
"""

import argparse
import copy
import functools
import gc
import itertools
import multiprocessing
import os
import signal
import sys
import time
from collections import Counter, deque
from concurrent.futures import ProcessPoolExecutor
from typing import TYPE_CHECKING, Any

from raftalloc.cli.output import Exit
from tools.simulation.aliases import FAULT_ALIASES, MUTANT_ALIASES
from tools.simulation.faults import kinds
from tools.simulation.mutants.registry import MUTANTS, apply_mutant
from tools.simulation.real_clients.mutants import MUTANTS as CLIENT_MUTANTS
from tools.simulation.schedules.registry import first_failing_schedule
from tools.simulation.seed import prepare_worker, run_without_gc, simulate, simulate_real_clients
from tools.simulation.verdict import Verdict
from tools.simulation.world import FAULT_SECONDS
from tools.support.reporting import STDOUT, say, write
from tools.support.seeds import fresh_seed

if TYPE_CHECKING:
    from collections.abc import Iterator

HASH_SEED = "0"
SEEDS = 30
PROGRESS_SECONDS = 60.0


def main() -> int:
    """Run the command and return its exit code."""
    arguments = _parse()
    _pin_hashes()
    if arguments.start is None:
        # A mutant is a test of the simulator, so its result must be repeatable.
        arguments.start = 0 if arguments.mutant or arguments.table else fresh_seed()
    say(f"starting at seed {arguments.start}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        return _table(arguments) if arguments.table else _campaign(arguments)
    except KeyboardInterrupt:
        say("interrupted")
        return int(Exit.INTERRUPTED)


def _campaign(arguments: argparse.Namespace) -> int:
    """Run one campaign and return the exit code."""
    report = campaign(arguments, arguments.mutant, _selected_faults(arguments, arguments.mutant))
    write(arguments.json, report)
    if arguments.json != STDOUT:
        _print_summary(report)
    found = bool(report["violations"])
    if arguments.mutant:
        return int(not found)
    missing = (report["seeds_wanted"] or 0) - report["seeds"]
    if missing > 0:
        say(f"time limit reached: {missing} of {report['seeds_wanted']} seeds were not run")
    return int(found or (arguments.all_seeds and missing > 0))


def campaign(arguments: argparse.Namespace, mutant: str, allowed: list[str]) -> dict[str, Any]:
    """Run the seeds and return a report. Stop as soon as a mutant is caught."""
    started = _seconds()
    violations: list[dict[str, Any]] = []
    total: Counter[str] = Counter()
    counts: Counter[str] = Counter()
    simulated = 0.0
    found_after: int | None = None
    seeds = 0
    reported_at = started
    for verdict in _verdicts(arguments, mutant, allowed, started):
        seeds += 1
        simulated += verdict.simulated_seconds
        total.update(verdict.faults)
        counts.update(verdict.counts)
        _print_verdict(arguments, verdict)
        if verdict.oracle:
            violations.append(_violation(verdict, allowed, mutant, arguments))
            _print_violation(violations[-1])
            if mutant:
                found_after = seeds
                break
        if _seconds() - reported_at >= PROGRESS_SECONDS:
            reported_at = _seconds()
            say(
                f"{seeds} of {_seed_count(arguments) or 'as many as fit'}, {len(violations)} violations"
            )
    wall = _seconds() - started
    return {
        "seeds": seeds,
        "seeds_wanted": _seed_count(arguments),
        "violations": violations,
        "mutant": mutant or None,
        "found_after_seeds": found_after,
        "simulated_seconds": round(simulated, 1),
        "wall_seconds": round(wall, 1),
        "simulated_seconds_per_second": round(simulated / wall, 1) if wall else 0.0,
        "faults": dict(sorted(total.items())),
        "counts": dict(sorted(counts.items())),
    }


def _verdicts(
    arguments: argparse.Namespace, mutant: str, allowed: list[str], started: float
) -> Iterator[Verdict]:
    """Yield verdicts in seed order. Extra seeds are queued, so that a slow one leaves no core idle."""
    simulate_replicas = functools.partial(
        simulate, allowed=allowed, mutant=mutant, fault_seconds=arguments.seconds
    )
    simulate_clients = functools.partial(simulate_real_clients, mutant=mutant)
    run = functools.partial(
        run_without_gc, simulate_clients if arguments.real_clients else simulate_replicas
    )
    seeds = _seeds(arguments, started)
    if arguments.jobs == 1:
        gc.freeze()  # Keep the imported modules out of each seed's collection.
        yield from map(run, seeds)
        return
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(arguments.jobs, context, prepare_worker) as pool:
        running = deque(
            pool.submit(run, seed) for seed in itertools.islice(seeds, 2 * arguments.jobs)
        )
        try:
            while running:
                yield running.popleft().result()
                running.extend(pool.submit(run, seed) for seed in itertools.islice(seeds, 1))
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
            for worker in multiprocessing.active_children():
                worker.terminate()


def _seed_count(arguments: argparse.Namespace) -> int | None:
    """Return the number of seeds, or None if only the time is limited."""
    if arguments.seeds is None:
        return None if arguments.minutes else SEEDS
    return int(arguments.seeds)


def _seeds(arguments: argparse.Namespace, started: float) -> Iterator[int]:
    """Yield seeds until the count or the time limit is reached."""
    wanted = _seed_count(arguments)
    for seed in itertools.count(arguments.start):
        is_late = arguments.minutes and _seconds() >= started + arguments.minutes * 60
        if is_late or (wanted is not None and seed >= arguments.start + wanted):
            return
        yield seed


def _violation(
    verdict: Verdict, allowed: list[str], mutant: str, arguments: argparse.Namespace
) -> dict[str, Any]:
    replay = f"./scripts/simulate --start {verdict.seed} --seeds 1"
    if arguments.real_clients:
        replay += " --real-clients"
    if arguments.seconds != FAULT_SECONDS:
        replay += f" --seconds {arguments.seconds:g}"
    if sorted(allowed) != sorted(_default_faults(mutant)):
        replay += f" --faults {','.join(allowed)}"
    if mutant:
        replay += f" --mutant {mutant}"
    return {
        "seed": verdict.seed,
        "oracle": verdict.oracle,
        "story": verdict.timeline,
        "replay": replay,
    }


def _print_violation(violation: dict[str, Any]) -> None:
    say(f"seed {violation['seed']} violates {violation['oracle']}:")
    for line in violation["story"]:
        say(f"  {line}")
    say(f"replay: {violation['replay']}")


def _print_verdict(arguments: argparse.Namespace, verdict: Verdict) -> None:
    if arguments.verbose:
        counts = " ".join(f"{name}={count}" for name, count in sorted(verdict.counts.items()))
        say(f"seed {verdict.seed} {verdict.oracle or 'ok'} trace={verdict.trace:08x} {counts}")


def _table(arguments: argparse.Namespace) -> int:
    """Print how soon each mutant is caught."""
    rows = []
    say("| mutant | defect | description | caught by | after seeds | scripted schedule |")
    say("|---|---|---|---|---|---|")
    for mutant in MUTANTS.values():
        with apply_mutant(mutant.name):
            schedule = first_failing_schedule()
        search = copy.copy(arguments)
        if schedule and arguments.seeds is None and not arguments.minutes:
            search.seeds = 0  # The mutant is caught already, and its seeds could take many minutes.
        report = campaign(search, mutant.name, _selected_faults(arguments, mutant.name))
        oracle = report["violations"][0]["oracle"] if report["violations"] else "-"
        missed = f"not in {report['seeds']}" if report["seeds"] else "not run"
        after = report["found_after_seeds"] or missed
        columns = (mutant.name, mutant.defect, mutant.description, oracle, after, schedule or "-")
        say(f"| {' | '.join(str(column) for column in columns)} |")
        rows.append({**report, "schedule": schedule or None})
    write(arguments.json, {"mutants": rows})
    return int(any(not row["found_after_seeds"] and not row["schedule"] for row in rows))


def _default_faults(mutant: str) -> tuple[str, ...]:
    return MUTANTS[mutant].faults if mutant in MUTANTS else kinds.ALL


def _selected_faults(arguments: argparse.Namespace, mutant: str) -> list[str]:
    return arguments.faults or list(_default_faults(mutant))


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="simulate", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, help=f"number of seeds (default {SEEDS})")
    parser.add_argument("--start", type=int, help="first seed (default random; 0 for mutants)")
    parser.add_argument(
        "--minutes",
        type=float,
        default=0,
        help="time limit; without --seeds, run as many seeds as fit",
    )
    parser.add_argument(
        "--all-seeds", action="store_true", help="fail if the time limit leaves seeds unrun"
    )
    parser.add_argument(
        "--seconds", type=float, default=FAULT_SECONDS, help="simulated seconds of faults per seed"
    )
    parser.add_argument("--jobs", type=int, default=1, help="parallel seeds (default 1)")
    parser.add_argument(
        "--faults",
        default="",
        type=_parse_faults,
        help=f"comma-separated: {', '.join((*kinds.ALL, *kinds.OPT_IN))}",
    )
    parser.add_argument(
        "--mutant",
        default="",
        type=lambda name: MUTANT_ALIASES.get(name, name),
        choices=["", *MUTANTS, *CLIENT_MUTANTS],
        help="remove one safeguard",
    )
    parser.add_argument(
        "--table",
        action="store_true",
        help="try every mutant; with --seeds or --minutes, run seeds even if a schedule catches it",
    )
    parser.add_argument(
        "--real-clients",
        action="store_true",
        help="run the Python client under faults of its own, and check that a unit has one holder",
    )
    parser.add_argument("--json", default="", metavar="FILE", help="write the report; - is stdout")
    parser.add_argument("--verbose", "-v", action="store_true", help="print a line per seed")
    arguments = parser.parse_args()
    chooses_faults = arguments.faults or arguments.seconds != FAULT_SECONDS
    if arguments.real_clients and (chooses_faults or arguments.table):
        parser.error("--real-clients takes none of --faults, --seconds and --table")
    if arguments.mutant and arguments.real_clients != (arguments.mutant in CLIENT_MUTANTS):
        parser.error(
            f"the mutants of --real-clients, and of no other run, are: {', '.join(CLIENT_MUTANTS)}"
        )
    return arguments


def _parse_faults(text: str) -> list[str]:
    names = [FAULT_ALIASES.get(name, name) for name in text.split(",") if name]
    known = (*kinds.ALL, *kinds.OPT_IN)
    for name in names:
        if name not in known:
            raise argparse.ArgumentTypeError(f"unknown fault {name}; use {', '.join(known)}")
    return names


def _pin_hashes() -> None:
    """Fix the hash seed. pysyncobj iterates over sets, so runs would not be reproducible."""
    if os.environ.get("PYTHONHASHSEED") != HASH_SEED:
        os.environ["PYTHONHASHSEED"] = HASH_SEED
        os.execv(sys.executable, [sys.executable, "-m", "tools.simulation", *sys.argv[1:]])


def _print_summary(report: dict[str, Any]) -> None:
    say(
        f"{report['seeds']} seeds, {len(report['violations'])} with violations; "
        f"{report['simulated_seconds']:.0f} simulated seconds in {report['wall_seconds']:.0f}: "
        f"{report['simulated_seconds_per_second']} a second"
    )


def _seconds() -> float:
    return time.perf_counter()


if __name__ == "__main__":
    sys.exit(main())
