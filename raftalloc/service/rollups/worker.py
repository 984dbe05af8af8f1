"""A handle to the rollup worker (`server/worker/rollups.py`), which starts on first use."""

import asyncio
from typing import TYPE_CHECKING, Any, NamedTuple

import msgpack

from raftalloc.base.shared_tasks import wait_for_shared
from raftalloc.errors import ReplicaFailed, Unavailable
from raftalloc.service.reads.past_states import REPLY_OK, ReaderError

if TYPE_CHECKING:
    from raftalloc.runtime.ports import ChildProcess, Spawner


class Position(NamedTuple):
    """The progress of the rollups, which the worker sends with each reply.

    Attributes:
        folded_index: The last block folded.
        durable_index: The last block that a restart would not need again.
        complete_from_ms: The time from which no event was missed; 0 if none ever was.
    """

    folded_index: int = 0
    durable_index: int = 0
    complete_from_ms: int = 0


class RollupWorker:
    """Sends one call at a time. A caller that is cancelled does not disturb the others."""

    def __init__(self, spawn: Spawner, program: tuple[str, ...]) -> None:
        """`program` is the worker's module followed by its arguments."""
        self.position = Position()
        self._spawn = spawn
        self._program = program
        self._child: ChildProcess | None = None
        self._turn = asyncio.Lock()
        self._exchange: asyncio.Task[Any] | None = None
        self._is_closed = False

    @property
    def is_running(self) -> bool:
        return self._child is not None

    async def call(self, method: str, *arguments: object) -> Any:
        """Call a worker method. Raises its error as `ReaderError`, or `Unavailable` if it exits."""
        await self._turn.acquire()
        self._exchange = asyncio.create_task(self._call(msgpack.packb((method, arguments))))
        self._exchange.add_done_callback(self._on_done)
        return await wait_for_shared(self._exchange)

    async def close(self) -> None:
        """Stop the worker, which saves a checkpoint when its input closes. Idempotent."""
        self._is_closed = True
        if self._exchange is not None:
            self._exchange.cancel()
            await asyncio.wait([self._exchange])
        child = self._child
        self._child = None
        if child is not None:
            await child.stop()

    async def _call(self, request: bytes) -> Any:
        if self._is_closed:
            raise ReplicaFailed("this replica is stopping")
        if self._child is None:
            module, *arguments = self._program
            self._child = await self._spawn.start_child(module, arguments)
        try:
            await self._child.send(request)
            status, result, position = msgpack.unpackb(await self._child.receive(), use_list=False)
        except EOFError as error:
            await self._discard()
            raise Unavailable("the rollup worker exited; try again") from error
        if position is None:  # It failed while changing its state, and must load the checkpoint.
            await self._discard()
        else:
            self.position = Position(*position)
        if status != REPLY_OK:
            raise ReaderError(status, result)
        return result

    async def _discard(self) -> None:
        child = self._child
        self._child = None
        self.position = self.position._replace(folded_index=self.position.durable_index)
        if child is not None:
            await child.kill()

    def _on_done(self, exchange: asyncio.Task[Any]) -> None:
        self._turn.release()
        if not exchange.cancelled():
            exchange.exception()  # Mark it retrieved: the caller may have been cancelled.
