"""The owner's side of a request with an idempotency key.

Callers that share a key get the same allocation and fencing token, so the cluster cannot fence one of them.
They use the order of renewals in the event log instead. A retry takes over a lease that has not been renewed
for `TAKEOVER_SHARE` of its TTL; see `keys.takeover`. An owner that has been silent for that long therefore looks for
another caller's renewal before it uses, withdraws or releases the request.
"""

from __future__ import annotations

import asyncio
import os
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from raftalloc.api.v1 import allocator_pb2, events_pb2, types_pb2
from raftalloc.client.handles.cleanup import build_renew_request
from raftalloc.client.rpc.retry import loop_time
from raftalloc.errors import Rejected, Unavailable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.client.client import Client

Renewal = TypeVar("Renewal", allocator_pb2.RenewResponse, allocator_pb2.RenewWaitResponse)

KEY_IN_USE: Final = "KEY_IN_USE"
TAKEOVER_SHARE: Final = 0.75
"""The owner has then missed two renewals, and the rest of the lease is enough to take it over."""
_RENEWAL_EVENTS: Final = ("Renewed", "WaitRenewed")
_ENTRIES_PER_PAGE: Final = 1_000
_CATCH_UP_PAUSE_S: Final = 0.02


class Ownership:
    """One caller's right to a request. Create it before the request is first sent."""

    def __init__(self, client: Client, request: allocator_pb2.AllocateRequest) -> None:
        self._client = client
        self._agent_id = request.agent_id
        self.caller_id = (1 << 56) + int.from_bytes(os.urandom(7))
        """Random, and above every ID that a cluster issues."""
        self.silence_s_max = TAKEOVER_SHARE * request.lease_ttl_ms / 1000
        self.confirmed_at = loop_time()
        """When the latest write that started or renewed the lease was sent."""
        self._confirmed_index = 0
        self._own_indexes: set[int] = set()
        """The log entries of this caller's renewals since then."""
        self._is_taken_over = False

    @property
    def is_overdue(self) -> bool:
        """Whether another caller may have taken the request over."""
        return 0 < self.silence_s_max <= loop_time() - self.confirmed_at

    @property
    def has_outcome(self) -> bool:
        """Whether this caller has learned of a request that is its own."""
        return bool(self._confirmed_index)

    def record_submission(self, index: int) -> None:
        self._confirmed_index = max(self._confirmed_index, index)

    def record_confirmation(self, sent_at: float, index: int) -> None:
        if index >= self._confirmed_index:
            self.confirmed_at = sent_at
            self._confirmed_index = index
            self._own_indexes = {each for each in self._own_indexes if each > index}

    async def renew(self, subject_id: int, send: Callable[[], Awaitable[Renewal]]) -> Renewal:
        """Send a renewal. Raises `Rejected` if another caller has taken the request over."""
        if not self._is_taken_over:
            sent_at = loop_time()
            response = await send()
            self._own_indexes.add(response.index)
            if self.is_overdue:
                await self._detect_takeover(subject_id, response.index)
        if self._is_taken_over:
            raise key_in_use(f"another caller with this idempotency_key took over {subject_id}")
        self.record_confirmation(sent_at, response.index)
        return response

    async def renew_allocation(self, allocation: types_pb2.Allocation) -> types_pb2.Allocation:
        send = partial(self._client.allocator.renew, build_renew_request(allocation))
        return (await self.renew(allocation.id, send)).allocation

    async def confirm_allocation(self, allocation: types_pb2.Allocation) -> None:
        """Raise `Rejected` unless the allocation is still this caller's to release."""
        if self.is_overdue:
            await self.renew_allocation(allocation)

    async def confirm_request(self, queued: allocator_pb2.Queued) -> None:
        """Raise `Rejected` unless the pending request is still this caller's to withdraw."""
        if self.is_overdue and queued.expires_ms:
            request = allocator_pb2.RenewWaitRequest(
                request_id=queued.request_id, agent_id=self._agent_id
            )
            await self.renew(queued.request_id, partial(self._client.allocator.renew_wait, request))

    async def _detect_takeover(self, subject_id: int, last_index: int) -> None:
        first_index = self._confirmed_index + 1
        indexes, _ = await read_renewals(self._client, subject_id, first_index, last_index)
        # An entry with two renewals has one of another caller.
        others = [
            each
            for each in indexes
            if each > self._confirmed_index
            and (each not in self._own_indexes or indexes.count(each) > 1)
        ]
        self._is_taken_over |= bool(others)


async def read_renewals(
    client: Client, subject_id: int, first_index: int, last_index: int
) -> tuple[list[int], int]:
    """Return the log index of each renewal in a range, and the time of the range's last entry, or 0."""
    wanted = events_pb2.EventFilter(types=_RENEWAL_EVENTS, subject=subject_id)
    indexes: list[int] = []
    at_ms = 0
    progressed_at = loop_time()
    while first_index <= last_index:
        size = min(last_index + 1 - first_index, _ENTRIES_PER_PAGE)
        page = await client.events.read(
            events_pb2.ReadRequest(from_index=first_index, page_size=size, filter=wanted)
        )
        indexes += (each.index for each in page.events if each.index <= last_index)
        at_ms = page.at_ms or at_ms
        if page.next_index > first_index:
            first_index = page.next_index
            progressed_at = loop_time()
        elif loop_time() - progressed_at < client._caller.timeout:
            await asyncio.sleep(_CATCH_UP_PAUSE_S)  # A follower has served the read.
        else:
            raise Unavailable(f"the replica has not reached log index {last_index}; try again")
    return indexes, at_ms


def key_in_use(message: str, remedy: str = "") -> Rejected:
    remedy = remedy or (
        "leave the work to that caller; to skip duplicates at once, omit the key, give each step "
        "its own agent_id, and pass terms=Terms(exclusive=True)"
    )
    return Rejected(KEY_IN_USE, message, "idempotency_key", remedy)
