"""Run seeds in one process or several, each with a limit on its CPU time."""

import multiprocessing
import signal
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import NamedTuple

from raftalloc.core.fastpath.kernel import KERNEL
from tools.statemachine.budget_workload import run_budget_seed
from tools.statemachine.replicas import run_seed

PROGRAM = "python -m tools.statemachine"
SEED_CPU_S = 60
"""CPU time after which a seed counts as hung. Most take a few seconds, and the slowest about 20."""


class SeedResult(NamedTuple):
    commands: int
    has_failed: bool
    cpu_seconds: float
    lines: list[str]


def _on_timeout(*_: object) -> None:
    raise TimeoutError(f"the seed did not finish in {SEED_CPU_S} CPU seconds")


def _prepare() -> None:
    KERNEL.load()
    signal.signal(signal.SIGVTALRM, _on_timeout)


def _prepare_worker() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent reports the interruption.
    _prepare()


def _try_seed(seed: int, *, with_trace: bool) -> SeedResult:
    trace: list[object] = []
    commands = 0
    failure = []
    started = time.process_time()
    signal.setitimer(signal.ITIMER_VIRTUAL, SEED_CPU_S)
    try:
        commands = run_seed(seed, trace)
        run_budget_seed(seed, trace)
    except Exception:  # noqa: BLE001 - any exception would stop a replica
        failure = [f"{traceback.format_exc(-4)}Reproduce with: {PROGRAM} --seed {seed} --trace"]
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    lines = [*failure, *map(str, trace)] if with_trace else failure
    return SeedResult(commands, bool(failure), time.process_time() - started, lines)


def try_seeds(seeds: range, jobs: int, *, with_trace: bool) -> Iterator[SeedResult]:
    """Yield the results in the order of the seeds."""
    try_seed = partial(_try_seed, with_trace=with_trace)
    if jobs == 1:
        _prepare()
        yield from map(try_seed, seeds)
        return
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn"), _prepare_worker) as pool:
        yield from pool.map(try_seed, seeds)
