"""Accept gRPC calls concurrently on high-traffic methods.

grpc.aio requests the next call only after starting the previous one. Each accept costs a thread
wakeup and several event loop iterations: half the cost of a small call, and milliseconds on a busy
loop. This pool keeps `ACCEPTS_PER_METHOD` accepts outstanding instead.

It uses private grpcio functions. If their signatures change, the server falls back to the standard,
slower accept loop.
"""

import asyncio
import inspect
from typing import TYPE_CHECKING, Any, Final

from grpc._cython import cygrpc  # type: ignore[attr-defined]  # Untyped extension module.

from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Mapping

    import grpc

ACCEPTS_PER_METHOD: Final = 32
"""Calls to one method that can be accepted in one event loop iteration.

Further calls wait inside gRPC in arrival order, where their priority is unknown. A larger pool
would lengthen each iteration under a flood of batches, and so delay Raft heartbeats.
"""

_EXPECTED_SIGNATURES: Final = {
    "_handle_rpc": (
        "method_name",
        "method_resolver",
        "interceptors",
        "rpc_state",
        "loop",
        "concurrency_exceeded",
    ),
    "_schedule_rpc_coro": ("rpc_coro", "rpc_state", "loop", "method_name"),
    "AioServer._request_registered_call": ("self", "method"),
}
"""Expected parameters of the grpc._cython.cygrpc functions, as of grpcio 1.86.1."""

log = get_logger(__name__)


def find_incompatibilities(module: Any = cygrpc) -> list[str]:
    """List the private grpcio functions that are missing or have changed signature."""
    mismatches = []
    for name, parameters in _EXPECTED_SIGNATURES.items():
        function = module
        for part in name.split("."):
            function = getattr(function, part, None)
        try:
            same = tuple(inspect.signature(function).parameters) == parameters
        except TypeError, ValueError:
            same = False
        if not same:
            mismatches.append(name)
    return mismatches


class AcceptPool:
    """Accepts calls to selected methods of one service until the server stops."""

    def __init__(
        self,
        server: grpc.aio.Server,
        service: str,
        handlers: Mapping[str, grpc.RpcMethodHandler[Any, Any]],
    ) -> None:
        """Register `handlers`, keyed by method name, before the server starts."""
        server.add_registered_method_handlers(service, dict(handlers))
        self._core: Any = server._server  # type: ignore[attr-defined]  # Private grpcio API.
        self._handlers = {f"/{service}/{name}": handler for name, handler in handlers.items()}
        self._accept_tasks: list[asyncio.Task[None]] = []
        self._calls: set[asyncio.Task[None]] = set()

    def start(self) -> None:
        """Start accepting. The server must be running."""
        resolver = cygrpc._MethodResolver([], self._handlers)
        self._accept_tasks = [
            asyncio.create_task(self._accept_loop(path, resolver), name=f"accept-{path}")
            for path in self._handlers
            for _ in range(ACCEPTS_PER_METHOD)
        ]

    async def wait_stopped(self) -> None:
        """Wait for the accept loops and calls to finish after the server stops."""
        await asyncio.gather(*self._accept_tasks, *self._calls)

    async def _accept_loop(self, path: str, resolver: Any) -> None:
        """Mirror `AioServer._server_main_loop`, which keeps accepting if this loop exits."""
        loop = asyncio.get_running_loop()
        method = path.encode()
        while self._core.is_running():
            try:
                state = await self._core._request_registered_call(method)
            except cygrpc._RequestCallError:  # The client disconnected or the server is stopping.
                continue
            except cygrpc.InternalError as error:
                log.warning(
                    "concurrent accept failed; using the default loop", method=path, why=str(error)
                )
                return
            handled = cygrpc._handle_rpc(path, resolver, (), state, loop, False)
            call = loop.create_task(cygrpc._schedule_rpc_coro(handled, state, loop, path))
            self._calls.add(call)
            call.add_done_callback(self._calls.discard)
