"""Spread out new clients that start together.

A TLS handshake costs a replica more than several calls, and comes before it can rank or shed anything.
If thousands of clients answered a slow one by trying the next replica, few would ever be served.

A client that can wait therefore begins with a health check. If that and a second one are both slow, it
pauses for a random time in proportion, and then keeps to that connection until the surge has passed. One slow
check alone may be due to DNS or to a single replica.
"""

import asyncio
from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.jitter import jitter
from raftalloc.client.rpc.transport import Contact

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.client.rpc.routing import Router

SLOW_CONNECT_S: Final = 1.0
SLOW_RESPONSE_S: Final = 0.3
PAUSE_FACTOR: Final = 6
"""The longest pause, as a multiple of the slow checks: an agent's calls cost more than its handshake."""
PAUSE_S_MAX: Final = 60.0


class FirstContact:
    """One client's checks before its first response. Bound to one event loop."""

    def __init__(
        self,
        router: Router,
        check: Callable[[str], Awaitable[Contact]],
        now: Callable[[], float],
    ) -> None:
        self._router = router
        self._check = check
        self._now = now
        self._lock = asyncio.Lock()
        self._slow_checks_s: list[float] = []
        self._is_connected = False
        self._is_over = False

    @property
    def is_congested(self) -> bool:
        """Whether the cluster has been reached, but only slowly."""
        return self._is_connected and self._is_pending

    async def connect(self, seconds: float) -> None:
        """Try for up to `seconds` to complete a handshake."""
        await self._run(self._connect, seconds)

    async def wait_for_turn(self, seconds: float, timeout: float) -> None:
        """Pause for up to `seconds` in a surge. An unknown cluster must be reached within `timeout`."""
        if not self._is_pending:
            return
        ends_at = self._now() + seconds
        await self.connect(min(seconds, timeout))
        if self._is_pending and self._router.outages.expects_recovery():
            await self._run(self._back_off, ends_at - self._now())

    @property
    def _is_pending(self) -> bool:
        return not (self._is_over or self._router.outages.has_response)

    async def _run(self, step: Callable[[float], Awaitable[None]], seconds: float) -> None:
        if seconds <= SLOW_CONNECT_S:
            return
        try:
            async with asyncio.timeout(seconds), self._lock:
                await step(seconds)
        except TimeoutError:
            return

    async def _connect(self, _seconds: float) -> None:
        while self._is_pending and not self._is_connected:
            await asyncio.sleep(jitter() * sum(self._slow_checks_s[1:]))
            await self._measure()

    async def _back_off(self, seconds: float) -> None:
        if self._is_pending and self._is_connected and len(self._slow_checks_s) == 1:
            await self._measure()
        if self._is_pending:
            window_s = min(PAUSE_FACTOR * sum(self._slow_checks_s), PAUSE_S_MAX, seconds)
            # The jitter keeps long-lived clients from moving to the leader together.
            self._router.stay_on_replica(window_s * (2 + jitter()))
            await asyncio.sleep(jitter() * window_s)
            self._is_over = True

    async def _measure(self) -> None:
        if self._router.outages.is_client_closed:
            self._is_over = True
            return
        address = self._router.pick()
        slow_s = SLOW_RESPONSE_S if self._is_connected else SLOW_CONNECT_S
        started_at = self._now()
        try:
            contact = await self._check(address)
        except asyncio.CancelledError:
            if not self._slow_checks_s:  # A short timeout must not be spent on one frozen replica.
                self._router.record_failure(address)
            raise
        elapsed_s = self._now() - started_at
        self._is_connected = contact is Contact.CONNECTED
        if self._is_connected:
            self._router.outages.record_connection()
        elif elapsed_s >= slow_s:
            self._router.record_failure(address)
        self._is_over = contact is Contact.FAILED or elapsed_s < slow_s
        self._slow_checks_s.append(elapsed_s)
