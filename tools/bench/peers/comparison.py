"""Run the same job on other systems, one at a time, within the same benchmark run."""

from typing import TYPE_CHECKING, NamedTuple

from tools.bench.peers import BATCHES, PEERS
from tools.bench.peers.peer import PeerFailed
from tools.bench.profiling.machine import cpu_seconds
from tools.bench.support.children import Child, ChildFailed
from tools.bench.support.job import record

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from tools.bench.peers.peer import Peer
    from tools.bench.registry import Context


class Case(NamedTuple):
    """Concurrent callers and their batch size. A `batch` of 0 means single requests."""

    name: str
    callers: int
    batch: int = 0


async def measure(context: Context, bench: str, run: int, cases: Sequence[Case]) -> None:
    """Run each case on each peer that supports it, recording the figures under `BENCH, PEER`."""
    for name, peer in PEERS.items():
        missing = peer.missing()
        if not missing and name not in BATCHES and any(case.batch for case in cases):
            missing = "it has no batches"
        if missing:
            context.log(f"{name} is skipped: {missing}")
            continue
        context.log(f"run {run + 1} of {context.runs}: {name}")
        directory = context.directory / f"{bench}-{name}-{run}"
        directory.mkdir()
        try:
            await _measure(context, f"{bench}, {name}", peer, directory, cases)
        except (PeerFailed, ChildFailed) as failed:  # Keep the other peers' results.
            context.log(f"{name} is skipped: {failed}")


async def _measure(
    context: Context, bench: str, peer: Peer, directory: Path, cases: Sequence[Case]
) -> None:
    async with peer.started(directory) as running:
        for case in cases:
            options = {"peer": peer.name, "ports": running.ports}
            log = directory / "caller.log"
            caller = await Child.start(
                "tools.bench.peers", log, **options, callers=case.callers, batch=case.batch
            )
            try:
                before = sum(cpu_seconds(pid) for pid in running.pids)
                result = await caller.call("load", seconds=context.seconds)
                spent = sum(cpu_seconds(pid) for pid in running.pids) - before
                if case.batch:
                    await caller.call("audit")
            finally:
                await caller.stop()
            record(context.figures, bench, case.name, result, {"servers": spent})
