"""Renew the leases of pending requests. Those that were queued at about the same time share a call."""

import asyncio
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.api.multiplex import WAITS_PER_CALL_MAX
from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.handles.cleanup import build_renew_request
from raftalloc.client.handles.keepalive import TIMEOUT_S_MIN, renewal_interval
from raftalloc.client.handles.pending import live_members
from raftalloc.client.handles.replacements import follow_migrations
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import Forbidden, RaftallocError
from raftalloc.tracing.switch import leave_trace

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.api.v1 import types_pb2
    from raftalloc.client.client import Client

_EARLY_FRACTION: Final = 0.25
"""How much of its first interval a request gives up, at most, to join a group."""


@dataclass(slots=True, eq=False)
class _Group:
    """Requests with one TTL, as (request ID, agent ID). Others may join until `closes_at`."""

    closes_at: float
    requests: list[tuple[int, str]] = field(default_factory=list)
    task: asyncio.Task[None] = field(init=False)


class WaitRenewals:
    """The renewals of one client. Errors are ignored, because a withdrawal ends the wait."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._newest_by_ttl: dict[float, _Group] = {}

    @contextmanager
    def keep(
        self, request_id: int, agent_id: str, ttl_s: float, *, at_once: bool
    ) -> Iterator[None]:
        """Renew a pending request during the block. Pass `at_once` if the age of its lease is unknown."""
        group = self._newest_by_ttl.get(ttl_s)
        if at_once:
            group = self._start_group(ttl_s, 0)
        elif (
            not group or len(group.requests) >= WAITS_PER_CALL_MAX or loop_time() > group.closes_at
        ):
            group = self._newest_by_ttl[ttl_s] = self._start_group(ttl_s, renewal_interval(ttl_s))
        group.requests.append((request_id, agent_id))
        try:
            yield
        finally:
            group.requests.remove((request_id, agent_id))
            if not group.requests:
                group.task.cancel()
                if self._newest_by_ttl.get(ttl_s) is group:
                    del self._newest_by_ttl[ttl_s]

    async def renew_early_members(
        self, request_id: int, agent_id: str, ttl_s: float, *, at_once: bool
    ) -> None:
        """Renew an array's granted members, which have no handle yet, until cancelled."""
        renew = self._client.allocator.renew
        replacement_ids: set[int] = set()
        await asyncio.sleep(0 if at_once else renewal_interval(ttl_s))
        while True:
            with suppress(RaftallocError), self._client._router.renewing(ttl_s):
                members = list(await live_members(self._client, request_id, agent_id))
                # A replacement is not listed under the request, and outlives its original.
                replacement_ids.update(filter(None, (each.replacement_id for each in members)))
                members += await self._live_replacements(replacement_ids)
                await asyncio.gather(*map(renew, map(build_renew_request, members)))
            await asyncio.sleep(renewal_interval(ttl_s))

    async def _live_replacements(self, ids: set[int]) -> list[types_pb2.Allocation]:
        """Follow each replacement through any later migrations, and return the live ones."""
        found = await asyncio.gather(*(follow_migrations(self._client, each) for each in ids))
        return [each for each in found if each.fencing_token and each.state != each.STATE_ENDED]

    def _start_group(self, ttl_s: float, delay_s: float) -> _Group:
        group = _Group(loop_time() + _EARLY_FRACTION * delay_s)
        group.task = asyncio.create_task(self._run(group, ttl_s, delay_s), name="renew-waits")
        return group

    async def _run(self, group: _Group, ttl_s: float, delay_s: float) -> None:
        leave_trace()
        due_at = loop_time() + delay_s
        while True:
            await asyncio.sleep(due_at - loop_time())
            due_at = loop_time() + renewal_interval(ttl_s)
            with suppress(RaftallocError):
                await self._renew(dict(group.requests), ttl_s)

    async def _renew(self, agents: dict[int, str], ttl_s: float) -> None:
        if len(agents) > 1:
            with suppress(Forbidden):  # It may concern only one of the requests.
                await self._send(allocator_pb2.RenewWaitRequest(requests=agents), ttl_s)
                return
        await asyncio.gather(*(self._renew_alone(*each, ttl_s) for each in agents.items()))

    async def _renew_alone(self, request_id: int, agent_id: str, ttl_s: float) -> None:
        request = allocator_pb2.RenewWaitRequest(request_id=request_id, agent_id=agent_id)
        with suppress(RaftallocError):
            await self._send(request, ttl_s)

    async def _send(self, request: allocator_pb2.RenewWaitRequest, ttl_s: float) -> None:
        await self._client.allocator.renew_wait(
            request, ttl=ttl_s, timeout=max(ttl_s, TIMEOUT_S_MIN)
        )
