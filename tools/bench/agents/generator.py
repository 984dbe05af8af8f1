"""Load generator processes. Each runs some agents and reports what they have done."""

import asyncio
import gc
import json
import math
import os
import resource
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import fields
from pathlib import Path
from random import Random  # noqa: TID251 - seeded
from typing import Any, Final, Self

import grpc
import uvloop

from raftalloc.manager import backend
from raftalloc.server.transport.wakeups import merge_grpc_wakeups
from tools.bench.agents import baselines, light, workload
from tools.bench.agents.workload import Tally
from tools.bench.busy import agents as busy
from tools.bench.support.children import Child, serve_commands

MANAGERS_PER_PROCESS: Final = 250
RUNNERS: Final = {
    mode: each.run for each in (baselines, busy, light, workload) for mode in each.MODES
}


@contextmanager
def on_cores(cores: Iterable[int]) -> Iterator[None]:
    """Confine the processes that start in the block."""
    previous = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cores)
    try:
        yield
    finally:
        os.sched_setaffinity(0, previous)


class Generators:
    """The processes that load one server. `target` is its configuration file or address."""

    def __init__(self, directory: Path, target: str) -> None:
        self._log = directory / "agents.log"
        self._target = target
        self.children: list[Child] = []
        self.calls = 0
        """The sum of `Tally.calls` over all that was collected."""
        self._started: Counter[str] = Counter()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.gather(*(child.kill() for child in self.children))

    async def add(self, mode: str, count: int, seconds: float, per_process: int = 0) -> None:
        """Start agents at random times during `seconds`."""
        per_process = per_process or (MANAGERS_PER_PROCESS if mode in workload.MODES else count)
        processes = math.ceil(count / per_process)
        for _ in range(processes):
            self.children.append(await Child.start(__name__, self._log, target=self._target))
            await self.children[-1].ready()
        prefix = "node" if mode == "light-node" else "agent"
        numbers = range(self._started[prefix], self._started[prefix] + count)
        self._started[prefix] += count
        for first, child in enumerate(self.children[-processes:]):
            names = [f"{prefix}_{number}" for number in numbers[first::processes]]
            await child.call("start", mode=mode, names=names, seconds=seconds)
        await asyncio.sleep(seconds)

    async def collect(self, *, allows_errors: bool = False) -> Tally:
        """Return what the agents have done since the previous call, and fail on any error."""
        total = Tally()
        for child in self.children:
            part = Tally(**await child.call("collect"))
            total.calls += part.calls
            total.queued_grants += part.queued_grants
            total.lost_tasks += part.lost_tasks
            total.connections += part.connections
            total.channels += part.channels
            total.renewed_at |= part.renewed_at
            total.grant_seconds += part.grant_seconds
            for priority, seconds in part.call_seconds.items():
                total.call_seconds.setdefault(priority, []).extend(seconds)
            total.errors.update(part.errors)
        self.calls += total.calls
        assert allows_errors or not total.errors, f"agents failed: {total.errors.most_common(3)}"
        return total


def _count_channels(tally: Tally) -> None:
    open_channel = grpc.aio.secure_channel

    def counting(*arguments: Any, **options: Any) -> Any:
        tally.channels += 1
        return open_channel(*arguments, **options)

    grpc.aio.secure_channel = counting


async def main(target: str) -> None:
    """Serve commands until stdin closes."""
    merge_grpc_wakeups(asyncio.get_running_loop())
    tally, tasks = Tally(), list[asyncio.Task[None]]()
    _count_channels(tally)

    async def run_agent(mode: str, name: str, seconds: float) -> None:
        await asyncio.sleep(Random(name).uniform(0, seconds))
        try:
            await RUNNERS[mode](mode, target, name, tally)
        except Exception as error:  # noqa: BLE001 - reported to the benchmark
            tally.errors[repr(error)] += 1

    async def handle(command: str, arguments: dict[str, Any]) -> Any:
        if command == "start":
            names = arguments.pop("names")
            tasks.extend(asyncio.create_task(run_agent(name=name, **arguments)) for name in names)
            return None
        if command == "begin":
            busy.START.begin(**arguments)
            return None
        result = {field.name: getattr(tally, field.name) for field in fields(tally)}
        tally.calls = tally.queued_grants = tally.channels = 0
        tally.renewed_at = {}
        tally.grant_seconds = []
        tally.call_seconds = {}
        return result

    await serve_commands(handle)


if __name__ == "__main__":
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    # gRPC wakes every event loop of a process for each message, so the managers share one thread.
    shared = backend.LoopThread()
    shared.stop = lambda: None  # type: ignore[method-assign]
    backend.LoopThread = lambda: shared  # type: ignore[attr-defined, assignment]
    # A collection would pause all of the agents at once, and count as the replica's latency.
    gc.disable()
    uvloop.run(main(**json.loads(sys.argv[1])))
