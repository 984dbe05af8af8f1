"""A process of agents that call `acquire` as users do: under pod names, and without durations.

Each agent has its own `ResourceManager`, with its own session and connections. Earlier releases run
this module too, with their own client.
"""

import asyncio
import gc
import json
import logging
import math
import resource
import sys
import time
from collections import Counter
from collections.abc import Coroutine
from dataclasses import dataclass, field
from itertools import count
from random import Random  # noqa: TID251 - seeded
from typing import Any, Final

from raftalloc import RaftallocError, ResourceManager
from raftalloc.api.v1 import types_pb2
from raftalloc.client.rpc.loop_thread import LoopThread
from raftalloc.client.rpc.members import shared_members
from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.manager import backend
from raftalloc.server.transport.wakeups import merge_grpc_wakeups
from tools.bench.busy import workload
from tools.bench.busy.shortages import COMPETING, SHORTAGES, UNRELATED
from tools.bench.support.children import serve_commands

STARTS_PER_SECOND: Final = 100
_SATURATING_SPEED_UP: Final = 900
"""The mean task then runs for 50 ms."""


@dataclass(slots=True)
class Record:
    """The grants and errors since the last collection."""

    grant_times: list[float] = field(default_factory=list)
    """On the monotonic clock, which all processes of a machine share."""
    latencies: list[float] = field(default_factory=list)
    """Seconds from `acquire` until the request was granted or queued, including retries."""
    queued: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    """Exceptions and lost leases."""
    running: int = 0
    """The agents that have not finished."""


class Programs:
    """The agents of this process. Each public coroutine is one agent's program."""

    def __init__(self, connection: dict[str, Any], thread: LoopThread) -> None:
        self._connection = connection
        self._thread = thread
        self._managers: list[ResourceManager] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._record = Record()
        self._workflow_numbers = count()
        self._unanswered: dict[str, tuple[float, asyncio.Event]] = {}
        self._has_begun = asyncio.Event()
        self._needs_prompt_replies = False
        self._is_paused = False
        self._offered_rate = 1.0
        self._release_interval = 0.0
        self._next_release = 0.0
        self._speed_up = workload.SPEED_UP

    async def queue(self, number: int) -> None:
        """Run the busy workload. The next task is queued before the last is released."""
        self._needs_prompt_replies = True  # A held reply would delay that release.
        await asyncio.sleep(number / STARTS_PER_SECOND)
        rng = Random(number)
        tenant = f"t{number % workload.TENANTS}"
        held = None
        while True:
            task = workload.draw_task(rng, "")
            answered = asyncio.Event()
            acquiring = self._acquire(number, tenant, answered, **_task_options(task))
            granted = asyncio.create_task(acquiring)
            await answered.wait()
            await self._release(held)
            held = await granted
            await self._has_begun.wait()
            await asyncio.sleep(task.run_ms / 1000 / self._speed_up)
            await self._wait_for_release_turn()

    async def steady(self, number: int, tenant: str, interval: float) -> None:
        """Start a task that always fits once per interval, whatever became of the last."""
        await asyncio.sleep(interval * number / len(self._managers))
        while True:
            self._spawn(self._hold(number, tenant, 0.1, memory="1MiB"))
            await asyncio.sleep(interval)

    async def compete(self, number: int, shortage: str, teams: int) -> None:
        """Wait for a scarce thing and hold it for about two seconds, in a loop."""
        await asyncio.sleep(number / STARTS_PER_SECOND)
        rng = Random(number)
        while True:
            options = _task_options(SHORTAGES[shortage].draw_competing(rng, teams, number))
            tenant = f"{COMPETING}{number % teams}"
            held = await self._acquire(number, tenant, asyncio.Event(), **options)
            await asyncio.sleep(rng.uniform(1, 3))
            while self._is_paused:  # noqa: ASYNC110 - an event would end all holds together
                await asyncio.sleep(rng.uniform(1, 3))
            await self._release(held)

    async def unrelated(self, number: int, shortage: str) -> None:
        """Start tasks that need nothing scarce at the offered rate, whatever became of the last."""
        rng = Random(number)
        due = time.perf_counter()
        while True:
            # Each manager has a fixed phase, so that the calls stay evenly spaced when the rate changes.
            interval = len(self._managers) / self._offered_rate
            phase = number / self._offered_rate
            due = phase + interval * (round((due - phase) / interval) + 1)
            await asyncio.sleep(due - time.perf_counter())
            if not self._is_paused:
                options = _task_options(SHORTAGES[shortage].draw_unrelated(rng, 1, number))
                self._spawn(self._hold(number, UNRELATED, 0.5, **options))

    async def closed_loop(self, number: int, shortage: str) -> None:
        """Run the tasks of `unrelated` back to back and without a hold, until a pause."""
        await asyncio.sleep(number / STARTS_PER_SECOND)
        rng = Random(number)
        while not self._is_paused:
            options = _task_options(SHORTAGES[shortage].draw_unrelated(rng, 1, number))
            await self._hold(number, UNRELATED, 0, **options)

    async def hold(self, number: int, tenant: str) -> None:
        """Hold a lease and do nothing."""
        await asyncio.sleep(number / STARTS_PER_SECOND)
        await self._hold(number, tenant, math.inf, memory="1MiB")

    async def surge(self, number: int, tenant: str) -> None:
        """Start within a second, hold a core for a second, and exit."""
        await asyncio.sleep(Random(number).random())
        await self._hold(number, tenant, 1.0, cpu=1, wait="10m")
        await self._managers[number].close()

    async def fan_out(self, number: int, tenant: str, tasks: int) -> None:
        """Gather many short tasks on one manager."""
        await asyncio.gather(
            *(self._hold(number, tenant, 0.05, cpu=1, wait=True) for _ in range(tasks))
        )

    async def handle(self, command: str, arguments: dict[str, Any]) -> Any:
        if command == "open":
            return self._open(**arguments)
        coroutine = getattr(self, f"_{command}")(**arguments)
        # gRPC wakes every event loop of a process for each message, so a crowd uses only one.
        return await (self._thread.call(coroutine) if len(self._managers) > 1 else coroutine)

    def observe_replies(self) -> None:
        """Time each `Allocate` call, since `acquire` does not show when a request was queued."""
        unary = GrpcTransport.unary

        async def observed(self_: Any, method: str, request: Any, *args: Any, **kwargs: Any) -> Any:
            if self._needs_prompt_replies and method.endswith("/Allocate"):
                kwargs["metadata"] = ()
            response, trailers = await unary(self_, method, request, *args, **kwargs)
            if method.endswith("/Allocate"):
                waited_ms = getattr(response, "waited_ms", 0)  # Older releases lack the field.
                self._record.queued += response.HasField("queued") or waited_ms > 0
                self._note_answer(request.workflow_id, waited_ms / 1000)
            return response, trailers

        GrpcTransport.unary = observed  # type: ignore[method-assign, assignment]

    def _open(self, managers: int) -> None:
        """Create the managers. They connect at their first call."""
        self._managers = [ResourceManager(**self._connection) for _ in range(managers)]
        for manager in self._managers:
            shared_members.cache_clear()  # Agents in separate processes share no knowledge.
            manager._connect()

    async def _start(self, program: str, **arguments: Any) -> None:
        for number in range(len(self._managers)):
            self._spawn(getattr(self, program)(number, **arguments))

    async def _pace(self, rate: float) -> None:
        """Let the holders of `queue` finish `rate` tasks a second, or at 0, as many as they can."""
        self._release_interval = 1 / rate if rate else 0
        self._has_begun.set()

    async def _offer(self, rate: float) -> None:
        """Set the tasks per second that the managers of `unrelated` start together."""
        self._offered_rate = rate

    async def _saturate(self) -> None:
        """Also shorten the tasks, so that neither the managers' number nor the fleet limits their rate."""
        self._speed_up = _SATURATING_SPEED_UP
        await self._pace(0)

    async def _set_paused(self, *, is_paused: bool) -> None:
        """While paused, `compete` releases nothing and `unrelated` starts nothing."""
        self._is_paused = is_paused

    async def _collect(self) -> dict[str, Any]:
        record = self._record
        self._record = Record()
        record.running = len(self._tasks)
        return {name: getattr(record, name) for name in Record.__slots__}

    async def _hold(self, number: int, tenant: str, seconds: float, **options: Any) -> None:
        if held := await self._acquire(number, tenant, asyncio.Event(), **options):
            await asyncio.sleep(seconds)
            await self._release(held)

    async def _acquire(
        self, number: int, tenant: str, answered: asyncio.Event, **options: Any
    ) -> Any:
        """Return the allocation, or count the error and return None."""
        workflow_id = f"{tenant}-task-{next(self._workflow_numbers)}"
        self._unanswered[workflow_id] = time.perf_counter(), answered
        names = {"agent_id": workload.pod_name(tenant, number), "workflow_id": workflow_id}
        try:
            held = await self._managers[number].acquire(agent_type=tenant, **names, **options)
        except RaftallocError as error:
            self._record.errors[type(error).__name__] += 1
            return None
        finally:
            self._note_answer(workflow_id)
        self._record.grant_times.append(round(time.perf_counter(), 3))
        return held

    async def _release(self, held: Any) -> None:
        if held is None:
            return
        if held.lost is not None:
            self._record.errors[held.lost.code] += 1
        try:
            await held.release()
        except RaftallocError as error:
            self._record.errors[f"{type(error).__name__} in release"] += 1

    async def _wait_for_release_turn(self) -> None:
        now = time.perf_counter()
        self._next_release = max(now, self._next_release + self._release_interval)
        await asyncio.sleep(self._next_release - now)

    def _note_answer(self, workflow_id: str, queued_s: float = 0) -> None:
        if entry := self._unanswered.pop(workflow_id, None):
            started, answered = entry
            self._record.latencies.append(round(time.perf_counter() - started - queued_s, 4))
            answered.set()

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._finish)

    def _finish(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        if not task.cancelled() and (error := task.exception()):
            self._record.errors[repr(error)] += 1


def _task_options(task: workload.Task) -> dict[str, Any]:
    resources = task.request.resources
    amounts: dict[str, Any] = {kind: amount // 1000 for kind, amount in resources.items()}
    amounts["memory"] = f"{resources['memory']}MiB"
    priority = types_pb2.Priority.Name(task.request.priority).removeprefix("PRIORITY_")
    return {"resources": amounts, "priority": priority, "wait": bool(task.request.wait_ms)}


def main(connection: dict[str, Any]) -> None:
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    logging.getLogger().addHandler(logging.NullHandler())
    shared = LoopThread()
    shared.stop = lambda: None  # type: ignore[method-assign]
    backend.LoopThread = lambda: shared  # type: ignore[attr-defined, assignment]
    merge_grpc_wakeups(shared.loop)
    gc.disable()  # A collection would pause all of the agents at once.
    programs = Programs(connection, shared)
    programs.observe_replies()
    asyncio.run(serve_commands(programs.handle))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
