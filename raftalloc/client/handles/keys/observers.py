"""Observe another caller's request without changing it.

A moved expiry does not prove a renewal, because an outage or a grant moves it too.
"""

from collections import defaultdict
from typing import TYPE_CHECKING, Final, Protocol

from raftalloc.api.v1 import allocator_pb2, events_pb2, types_pb2
from raftalloc.client.batching.columns import decode_allocations
from raftalloc.client.handles.keepalive import RENEWALS_PER_TTL
from raftalloc.client.handles.keys.rejections import cannot_follow
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from raftalloc.client.client import Client

_RENEWAL_EVENTS: Final = ("Renewed", "WaitRenewed")
_ENTRIES_PER_PAGE: Final = 1_000


class Observer(Protocol):
    """A source of facts about a request's members. `member` is the latest result of `look_up`."""

    async def look_up(self, member_id: int) -> types_pb2.Allocation | None:
        """Return the member in any state, or None if it is unknown."""

    async def has_been_renewed(self, member: types_pb2.Allocation) -> bool:
        """Return whether the member has been renewed since the first lookup."""

    async def lease_left_s(self, member: types_pb2.Allocation) -> float:
        """Return the time until the lease expires. If that is unknown, return the lease period."""


class ReadObserver:
    """Reads allocations and renewal events, which needs the `view` permission."""

    def __init__(self, client: Client, member_ids: range) -> None:
        self._client = client
        self._member_ids = member_ids
        self._lookup_index = 0
        self._unrenewed_index = 0
        """The log index up to which there has been no renewal."""
        self._unrenewed_expires_ms = 0

    async def look_up(self, member_id: int) -> types_pb2.Allocation | None:
        allocator = self._client.allocator
        found = await allocator.get(allocator_pb2.GetRequest(ids=[member_id]))
        self._lookup_index = found.index
        self._unrenewed_index = self._unrenewed_index or found.index
        (member,) = decode_allocations(found.columns)
        if member is not None:
            return member
        try:
            return (await allocator.get(allocator_pb2.GetRequest(id=member_id))).allocation
        except Rejected:
            return None

    async def has_been_renewed(self, member: types_pb2.Allocation) -> bool:
        # A migration's replacement starts with a longer lease, which early renewals leave unchanged.
        is_replacement = member.id not in self._member_ids
        if member.expires_ms == self._unrenewed_expires_ms and not is_replacement:
            self._unrenewed_index = self._lookup_index
        renewals = events_pb2.EventFilter(types=_RENEWAL_EVENTS, subject=member.id)
        while self._unrenewed_index < self._lookup_index:
            first_index = self._unrenewed_index + 1
            page = await self._client.events.read(
                events_pb2.ReadRequest(
                    from_index=first_index, page_size=_ENTRIES_PER_PAGE, filter=renewals
                )
            )
            if page.events:
                return True
            if page.next_index <= first_index:
                return False  # This replica lags, so the next call reads these entries.
            self._unrenewed_index = page.next_index - 1
        self._unrenewed_expires_ms = member.expires_ms
        return False

    async def lease_left_s(self, member: types_pb2.Allocation) -> float:
        # The time of a log entry is on the cluster's clock, which may differ from this machine's.
        about_member = events_pb2.EventFilter(subject=member.id)
        page = await self._client.events.read(
            events_pb2.ReadRequest(from_index=self._lookup_index, page_size=1, filter=about_member)
        )
        if not (page.at_ms and member.expires_ms):
            return member.lease_ttl_ms / 1000
        return max(member.expires_ms - page.at_ms, 0) / 1000


class ReplayObserver:
    """Repeats a granted request, whose replayed outcome shows its members. That needs no `view`."""

    def __init__(self, client: Client, request: allocator_pb2.AllocateRequest) -> None:
        self._client = client
        self._request = request
        self._members: dict[int, types_pb2.Allocation] = {}
        self._expiries_ms: dict[int, set[int]] = defaultdict(set)

    async def look_up(self, member_id: int) -> types_pb2.Allocation | None:
        member = self._members.get(member_id)
        if member is None or member.state != member.STATE_ENDED:
            response = await self._client.allocator.allocate(self._request)
            self._members = {each.id: each for each in response.granted.allocations}
            member = self._members.get(member_id)
        if member is None:  # The key has expired.
            raise cannot_follow(member_id)
        return member

    async def has_been_renewed(self, member: types_pb2.Allocation) -> bool:
        expiries_ms = self._expiries_ms[member.id]
        expiries_ms.add(member.expires_ms)
        return len(expiries_ms) > RENEWALS_PER_TTL  # So many outages in one lease are unlikely.

    async def lease_left_s(self, member: types_pb2.Allocation) -> float:
        return member.lease_ttl_ms / 1000
