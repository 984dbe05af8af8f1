"""A caller whose renewals share entries, and long polls that check the delivery of notices."""

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1.notices_pb2 import FollowRequest, WaitForGrantRequest
from raftalloc.core.query import views
from raftalloc.errors import RaftallocError
from raftalloc.server.rpc import Call
from raftalloc.server.servicers.notices import NoticesServicer
from raftalloc.server.transport.long_polls import LongPolls
from tools.simulation.clients.allocations import Caller
from tools.simulation.rng import RandomSource

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.service.steps import Steps
    from tools.simulation.replica import ReplicaProcess
    from tools.simulation.world import World

WAIT_MS: Final = 5_000
TIMEOUT_SECONDS: Final = 3_600
CHECK_SECONDS: Final = 0.25
LATE_CHECKS_MAX: Final = 4


class BackgroundCaller(Caller):
    """Lets the leader hold back every command that is not new work."""

    delay_seconds = 0.2


async def run_holders(world: World) -> None:
    """Keep long polls open on every leader, until cancelled."""
    rng, known = RandomSource(world.seed, "holder"), set()
    async with asyncio.TaskGroup() as group:
        group.create_task(BackgroundCaller(world, rng, "holder", 0.3).run())
        while True:
            await world.sleep(CHECK_SECONDS)
            for process in world.processes.values():
                if process.is_open and process not in known:
                    known.add(process)
                    checker = _Checker(world, process, rng)
                    process.clock.spawn(process.engine.gate.run(checker.run), "notices")


class _Checker:
    """Requires a long poll to return once its subject changes or its replica stops leading."""

    def __init__(self, world: World, process: ReplicaProcess, rng: RandomSource) -> None:
        self._world, self._process, self._rng = world, process, rng
        self._engine = process.engine
        self._polls = LongPolls(consensus=process.raft, clock=process.clock, limit=1)
        self._notices = NoticesServicer(
            engine=process.engine, clock=process.clock, read_barrier=self._read_barrier
        )
        self._awaits_quorum = False

    async def _read_barrier(self) -> None:
        self._awaits_quorum = True
        try:
            await self._process.raft.read_index()
        finally:
            self._awaits_quorum = False

    async def run(self) -> None:
        while True:
            await self._process.clock.sleep(CHECK_SECONDS)
            if self._process.proposer.is_active_leader:
                await (self._follow() if self._rng.happens(0.7) else self._wait_for_grant())

    async def _follow(self) -> None:
        held = {
            each.allocation_id: each.preempt_ms
            for each in views.allocations(self._engine.state, limit=4)
        }

        def has_changed() -> bool:
            found = [views.allocation(self._engine.state, each) for each in held]
            return held != {
                each.allocation_id: each.preempt_ms
                for each in found
                if each and not each.replacement
            }

        if held:
            request = FollowRequest(held=held, wait_ms=WAIT_MS)
            await self._check(partial(self._notices.Follow, request), has_changed)

    async def _wait_for_grant(self) -> None:
        if request_id := max(self._engine.state.queue.requests, default=0):
            request = WaitForGrantRequest(request_id=request_id, wait_ms=WAIT_MS)
            await self._check(
                partial(self._notices.WaitForGrant, request),
                lambda: request_id not in self._engine.state.queue.requests,
            )

    async def _check(
        self, handler: Callable[[Call], Steps[Any]], has_changed: Callable[[], bool]
    ) -> None:
        process, late = self._process, 0

        def serve(call: Call) -> Steps[None]:
            if process.proposer.is_active_leader:
                with self._polls.track(call.waker.set_exception):
                    yield from handler(call)
                self._world.count("notice")

        async def poll() -> None:
            call = Call(timeout_seconds=TIMEOUT_SECONDS)
            try:
                await process.intake.run(serve(call), call, is_poll=True)
            except RaftallocError:
                self._world.count("notice-moved")

        call = process.clock.spawn(poll(), "long-poll")
        while not call.done():
            # A leader must confirm its leadership before it answers, however slow its followers are.
            can_answer = has_changed() and not self._awaits_quorum
            late = late + 1 if can_answer or not process.raft.is_leader else 0
            # A flipped bit changes the state without an event.
            if late > LATE_CHECKS_MAX and not self._world.flipped.name:
                self._world.report_violation(
                    "notice", f"{process.replica_id} left a long poll open"
                )
            await process.clock.sleep(CHECK_SECONDS)
        if error := call.exception():
            self._world.report_violation("crash", f"a long poll raised {error!r}")
