"""Warn a holder that cannot reach the cluster when its duration or its grace period has ended.

The end is placed on the loop's clock by the start of a lease, so the machine's wall clock plays no part.
It may have been extended or lifted since, so the cluster is asked first, and only silence causes a warning.
"""

import asyncio
import logging
import math
from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.api.v1 import types_pb2

LEASE_UNCONFIRMED: Final = "LEASE_UNCONFIRMED"
ASK_AFTER_S: Final = 0.5
"""A connected holder has been notified by then, and need not ask."""
ANSWER_S_MAX: Final = 2.0

_log = logging.getLogger(__name__)


class KnownEnd:
    """Watches the earlier of a leased allocation's `ends_ms` and `preempt_ms`."""

    def __init__(self, ask: Callable[[], Awaitable[None]], on_change: Callable[[], None]) -> None:
        """`ask` returns once the cluster has answered. `on_change` is called when `doubt` changes."""
        self._ask = ask
        self._on_change = on_change
        self.clock_offset_s = math.inf
        """The loop's time minus the cluster's, or infinity until a lease has shown it."""
        self._allocation_id = 0
        self._end_ms = 0
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        self.doubt: Rejected | None = None
        self._asks_from = -math.inf

    def start(self, message: types_pb2.Allocation, leased_at: float, asks_from: float) -> None:
        """Begin to watch, but ask nothing before the loop time `asks_from`."""
        self._asks_from = asks_from
        self.record_lease(message, leased_at)
        self.watch(message)

    def record_lease(self, message: types_pb2.Allocation, leased_at: float) -> None:
        """Compare the clocks, given the loop time at which the allocation's current lease began."""
        # A lease is cut short by the end, and that of a replacement starts out longer than its period.
        earliest_ms = 0 if message.replaces_id else message.expires_ms - message.lease_ttl_ms
        offset_s = leased_at - max(message.granted_ms, earliest_ms) / 1000
        is_exact = message.expires_ms != message.ends_ms and not message.replaces_id
        # A renewal that an outage has delayed would bring every end forward by that delay.
        is_confirmed = offset_s <= self.clock_offset_s <= offset_s + loop_time() - leased_at
        if not is_exact:
            self.clock_offset_s = min(offset_s, self.clock_offset_s)
        elif not is_confirmed:
            self.clock_offset_s = offset_s

    def watch(self, message: types_pb2.Allocation) -> None:
        """Apply the latest state of the allocation."""
        self._allocation_id = message.id
        end_ms = min(filter(None, (message.ends_ms, message.preempt_ms)), default=0)
        if end_ms == self._end_ms and self._task is not None:
            return
        self._cancel()
        self._end_ms = end_ms
        if end_ms and math.isfinite(self.clock_offset_s):
            ask_at = self.clock_offset_s + end_ms / 1000 + ASK_AFTER_S
            ask_at = max(ask_at, self._asks_from)
            self._timer = asyncio.get_running_loop().call_at(ask_at, self._start_asking)
        self._set_unconfirmed(False)

    def stop(self) -> None:
        self.clock_offset_s = math.inf
        self._cancel()

    def _cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            self._task.cancel()
        self._timer = self._task = None

    def _start_asking(self) -> None:
        self._task = asyncio.create_task(self._keep_asking(), name="known-end")

    async def _keep_asking(self) -> None:
        while True:
            asked_at = loop_time()
            silence = asyncio.get_running_loop().call_later(
                ANSWER_S_MAX, self._set_unconfirmed, True
            )
            try:
                await self._ask()
            finally:
                silence.cancel()
            if loop_time() - asked_at < ANSWER_S_MAX:  # A late answer may be from before the end.
                self._set_unconfirmed(False)
            await asyncio.sleep(ASK_AFTER_S)

    def _set_unconfirmed(self, is_unconfirmed: bool) -> None:
        if is_unconfirmed == (self.doubt is not None):
            return
        if is_unconfirmed:
            problem = f"allocation {self._allocation_id} has reached its end, and the cluster does not answer"
            self.doubt = Rejected(LEASE_UNCONFIRMED, problem, remedy="stop using the resources")
            _log.warning("%s", self.doubt)
        else:
            self.doubt = None
        self._on_change()
