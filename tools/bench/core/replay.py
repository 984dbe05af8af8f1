"""Replay public traces through the state machine at full speed, and report cost per task and outcomes.

Missing traces are skipped (see docs/internals/testing.md). As a baseline, the same number of simple batched requests
is measured in the same run.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.model.commands import BEST_FIT, COUNT_MAX
from raftalloc.replay.offline.runner import OfflineReplay
from raftalloc.replay.report import build_report
from raftalloc.replay.traces.fleet import read_fleet
from raftalloc.replay.traces.formats import read_trace
from raftalloc.replay.traces.workload import make_workload
from tools.bench.core.kernel import build_state
from tools.bench.core.scale import Load
from tools.bench.registry import Bench, Context
from tools.support.trace_files import TRACES

if TYPE_CHECKING:
    from tools.bench.figures import Figures

NAME: Final = "replay"
_BASELINE: Final = "simple requests, 1000 nodes"
_ROUNDS: Final = 5


@dataclass(frozen=True, slots=True)
class _Trace:
    """A trace. `nodes` is a file name or a `uniform:` spec; `rows` and `rows_quick` limit its length."""

    name: str
    nodes: str
    rows: int
    rows_quick: int


_ALL: Final = (
    _Trace("openb_default", "openb_nodes_gpu.csv", 8_152, 400),
    _Trace("google2011_jobs", "google2011_nodes.csv", 600, 100),
    _Trace("alibaba2017_batch", "uniform:1300,cpu=64,memory=96", 300, 40),
)


def measure(context: Context) -> None:
    """Replay each available trace in each run."""
    KERNEL.load()
    available = [trace for trace in _ALL if (TRACES / f"{trace.name}.csv").is_file()]
    for trace in _ALL:
        if trace not in available:
            context.log(f"{trace.name} is skipped: it is not in {TRACES}")
    for run in range(context.runs if available else 0):
        load = Load(*build_state(1_000))
        context.figures.add(
            NAME, _BASELINE, min(load.round() for _ in range(_ROUNDS)), "us/allocation"
        )
        for trace in available:
            rows = trace.rows_quick if context.quick else trace.rows
            context.log(f"run {run + 1} of {context.runs}: {trace.name}, {rows} rows")
            _measure(context.figures, trace, rows)


def _measure(figures: Figures, trace: _Trace, rows: int) -> None:
    nodes = trace.nodes if trace.nodes.startswith("uniform") else str(TRACES / trace.nodes)
    tasks = read_trace(str(TRACES / f"{trace.name}.csv"), limit=rows)
    workload = make_workload(tasks, policy=BEST_FIT, gangs=False, members_max=COUNT_MAX)
    replay = OfflineReplay(read_fleet(nodes), workload)
    began = time.process_time()
    finished = replay.run(lambda _tasks, _at_ms: None, lambda: False)
    elapsed = time.process_time() - began
    report = build_report(replay.tally, replay.run_info(policy="best_fit", finished=finished))
    assert report["lost"] == 0, "an acknowledged task is not in the events"
    placed = replay.tally.placed
    assert placed > 0, f"nothing of {trace.name} was placed"
    figures.add(NAME, f"{trace.name}, a task", elapsed / placed * 1e6, "us/allocation")
    figures.add(NAME, f"{trace.name}, placed", 100 * placed / workload.members, "%")


def relate(figures: Figures) -> None:
    """Compare with simple batched requests."""
    for trace in _ALL:
        under = [(NAME, _BASELINE, 1.0)]
        figures.relate(f"{trace.name} / simple requests", (NAME, f"{trace.name}, a task"), under)


BENCH: Final = Bench(NAME, "the cost per task of public traces, if present", measure, relate)
