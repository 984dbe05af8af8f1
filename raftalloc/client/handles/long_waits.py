"""Log why a request is still pending, so that a long wait does not look like a hang."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.handles.holders import describe_reason, holds_only_here
from raftalloc.client.handles.nesting import enclosing_tokens
from raftalloc.client.rpc.retry import loop_time
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.client import Client

REPORT_DELAY_S: Final = 5.0
_EXPLAIN_TIMEOUT_S: Final = 10.0
REPORTS_PER_MINUTE: Final = 5
"""Bounds the log lines of a client that has thousands of pending requests."""
WAIT_NOTE: Final[ContextVar[Callable[[], str]]] = ContextVar("raftalloc_wait_note", default=str)
"""Returns a cause of the current request's wait that only this process knows, or ""."""

_log = logging.getLogger(__name__)


class WaitReporter:
    """Reports each long wait of one client once."""

    def __init__(self, client: Client) -> None:
        self._client = client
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
        # Only a caller that holds something can be part of a deadlock, so other waits cost no call.
        if enclosing_tokens() or holds_only_here(request.agent_id, queued.why.holders):
            await self._report_deadlock(queued.request_id, request.agent_id)

    async def _report_deadlock(self, request_id: int, agent_id: str) -> None:
        question = allocator_pb2.ExplainRequest(request_id=request_id, without_estimate=True)
        with suppress(RaftallocError):
            answer = await self._client.allocator.explain(question, timeout=_EXPLAIN_TIMEOUT_S)
            if answer.possible_deadlock:
                _log.warning(
                    "request %d of agent %s: %s", request_id, agent_id, answer.possible_deadlock
                )
