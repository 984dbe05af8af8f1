"""Renew leases in the background, at least three times per TTL.

Renewal continues through transient errors: leases do not expire without a leader, because the next
leader extends them by the outage. Only a definite error (expired, ended, wrong owner) stops it. A
client cannot tell an outage from its own isolation, however, so the holder is warned once a full TTL
has passed since the last successful renewal was sent.
"""

import asyncio
import logging
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.handles.cleanup import build_renew_request
from raftalloc.client.rpc.idempotency import KEY_EXPIRED
from raftalloc.errors import OutcomeUnknown, RaftallocError, Rejected, Unavailable
from raftalloc.tracing.switch import leave_trace

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    Renewal = Callable[[allocator_pb2.RenewRequest, float], Awaitable[allocator_pb2.RenewResponse]]

RENEWALS_PER_TTL: Final = 3
TIMEOUT_S_MIN: Final = 0.5
PING_FREE_INTERVAL_S: Final = 9.0
"""Renewals this frequent show that the connection is alive, so that it needs no pings."""

_log = logging.getLogger(__name__)


class _Listener(NamedTuple):
    on_renewal: Callable[[types_pb2.Allocation, float], None]
    on_loss: Callable[[RaftallocError, float], None]
    on_unconfirmed: Callable[[], None]


@dataclass(slots=True)
class _Lease:
    """The renewal of one lease, and the handles that follow it."""

    runner: asyncio.Task[None] | asyncio.TimerHandle
    start_task: Callable[[], None]
    listeners: list[_Listener]
    is_unconfirmed: bool = False

    def warn(self) -> None:
        self.is_unconfirmed = True
        for listener in self.listeners.copy():
            listener.on_unconfirmed()


class KeepAlive:
    """Runs one renewal task per lease. Most leases end before their first renewal, and need only a timer."""

    def __init__(self, renew: Renewal) -> None:
        """Use `renew(request, timeout_s)`, which must do its own retries. The timeout is the TTL."""
        self._renew = renew
        self._leases: dict[int, _Lease] = {}

    def start(
        self,
        allocation: types_pb2.Allocation,
        *,
        on_renewal: Callable[[types_pb2.Allocation, float], None],
        on_loss: Callable[[RaftallocError, float], None],
        on_unconfirmed: Callable[[], None] = lambda: None,
        leased_at: float | None = None,
        not_before: float = -math.inf,
    ) -> None:
        """Start renewing the allocation's lease, if it has one.

        `on_renewal` receives each result, and the loop time at which its renewal was sent.
        `on_loss` is called once if the lease is lost, with the loop time until which it was confirmed.
        `on_unconfirmed` is called when the lease may have expired; renewal then continues.
        `leased_at` is the loop time at which the lease began, and defaults to now.
        `not_before` is the earliest loop time for the first renewal.
        If the lease is already being renewed, the callbacks join that renewal.
        """
        if not allocation.lease_ttl_ms:
            return
        listener = _Listener(on_renewal, on_loss, on_unconfirmed)
        if shared := self._leases.get(allocation.id):
            shared.listeners.append(listener)
            if shared.is_unconfirmed:
                on_unconfirmed()
            return
        loop = asyncio.get_running_loop()
        granted_at = loop.time() if leased_at is None else leased_at

        def start_task() -> None:
            renewing = self._run(allocation, granted_at, lease)
            task = loop.create_task(renewing, name=f"keep-alive-{allocation.id}")
            lease.runner = task
            task.add_done_callback(forget)

        def forget(_: object) -> None:
            if self._leases.get(allocation.id) is lease:  # A new listing may have begun another.
                del self._leases[allocation.id]

        due_at = granted_at + renewal_interval(allocation.lease_ttl_ms / 1000)
        lease = _Lease(loop.call_at(max(due_at, not_before), start_task), start_task, [listener])
        self._leases[allocation.id] = lease

    def renew_now(self, allocation_id: int) -> None:
        """Send the first renewal of a lease now, if it is still to come."""
        lease = self._leases.get(allocation_id)
        if lease is not None and not isinstance(lease.runner, asyncio.Task):
            lease.runner.cancel()
            lease.start_task()

    def leave(
        self, allocation_id: int, on_renewal: Callable[[types_pb2.Allocation, float], None]
    ) -> None:
        """Remove the callbacks of one `start`, and stop renewing if they were the last."""
        if lease := self._leases.get(allocation_id):
            lease.listeners = [each for each in lease.listeners if each.on_renewal != on_renewal]
            if not lease.listeners:
                self.stop(allocation_id)

    def stop(self, allocation_id: int) -> None:
        """Stop renewing one lease."""
        lease = self._leases.pop(allocation_id, None)
        if lease is not None:
            lease.runner.cancel()

    @property
    def allocation_ids(self) -> frozenset[int]:
        """IDs of the allocations being renewed."""
        return frozenset(self._leases)

    async def close(self) -> None:
        """Stop all renewals and let the leases expire."""
        renewals = [lease.runner for lease in self._leases.values()]
        self._leases = {}
        for renewal in renewals:
            renewal.cancel()
        if tasks := [each for each in renewals if isinstance(each, asyncio.Task)]:
            await asyncio.wait(tasks)

    async def _run(
        self, allocation: types_pb2.Allocation, granted_at: float, lease: _Lease
    ) -> None:
        """Renew one lease until it is lost or the task is cancelled."""
        leave_trace()
        ttl_s = allocation.lease_ttl_ms / 1000
        request = build_renew_request(allocation)
        loop = asyncio.get_running_loop()
        expires_at = granted_at + ttl_s
        expiry = loop.call_at(expires_at, lease.warn)
        try:
            while True:
                sent_at = loop.time()
                try:
                    response = await self._renew(request, max(ttl_s, TIMEOUT_S_MIN))
                except RaftallocError as error:
                    if not is_transient(error):
                        for listener in lease.listeners.copy():
                            listener.on_loss(error, expires_at)
                        return
                    _log.warning(
                        "could not renew allocation %d, will retry: %s", allocation.id, error
                    )
                else:
                    expiry.cancel()
                    expires_at = sent_at + ttl_s
                    expiry = loop.call_at(expires_at, lease.warn)
                    lease.is_unconfirmed = False
                    for listener in lease.listeners.copy():
                        listener.on_renewal(response.allocation, sent_at)
                await asyncio.sleep(sent_at + renewal_interval(ttl_s) - loop.time())
        finally:
            expiry.cancel()


def is_transient(error: RaftallocError) -> bool:
    """Return whether an error says nothing about the lease. Losing a session does not end it."""
    is_session_lost = isinstance(error, Rejected) and error.code == KEY_EXPIRED
    return is_session_lost or isinstance(error, Unavailable | OutcomeUnknown)


def renewal_interval(ttl_s: float) -> float:
    """Return the seconds between renewals. Renewing a little early is cheaper than a ping."""
    interval = ttl_s / RENEWALS_PER_TTL
    return (
        interval if interval > 1.5 * PING_FREE_INTERVAL_S else min(interval, PING_FREE_INTERVAL_S)
    )
