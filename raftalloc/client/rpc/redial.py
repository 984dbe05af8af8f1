"""Replace a connection that is dead, or that a load balancer has led to a replica that cannot serve.

A firewall drops idle connections silently, and a load balancer keeps established ones when a health check
fails. After a refusal or a silence, the client checks the health of its connection. If that fails, it opens
a second one and checks that too. Where the address is that of one replica, any answer counts as serving,
and a connection in regular use is checked only after a timeout: its calls may be waiting for admission.

Invariant: the connection changes only from a replica that is not serving to one that is. An outage of
the whole cluster, or a call that is merely long, therefore interrupts nothing.
"""

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

import grpc

from raftalloc.client.rpc.jitter import jitter
from raftalloc.client.rpc.local_health import is_late
from raftalloc.tracing.switch import leave_trace

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.rpc.channels import Channel, SecureChannels

CHECK_AFTER_S: Final = 0.75
"""Just over the longest failover with the default Raft timeouts."""
HEALTH_TIMEOUT_S: Final = 0.5
DIRECT_HEALTH_TIMEOUT_S: Final = 2.0
"""A silent replica is more often busy than cut off, and handshakes would add to its load."""
IDLE_S: Final = 15.0
"""No firewall forgets a connection sooner, and holders and waiters renew more often."""
DIRECT_DIAL_PAUSE_S: Final = 30.0
"""The time without a second connection to one replica, after one that did not help."""
DIAL_TIMEOUT_S_MIN: Final = 1.0
DIAL_TIMEOUT_S_MAX: Final = 4.0
"""The timeout and the pause after it double, because every client redials during an outage."""
HEALTH_CHECK: Final = "/grpc.health.v1.Health/Check"
_SERVING: Final = b"\x08\x01"
"""An encoded HealthCheckResponse, which spares clients the package that defines it."""


class Redialer:
    """Watches the calls to one address. Use it as a context manager around each wait for a response."""

    def __init__(self, channels: SecureChannels, may_be_balanced: Callable[[], bool]) -> None:
        self._may_be_balanced = may_be_balanced
        self._channels = channels
        self._waiting = 0
        self._has_response = False
        self._has_refusal = False
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        self._dial_timeout_s = DIAL_TIMEOUT_S_MIN
        self._next_direct_dial_at = 0.0
        self._was_answered = False
        self._answered_at = float("inf")
        self._is_closed = False

    def __enter__(self) -> None:
        self._waiting += 1
        self._schedule_check()

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self._waiting -= 1
        self._has_response |= error_type is None
        self._was_answered |= error_type is None

    def is_worth_watching(self, now: float) -> bool:
        """Return whether a short silence is a reason to check the connection."""
        return now - self._answered_at >= IDLE_S or self._may_be_balanced()

    def record_response(self, now: float) -> None:
        self._answered_at = now
        self._has_response = self._was_answered = True

    def record_reopened_port(self, now: float) -> None:
        """Note that the next connection is new. A silence then means that other clients are returning too."""
        self._next_direct_dial_at = now + DIRECT_DIAL_PAUSE_S

    def record_refusal(self) -> None:
        """Note a call that the replica could not serve, or did not answer in time."""
        self._has_refusal = True
        self._schedule_check()

    async def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    def _schedule_check(self) -> None:
        if self._timer is None and self._task is None and not self._is_closed:
            self._has_response = False
            self._timer = asyncio.get_running_loop().call_later(CHECK_AFTER_S, self._on_timer)

    def _on_timer(self) -> None:
        timer = self._timer
        self._timer = None
        if timer is not None and is_late(timer) and not self._may_be_balanced():
            self._has_refusal = False
        elif self._has_refusal or (self._waiting and not self._has_response):
            self._has_refusal = self._has_response = False
            self._task = asyncio.create_task(self._check(), name="redial")
            self._task.add_done_callback(self._on_checked)
        elif self._waiting:
            self._schedule_check()

    def _on_checked(self, _: asyncio.Task[None]) -> None:
        self._task = None
        if self._waiting or self._has_refusal:
            self._schedule_check()

    async def _check(self) -> None:
        leave_trace()
        timeout_s = self._dial_timeout_s
        if await self._ensure_serving(timeout_s):
            self._dial_timeout_s = DIAL_TIMEOUT_S_MIN
            if not self._may_be_balanced():
                await asyncio.sleep(DIRECT_HEALTH_TIMEOUT_S)
        else:
            self._dial_timeout_s = min(2 * timeout_s, DIAL_TIMEOUT_S_MAX)
            await asyncio.sleep((timeout_s - DIAL_TIMEOUT_S_MIN) * jitter())

    def _may_dial_directly(self, now: float) -> bool:
        """Return whether a second connection to one replica could help. A closed one reopens anyway."""
        return self._channels.is_open() and now >= self._next_direct_dial_at

    async def _ensure_serving(self, dial_timeout_s: float) -> bool:
        """Switch to a new connection if only that is serving. Return whether either is."""
        is_direct = not self._may_be_balanced()
        now = asyncio.get_running_loop().time
        if is_direct and not self._may_dial_directly(now()):
            return False
        if not (self._was_answered or self._channels.is_open()):
            return False  # The first handshake has its own timeout.
        with self._channels.current() as current:
            health = asyncio.create_task(
                _is_serving(current, None, is_direct), name="redial-health"
            )
            try:
                is_patient = is_direct or not self._was_answered
                timeout_s = DIRECT_HEALTH_TIMEOUT_S if is_patient else HEALTH_TIMEOUT_S
                await asyncio.wait([health], timeout=timeout_s)
                if health.done() and health.result():
                    return True
                if is_direct and (health.done() or self._has_response):
                    return self._has_response
                if not (is_direct or self._may_be_balanced()):  # The members have become known.
                    return False
                self._next_direct_dial_at = now() + DIRECT_DIAL_PAUSE_S
                with self._channels.dial() as spare:
                    is_spare_serving = await _is_serving(spare, dial_timeout_s, is_direct)
                    if health.done() and health.result():  # The replica was only slow.
                        return True
                    if is_spare_serving:
                        self._next_direct_dial_at = 0.0
                        self._channels.adopt(spare, replacing=current)
                        if not health.done():  # Its calls would wait for their timeouts.
                            current.abandon()
                    return is_spare_serving
            finally:
                health.cancel()


async def _is_serving(channel: Channel, timeout_s: float | None, is_direct: bool) -> bool:
    with contextlib.suppress(grpc.aio.AioRpcError):
        status = await channel.unary(HEALTH_CHECK)(b"", timeout=timeout_s)
        return is_direct or status == _SERVING
    return False
