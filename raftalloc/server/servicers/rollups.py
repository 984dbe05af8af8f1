"""Serve reads from the rollup worker, confined to the caller's scope."""

import asyncio
from dataclasses import astuple
from typing import TYPE_CHECKING, Any, Final

from raftalloc.analytics.rollups.query import IN_THE_FUTURE, Result, Row
from raftalloc.errors import InvalidRequest, Overloaded, Unavailable
from raftalloc.server.worker_errors import deserialize_error
from raftalloc.service.reads.past_states import ReaderError

if TYPE_CHECKING:
    from raftalloc.analytics.rollups.query import Query
    from raftalloc.core.access.scope import Scope
    from raftalloc.server.rpc import Call
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.rollups.follower import RollupFollower

WAITING_MAX: Final = 64
"""Maximum callers waiting for the worker. Further calls raise `Overloaded`."""
_SECONDS_DEFAULT: Final = 60.0
_WAIT_SHARE: Final = 0.95
"""The part of a call's time after which it reports its progress, while the caller still listens."""


class RollupReads:
    """The servicers' access to the rollups. Use it under the engine's gate."""

    def __init__(self, *, follower: RollupFollower, engine: Engine, clock: ClusterClock) -> None:
        self._follower = follower
        self._engine = engine
        self._clock = clock
        self._waiting = 0

    @property
    def index(self) -> int:
        """The last entry that the rollups include."""
        return self._follower.worker.position.folded_index

    async def query(self, query: Query, call: Call) -> Result:
        """Run a query with few rows. Large results belong in a task, off the event loop."""
        rows, *rest = await self.run(call, "query", *astuple(query))
        return Result(tuple(map(Row._make, rows)), *rest)

    async def run(self, call: Call, task: str, *arguments: object) -> Any:
        """Run one of `rollup_tasks.TASKS` once the rollups include every entry applied so far.

        Raises InvalidRequest, Overloaded, Unavailable or TimeoutError.
        """
        seconds = call.timeout_seconds or _SECONDS_DEFAULT
        return await self.run_in_scope(call.scope, seconds, task, *arguments)

    async def run_in_scope(
        self, scope: Scope, seconds: float, task: str, *arguments: object
    ) -> Any:
        """Like `run`, without a caller."""
        if self._waiting >= WAITING_MAX:
            raise Overloaded(f"{self._waiting} usage queries are already waiting; try again")
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        now_ms = self._clock.now_ms()
        self._waiting += 1
        try:
            await self._reach(self._engine.index, seconds * _WAIT_SHARE)
            seconds_left = deadline - loop.time()
            return await self.call("run", task, now_ms, astuple(scope), seconds_left, arguments)
        except InvalidRequest as error:
            # Without a leader's time, the last replayed entry makes recent times look like the future.
            if not now_ms and error.problem.endswith(IN_THE_FUTURE):
                raise Unavailable(
                    "this replica has not reached that time yet; try again"
                ) from error
            raise
        finally:
            self._waiting -= 1

    async def call(self, method: str, *arguments: object) -> Any:
        """Call a method of the worker, and raise its error."""
        try:
            return await self._follower.worker.call(method, *arguments)
        except ReaderError as error:
            if error.name == "TimeoutError":
                raise TimeoutError from error
            if error.name == "DataDirectoryError":
                self._follower.read_problem = error.detail[0]
            if error.name != "InvalidRequest":
                error.add_note(f"in the rollup worker: {error.detail[0]}")
                self._engine.guard.report("analytics", error)
            raise deserialize_error(error.name, error.detail) from error

    async def _reach(self, index: int, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._follower.reach(index)
        except TimeoutError as error:
            raise Overloaded(
                f"the rollups are still being updated, at log index {self.index} of {index}; "
                "they continue in the background, so try again or allow more time",
                retry_after=seconds * (1 - _WAIT_SHARE) / _WAIT_SHARE,
            ) from error
