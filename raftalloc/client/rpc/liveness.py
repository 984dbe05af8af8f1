"""Fail over early from an unresponsive replica.

A paused or partitioned replica keeps its connections open, so calls would wait for the full attempt
timeout. After `PROBE_AFTER_S` of silence with calls in flight, the client queries the other
replicas. If they report a different leader, the calls are aborted and retried there with the same
idempotency. Otherwise they keep waiting: the replica may just be busy, and retries would add load.

The periodic check runs only while calls are in flight.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, TypeVar

from google.protobuf.message import Message

from raftalloc.api.v1 import admin_pb2
from raftalloc.errors import OutcomeUnknown, RaftallocError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping, Sequence

    from raftalloc.client.rpc.routing import Router
    from raftalloc.client.rpc.transport import Transport

Answer = TypeVar("Answer", bound=Message)

LOOK_S: Final = 0.1
SILENT_S: Final = 0.3
ASK_S: Final = 0.5
_STATUS: Final = "/raftalloc.api.v1.Admin/Status"


class Vigil:
    """Creates transports and monitors their unary calls. Bound to one event loop."""

    def __init__(self, connect: Callable[[str], Transport], now: Callable[[], float]) -> None:
        """Take a factory for the underlying transports and a monotonic clock in seconds."""
        self._connect = connect
        self._now = now
        self._router: Router | None = None
        self._beneath: dict[str, Transport] = {}
        self._under_way: dict[str, dict[asyncio.Timeout, float]] = {}
        self._heard_at: dict[str, float] = {}
        self._asking: dict[str, asyncio.Task[None]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    def attach(self, router: Router) -> None:
        """Set the router that supplies endpoints and receives leader changes."""
        self._router = router

    def connect(self, address: str) -> Transport:
        """Create a monitored transport to a replica."""
        beneath = self._beneath[address] = self._connect(address)
        return _Watched(self, address, beneath)

    def began(self, address: str, scope: asyncio.Timeout) -> None:
        """Register a call. Expiring `scope` aborts it."""
        self._under_way.setdefault(address, {})[scope] = self._now()
        if self._timer is None and not self._closed:
            self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._look)

    def ended(self, address: str, scope: asyncio.Timeout) -> None:
        """Unregister a call, whatever its outcome."""
        del self._under_way[address][scope]
        if not scope.expired():
            self._heard_at[address] = self._now()

    async def close(self) -> None:
        """Stop probing, even if calls are still in flight."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        await _end(list(self._asking.values()))

    def _look(self) -> None:
        """Start a probe for each replica whose oldest call has stalled."""
        self._timer = None
        now = self._now()
        for address, calls in self._under_way.items():
            began = next(iter(calls.values()), now)
            silent = now - max(began, self._heard_at.get(address, 0.0))
            if silent > SILENT_S and address not in self._asking:
                task = asyncio.create_task(
                    self._ask_others(address), name=f"liveness-probe-{address}"
                )
                self._asking[address] = task
                task.add_done_callback(lambda _, done=address: self._asking.pop(done))  # type: ignore[misc]
        if any(self._under_way.values()):
            self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._look)

    async def _ask_others(self, silent: str) -> None:
        """Abort calls to the silent replica if a peer reports a different leader."""
        assert self._router is not None
        others = [address for address in self._router.endpoints if address != silent]
        asking = [asyncio.create_task(self._leader_by(address)) for address in others]
        try:
            for answered in asyncio.as_completed(asking):
                leader = await answered
                if leader not in ("", silent):
                    self._router.failed(silent)
                    self._router.leader_is(leader)
                    self._give_up(silent)
                    return
        finally:
            await _end(asking)

    async def _leader_by(self, address: str) -> str:
        """Return the leader address known to a replica; empty if unknown or unreachable."""
        assert self._router is not None
        if address not in self._beneath:
            self._router.transport(address)
        request = admin_pb2.StatusRequest()
        try:
            status, _ = await self._beneath[address].unary(
                _STATUS, request, admin_pb2.StatusResponse, timeout=ASK_S
            )
        except RaftallocError:
            return ""
        return status.leader_address

    def _give_up(self, address: str) -> None:
        now = asyncio.get_running_loop().time()
        for scope in list(self._under_way.get(address, ())):
            scope.reschedule(now)


async def _end(tasks: Sequence[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def unwatched(transport: Transport) -> Transport:
    """Bypass monitoring for a call to a specific replica, where leadership is irrelevant."""
    return transport.beneath if isinstance(transport, _Watched) else transport


class _Watched:
    """A `Transport` that monitors unary calls. Streams are exempt, as they are often idle."""

    def __init__(self, vigil: Vigil, address: str, beneath: Transport) -> None:
        self._vigil = vigil
        self._address = address
        self.beneath = beneath

    async def unary(
        self,
        method: str,
        request: Message,
        response_type: type[Answer],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Answer, Mapping[str, str | bytes]]:
        """Send a unary call. Raises `OutcomeUnknown` if the probe aborts it."""
        scope = asyncio.timeout(None)
        try:
            async with scope:
                self._vigil.began(self._address, scope)
                try:
                    return await self.beneath.unary(
                        method, request, response_type, timeout=timeout, metadata=metadata
                    )
                finally:
                    self._vigil.ended(self._address, scope)
        except TimeoutError as error:
            raise OutcomeUnknown(
                f"{self._address} is not responding and another replica is now the leader"
            ) from error

    def stream(
        self,
        method: str,
        request: Message,
        response_type: type[Answer],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncIterator[Answer]:
        return self.beneath.stream(
            method, request, response_type, timeout=timeout, metadata=metadata
        )

    def duplex(
        self,
        method: str,
        requests: AsyncIterator[Message],
        response_type: type[Answer],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncIterator[Answer]:
        return self.beneath.duplex(
            method, requests, response_type, timeout=timeout, metadata=metadata
        )

    async def close(self) -> None:
        await self._vigil.close()
        await self.beneath.close()
