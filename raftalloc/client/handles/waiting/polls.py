"""Learn when a client's requests leave the queue.

One `WaitForGrant` call covers a group of requests, and is repeated for those that remain. Groups have a
bounded size, so a grant costs the same however many requests wait. At a limit on long polls, the
requests are read periodically instead.
"""

import asyncio
import contextlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.api.multiplex import WAITS_PER_CALL_MAX
from raftalloc.api.v1 import allocator_pb2, notices_pb2, types_pb2
from raftalloc.client.handles.monitor import FALLBACK_POLLS, POLL_INTERVAL_S
from raftalloc.client.rpc.loop_thread import closed_error
from raftalloc.errors import OutcomeUnknown, Overloaded, Unavailable
from raftalloc.tracing.switch import leave_trace

if TYPE_CHECKING:
    from raftalloc.client.client import Client

Members = tuple[types_pb2.Allocation, ...] | None
"""A request's live allocations, or None if the caller has to list them."""

LONG_POLL_MS: Final = 1_800_000
SMALL_GROUPS_MAX: Final = 16
"""More groups that are under half full are merged, as when requests arrive one by one."""


@dataclass(slots=True, eq=False)
class _Group:
    request_ids: set[int]
    task: asyncio.Task[None] = field(init=False)


@dataclass(slots=True, eq=False)
class _Wait:
    """A pending request. Callers that share an idempotency key each have a future."""

    is_urgent: bool
    futures: list[asyncio.Future[Members]] = field(default_factory=list)
    group: _Group | None = None


class GrantPolls:
    """The long polls for the pending requests of one client."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._waits: dict[int, _Wait] = {}
        self._ungrouped: set[int] = set()
        self._small_groups: set[_Group] = set()
        self._merges = False

    async def wait(self, request_id: int, *, urgent: bool, merges: bool = False) -> Members:
        """Wait until no member is pending.

        With `merges`, the request shares a call with the small groups instead of adding one.
        """
        if request_id not in self._waits:
            self._merges |= merges
            self._waits[request_id] = _Wait(urgent)
            self._group_soon({request_id})
        wait = self._waits[request_id]
        future: asyncio.Future[Members] = asyncio.get_running_loop().create_future()
        wait.futures.append(future)
        try:
            return await future
        finally:
            wait.futures.remove(future)
            if not wait.futures and self._waits.get(request_id) is wait:
                self._forget(request_id)

    def close(self) -> None:
        self._fail(list(self._waits), closed_error())

    def _group_soon(self, request_ids: set[int]) -> None:
        if request_ids and not self._ungrouped:
            asyncio.get_running_loop().call_soon(self._start_groups)
        self._ungrouped |= request_ids

    def _start_groups(self) -> None:
        if self._merges or len(self._small_groups) >= SMALL_GROUPS_MAX:
            self._merges = False
            for group in list(self._small_groups):
                self._ungrouped |= self._dissolve(group)
        # Neighbours in the queue tend to start together, and then share a response.
        request_ids = sorted(self._ungrouped)
        self._ungrouped = set()
        for start in range(0, len(request_ids), WAITS_PER_CALL_MAX):
            group = _Group(set(request_ids[start : start + WAITS_PER_CALL_MAX]))
            group.task = asyncio.create_task(self._run(group), name="wait-for-grants")
            for request_id in group.request_ids:
                self._waits[request_id].group = group
            if 2 * len(group.request_ids) < WAITS_PER_CALL_MAX:
                self._small_groups.add(group)

    def _dissolve(self, group: _Group) -> set[int]:
        """End a group's call, and return its remaining requests."""
        if group.task is not asyncio.current_task():
            group.task.cancel()
        self._small_groups.discard(group)
        request_ids = group.request_ids
        group.request_ids = set()
        for request_id in request_ids:
            self._waits[request_id].group = None
        return request_ids

    async def _run(self, group: _Group) -> None:
        leave_trace()
        try:
            await self._poll(group)
        except Exception as error:  # noqa: BLE001 - raised in the waiting callers
            self._fail(list(group.request_ids), error)
        self._group_soon(self._dissolve(group))

    async def _poll(self, group: _Group) -> None:
        outages = self._client._caller.outages
        try:
            await self._long_poll(sorted(group.request_ids))
        except Overloaded as error:
            outages.warn("polling for grants", error)
            await self._read_periodically(group)
        except Unavailable as error:
            outages.warn("still waiting for a grant", error)

    async def _long_poll(self, request_ids: list[int]) -> None:
        request = notices_pb2.WaitForGrantRequest(wait_ms=LONG_POLL_MS)
        if len(request_ids) == 1:
            request.request_id = request_ids[0]
        else:
            request.request_ids.extend(request_ids)
        urgent = any(self._waits[each].is_urgent for each in request_ids)
        response = await self._client.notices.wait_for_grant(request, urgent=urgent)
        if request.request_id and not response.pending:
            self._finish(request.request_id, _members_of(response))
        for result in response.results:
            self._finish(result.request_id, _members_of(result))

    async def _read_periodically(self, group: _Group) -> None:
        for _ in range(FALLBACK_POLLS):
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await self._read(sorted(group.request_ids))
            if not group.request_ids:
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _read(self, request_ids: list[int]) -> None:
        allocator = self._client.allocator
        waiting = types_pb2.Allocation.STATE_WAITING
        rows = await allocator.get_many(request_ids)
        for request_id, row in zip(request_ids, rows, strict=True):
            if row is None or row.state != waiting:
                # A partly started request shares its ID with its first member.
                query = allocator_pb2.ListRequest(request_id=request_id, state=waiting)
                if not (await allocator.list(query)).allocations:
                    self._finish(request_id, None)

    def _finish(self, request_id: int, members: Members) -> None:
        for future in self._forget(request_id):
            future.set_result(members)

    def _fail(self, request_ids: list[int], error: Exception) -> None:
        for request_id in request_ids:
            for future in self._forget(request_id):
                future.set_exception(error)

    def _forget(self, request_id: int) -> list[asyncio.Future[Members]]:
        """Stop polling for a request, and return the futures of the callers that still wait."""
        if (wait := self._waits.pop(request_id, None)) is None:
            return []
        self._ungrouped.discard(request_id)
        if wait.group is not None:
            wait.group.request_ids.remove(request_id)
            if not wait.group.request_ids:
                self._dissolve(wait.group)
        return [future for future in wait.futures if not future.done()]


def _members_of(result: notices_pb2.WaitForGrantResponse | notices_pb2.WaitResult) -> Members:
    return None if result.truncated else tuple(result.allocations)
