"""The leader's CPU per grant with 1,000 limiters waiting for a rate or a slot, beside the last release."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import Final

from tools.bench.registry import Bench, Context
from tools.support import releases

NAME: Final = "waiters"
WAITERS: Final = 1_000
TEAMS: Final = (1, 10, WAITERS)
_PROGRAM: Final = Path(__file__).with_name("waiting_limiters.py")


def measure(context: Context) -> None:
    *_, release = releases.RELEASES
    reason = "this is a quick run" if context.quick else releases.unavailable_reason(release)
    if reason:
        context.log(f"the release was not measured: {reason}")
    sources = [releases.ROOT] if reason else [releases.ROOT, releases.shared_source(release)]
    team_counts = TEAMS[1:2] if context.quick else TEAMS
    waiters = 50 if context.quick else WAITERS
    for _, dimension, teams in product(
        range(context.runs), ("requests", "concurrency"), team_counts
    ):
        case = f"{dimension}_{teams}_teams"
        seconds, *released = _cpu_per_grant(sources, dimension, teams, waiters)
        context.figures.add(NAME, f"{case}_cpu", seconds * 1e6, "us/grant")
        if released:
            context.figures.add(
                NAME, f"{case}_over_release", seconds / released[0], "x (target: 1.05)"
            )


def _cpu_per_grant(sources: list[Path], dimension: str, teams: int, waiters: int) -> list[float]:
    """Run the sources side by side on one core, because the machine's speed drifts."""
    command = [sys.executable, str(_PROGRAM), dimension, *map(str, (teams, waiters, waiters))]
    with ExitStack() as stack:
        children = []
        for source in sources:
            environment = {**os.environ, "PYTHONPATH": str(source)}
            child = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE)
            children.append(stack.enter_context(child))
            if hasattr(os, "sched_setaffinity"):
                os.sched_setaffinity(child.pid, [max(os.sched_getaffinity(0))])
        return [float(child.communicate()[0]) for child in children]


BENCH: Final = Bench(
    NAME, "a limit with 1,000 waiters, beside the last release", measure, lambda _: None
)
