"""The errors that real managers get at twice a replica's peak rate, beside a queue for GPUs.

One core cannot run enough managers to overload a replica that has another. The replica therefore
shares its core with busy processes.
"""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from raftalloc.errors import OutcomeUnknown
from tools.bench.agents.generator import on_cores
from tools.bench.agents.steady import SERVER_CORES, Results
from tools.bench.busy.managers.bystanders import start_queue
from tools.bench.busy.managers.crowd import open_crowd
from tools.bench.busy.managers.loads import observe
from tools.bench.busy.replica import start_replicas
from tools.bench.busy.shortages import UNRELATED

MANAGERS: Final = 200
OVERLOAD_SECONDS: Final = 30
"""Three times a call's default timeout."""
_SHORTAGE: Final = "gpu"
_BUSY_PROCESSES: Final = 2
"""With much less of a core, the renewals alone saturate the replica, and it stops answering."""


async def measure(directory: Path, tree: Path, managers: int, seconds: float) -> Results:
    """Find the peak rate in a closed loop, and then offer twice that for `seconds`."""
    async with (
        start_replicas(directory, tree, 1) as running,
        start_queue(running, tree, _SHORTAGE),
        open_crowd(running.replicas, tree, managers, UNRELATED) as crowd,
    ):
        await crowd.start("closed_loop", shortage=_SHORTAGE)
        await crowd.wait_until(lambda record: len(record.latencies) >= 2 * managers)
        with _slow_down_replica():
            peak, _ = (await observe(running, crowd, seconds / 6))["grants"]
            await crowd.pause()
            await crowd.finish()
            await crowd.resume()
            await crowd.offer(2 * peak)
            await crowd.start("unrelated", shortage=_SHORTAGE)
            await asyncio.sleep(seconds)
            await crowd.pause()
            await crowd.wait_until(lambda record: record.running <= managers)
            record = await crowd.take()
    errors = record.errors
    unknown = sum(errors[name] for name in errors if name.startswith(OutcomeUnknown.__name__))
    return {
        "peak": (peak, "1/s"),
        "grants": (len(record.grant_times), "grants"),
        "errors": (errors.total(), "calls"),
        "unknown": (unknown, "calls"),
        "unknown_share": (100 * unknown / max(errors.total(), 1), "% of errors"),
    }


@contextmanager
def _slow_down_replica() -> Iterator[None]:
    with ExitStack() as stack:
        with on_cores(SERVER_CORES):
            for _ in range(_BUSY_PROCESSES):
                # It ends by itself if the benchmark is killed.
                program = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: pass"
                command = [sys.executable, "-c", program]
                process = stack.enter_context(subprocess.Popen(command))
                stack.callback(process.kill)
        yield
