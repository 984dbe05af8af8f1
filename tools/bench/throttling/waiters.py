"""The leader's CPU per grant with 1,000 limiters waiting for a rate or a slot, beside the last release."""

from itertools import product
from typing import Final

from tools.bench.registry import Bench, Context
from tools.bench.support.side_by_side import run_side_by_side
from tools.support import releases

NAME: Final = "waiters"
WAITERS: Final = 1_000
TEAMS: Final = (1, 10, WAITERS)
_PROGRAM: Final = "tools.bench.throttling.waiting_limiters"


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
        sizes = map(str, (teams, waiters, waiters))
        seconds, *released = map(float, run_side_by_side(_PROGRAM, sources, dimension, *sizes))
        context.figures.add(NAME, f"{case}_cpu", seconds * 1e6, "us/grant")
        if released:
            context.figures.add(
                NAME, f"{case}_over_release", seconds / released[0], "x (target: 1.05)"
            )


BENCH: Final = Bench(
    NAME, "a limit with 1,000 waiters, beside the last release", measure, lambda _: None
)
