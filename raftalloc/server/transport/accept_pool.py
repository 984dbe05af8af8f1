"""Takes in many calls of a method at once, where gRPC for Python takes one after the other.

grpc.aio asks its core for the next call only once it has begun with the last, and each costs it a wakeup of another
thread and some turns of the event loop: half of what a small call costs, and behind a busy loop it is milliseconds. So
for methods that many call at the same time, TOGETHER calls are asked for in advance. What grpcio keeps to itself for
that is looked at before it is used; where a release has changed it, calls come as grpc.aio has them, only slower.
"""

from __future__ import annotations

import asyncio
import inspect
from typing import TYPE_CHECKING, Any, Final

from grpc._cython import cygrpc  # type: ignore[attr-defined]  # compiled, and has no types

from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Mapping

    import grpc

TOGETHER: Final = 32
"""Calls of one method that may be taken in at the same turn of the event loop."""

_INSIDE: Final = {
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
"""Functions of grpc._cython.cygrpc and their parameters, read in grpcio 1.86.1."""

log = get_logger(__name__)


def changed(inside: Any = cygrpc) -> list[str]:
    """What of grpcio is not as we know it; empty: calls can be taken in together."""
    found = []
    for name, parameters in _INSIDE.items():
        function = inside
        for part in name.split("."):
            function = getattr(function, part, None)
        try:
            same = tuple(inspect.signature(function).parameters) == parameters
        except (TypeError, ValueError):
            same = False
        if not same:
            found.append(name)
    return found


class Accepting:
    """Takes in the calls of some methods of one service, from `start` until the server stops."""

    def __init__(
        self,
        server: grpc.aio.Server,
        service: str,
        handlers: Mapping[str, grpc.RpcMethodHandler[Any, Any]],
    ) -> None:
        """handlers: by the method's name. The server does not run yet."""
        server.add_registered_method_handlers(service, dict(handlers))
        self._core: Any = server._server  # type: ignore[attr-defined]  # see `changed`
        self._handlers = {f"/{service}/{name}": handler for name, handler in handlers.items()}
        self._asking: list[asyncio.Task[None]] = []
        self._calls: set[asyncio.Task[None]] = set()

    def start(self) -> None:
        """The server runs."""
        resolver = cygrpc._MethodResolver([], self._handlers)
        self._asking = [
            asyncio.create_task(self._ask(path, resolver), name=f"accept-{path}")
            for path in self._handlers
            for _ in range(TOGETHER)
        ]

    async def stopped(self) -> None:
        """Wait for what the server's stop has ended."""
        await asyncio.gather(*self._asking, *self._calls)

    async def _ask(self, path: str, resolver: Any) -> None:
        """One call after the other, as `AioServer._server_main_loop` does; grpc.aio goes on where this ends."""
        loop, method = asyncio.get_running_loop(), path.encode()
        while self._core.is_running():
            try:
                state = await self._core._request_registered_call(method)
            except cygrpc._RequestCallError:  # the caller has gone, or the server stops
                continue
            except cygrpc.InternalError as error:
                log.warning("calls are not taken in together", method=path, why=str(error))
                return
            handled = cygrpc._handle_rpc(path, resolver, (), state, loop, False)
            call = loop.create_task(cygrpc._schedule_rpc_coro(handled, state, loop, path))
            self._calls.add(call)
            call.add_done_callback(self._calls.discard)
