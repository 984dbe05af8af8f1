"""The leader's CPU per grant with 1,000 limiters waiting for a rate or a slot, beside the last release."""

from __future__ import annotations

import os
import subprocess
import sys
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
    team_counts = TEAMS[1:2] if context.quick else TEAMS
    waiters = 50 if context.quick else WAITERS
    for _, dimension, teams in product(
        range(context.runs), ("requests", "concurrency"), team_counts
    ):
        case = f"{dimension}_{teams}_teams"
        seconds = _cpu_per_grant(releases.ROOT, dimension, teams, waiters)
        context.figures.add(NAME, f"{case}_cpu", seconds * 1e6, "us/grant")
        if not reason:
            released = _cpu_per_grant(releases.shared_source(release), dimension, teams, waiters)
            context.figures.add(
                NAME, f"{case}_over_release", seconds / released, "x (target: 1.05)"
            )


def _cpu_per_grant(source: Path, dimension: str, teams: int, waiters: int) -> float:
    command = [sys.executable, str(_PROGRAM), dimension, *map(str, (teams, waiters, 2 * waiters))]
    return float(subprocess.check_output(command, env={**os.environ, "PYTHONPATH": str(source)}))


BENCH: Final = Bench(
    NAME, "a limit with 1,000 waiters, beside the last release", measure, lambda _: None
)
