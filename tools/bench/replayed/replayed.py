"""The state machine's CPU time per grant on recorded entries, beside the last release.

Live timings vary by more than most changes gain. Here the two source trees replay the same workload in
turns of a few milliseconds, so that a slow moment of the machine slows both alike. `--case` selects from:

    no_queue      50 agents take 10,000 grants a minute
    gpu_queue     the same, while 150 others compete for GPUs
    api_queue     or for an API
    quota_queue   or for a department's quota
    deep_queue    2,000 agents compete for 120 nodes of a full fleet

`--quick` omits the release and the ratios.
"""

from collections import Counter
from contextlib import AsyncExitStack
from typing import Final

from tools.bench.busy.busy import BASELINE
from tools.bench.figures import Figures
from tools.bench.registry import Bench, Context
from tools.bench.replayed.recording import CASES
from tools.bench.support import trees
from tools.bench.support.children import ROOT, Child
from tools.support import releases

NAME: Final = "queues"
RECORDED_SECONDS: Final = 10
TURNS: Final = 60
_WORKING_TREE: Final = ""
_RELEASE: Final = f" in {BASELINE}"


async def measure(context: Context) -> None:
    sources = {_WORKING_TREE: ROOT}
    if reason := releases.unavailable_reason(BASELINE):
        context.log(f"the comparison is skipped: {reason}")
    elif not context.quick:
        sources[_RELEASE] = trees.release_tree(BASELINE, context.directory.parent)
    seconds = context.seconds if context.quick else RECORDED_SECONDS
    log = context.directory / f"{NAME}.log"
    async with AsyncExitStack() as stack:
        players = {}
        for suffix, tree in sources.items():
            players[suffix] = await Child.start("tools.bench.replayed.player", log, tree)
            stack.push_async_callback(players[suffix].stop)
        for case in [each for each in CASES if each in context.cases or not context.cases]:
            for player in players.values():
                await player.call("record", case=case, seconds=seconds)
            for _ in range(context.runs):
                await _replay_in_turns(context.figures, case, players)


async def _replay_in_turns(figures: Figures, case: str, players: dict[str, Child]) -> None:
    totals: dict[str, Counter[str]] = {suffix: Counter() for suffix in players}
    for player in players.values():
        await player.call("rewind")
    for part in range(TURNS):
        for suffix, player in players.items():
            totals[suffix].update(await player.call("play", part=part, parts=TURNS))
    for suffix, total in totals.items():
        figures.add(NAME, case + suffix, 1_000 * total["seconds"] / total["grants"], "CPU ms/grant")
        figures.add(f"{NAME}, mean length", case + suffix, total["waiting"] / TURNS, "requests")
    if _RELEASE in totals:
        current, released = (each["seconds"] / each["grants"] for each in totals.values())
        figures.add(f"{NAME}, CPU / {BASELINE}", case, current / released, "times")


BENCH: Final = Bench(
    NAME,
    "the state machine's CPU per grant beside a queue, replayed in turns with the last release",
    measure,
    lambda _: None,
)
