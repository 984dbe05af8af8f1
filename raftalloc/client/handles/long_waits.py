"""Log why a request is still pending, so that a long wait does not look like a hang."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.handles.holders import describe_holders, find_holders
from raftalloc.client.rpc.retry import loop_time
from raftalloc.core.model.quantities import GPU
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from raftalloc.client.client import Client

REPORT_DELAY_S: Final = 5.0
REPORTS_PER_MINUTE: Final = 5
"""Bounds the log lines and reads of a client that has thousands of pending requests."""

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
        pending = await self._look_up(queued)
        kinds = [kind for kind in request.resources if queued.why.field == f"resources.{kind}"]
        kinds += [kind for kind in request.resources if f"limit.{kind}" in queued.why.numbers]
        is_about_gpus = queued.why.field.startswith(("gpu_models", f"resources.{GPU}"))
        kind = kinds[0] if kinds else GPU if is_about_gpus else min(request.resources)
        quota = pending.agent_type if queued.why.code == "QUOTA_EXCEEDED" else ""
        holders = await find_holders(
            self._client, kind, agent_id=request.agent_id, agent_type=quota
        )
        _log.warning(
            "request %d of agent %s is waiting at position %d: %s",
            queued.request_id,
            request.agent_id,
            pending.position or queued.position,
            "; ".join(filter(None, (queued.why.message, describe_holders(holders, kind)))),
        )

    async def _look_up(self, queued: allocator_pb2.Queued) -> types_pb2.Allocation:
        request = allocator_pb2.ListRequest(
            request_id=queued.request_id, state=types_pb2.Allocation.STATE_WAITING
        )
        with suppress(RaftallocError):
            if found := (await self._client.allocator.list(request)).allocations:
                return found[0]
        return types_pb2.Allocation()
