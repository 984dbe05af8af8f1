"""A real `ResourceManager` whose background thread is replaced by tasks on its process's loop."""

import asyncio
import contextvars
from typing import TYPE_CHECKING, Any, cast

from raftalloc import ResourceManager
from raftalloc.client.client import TIMEOUT_S, Client
from raftalloc.client.handles.session import Session
from raftalloc.client.rpc.loop_thread import closed_error
from raftalloc.security.files import TlsFiles

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

_IS_ON_THREAD = contextvars.ContextVar("_IS_ON_THREAD", default=False)


class _Thread:
    """Behaves like `LoopThread`: a call is a task of its own, and a result that its caller misses is undone."""

    is_inherited = False

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.is_stopped = False
        self._tasks: list[asyncio.Task[Any]] = []

    def stop(self) -> None:
        """Cancel the calls in progress, as the real thread does."""
        self.is_stopped = True
        for task in self._tasks:
            task.cancel()

    async def call(
        self, coroutine: Coroutine[Any, Any, Any], undo: Callable[[Any], Any] | None = None
    ) -> Any:
        if _IS_ON_THREAD.get():
            return await coroutine
        if self.is_stopped:
            coroutine.close()
            raise closed_error()
        task = self._start(coroutine)
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            await asyncio.wait([self._start(self._abort(task, undo))])
            raise
        if task.cancelled():
            raise closed_error()
        return task.result()

    def _start(self, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        context = contextvars.copy_context()
        context.run(_IS_ON_THREAD.set, True)
        self._tasks.append(self.loop.create_task(coroutine, context=context))
        return self._tasks[-1]

    async def _abort(self, task: asyncio.Task[Any], undo: Callable[[Any], Any] | None) -> None:
        task.cancel()
        await asyncio.wait([task])
        if undo is not None and not task.cancelled() and task.exception() is None:
            await undo(task.result())


class _OrderedSet(dict[Any, None]):
    """Replaces a set of objects, whose order would follow their addresses and so differ between runs."""

    def add(self, item: object) -> None:
        self[item] = None

    def discard(self, item: object) -> None:
        self.pop(item, None)


class _Connection:
    lacks_cluster = False
    tracked_hostname = ""

    def __init__(self, client: Client) -> None:
        self.thread = _Thread()
        self.background = Session(client, timeout=TIMEOUT_S, thread=cast("Any", self.thread))
        self.background.acquired = cast("Any", _OrderedSet())
        self.background._pending = cast("Any", _OrderedSet())

    def session(self) -> Session:
        return self.background


class SimManager(ResourceManager):
    """Create it on its process's loop. With `has_token`, its client follows no leader hints and probes nothing."""

    def __init__(self, endpoints: Sequence[str], *, has_token: bool) -> None:
        super().__init__(endpoints=endpoints)
        tls = TlsFiles("ca.pem") if has_token else None
        self._simulated: Any = _Connection(Client(endpoints, tls=tls, token="t" * has_token))

    async def close(self) -> None:
        self._is_closed = True
        thread = self._simulated.thread
        await thread.call(self._simulated.background.aclose())
        thread.stop()

    def _connect(self) -> Any:
        if self._is_closed:
            raise closed_error()
        return self._simulated
