"""Log why a request is still pending, so that a long wait does not look like a hang."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from raftalloc.client.handles.holders import describe_reason
from raftalloc.client.rpc.retry import loop_time

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.api.v1 import allocator_pb2

REPORT_DELAY_S: Final = 5.0
REPORTS_PER_MINUTE: Final = 5
"""Bounds the log lines of a client that has thousands of pending requests."""
WAIT_NOTE: Final[ContextVar[Callable[[], str]]] = ContextVar("raftalloc_wait_note", default=str)
"""Returns a cause of the current request's wait that only this process knows, or ""."""

_log = logging.getLogger(__name__)


class WaitReporter:
    """Reports each long wait of one client once."""

    def __init__(self) -> None:
        self._reported_at: deque[float] = deque(maxlen=REPORTS_PER_MINUTE)

    async def report_later(
        self, request: allocator_pb2.AllocateRequest, queued: allocator_pb2.Queued
    ) -> None:
        """Log the request's position, reason and holders, unless this is cancelled first."""
        await asyncio.sleep(REPORT_DELAY_S)
        times = self._reported_at
        is_limited = len(times) == REPORTS_PER_MINUTE and loop_time() - times[0] < 60
        if is_limited or not _log.isEnabledFor(logging.WARNING):
            return
        times.append(loop_time())
        _log.warning(
            "request %d of agent %s is waiting at position %d, as of %.0f s ago: %s",
            queued.request_id,
            request.agent_id,
            queued.position,
            REPORT_DELAY_S,
            "; ".join(filter(None, (describe_reason(queued.why), WAIT_NOTE.get()()))),
        )
