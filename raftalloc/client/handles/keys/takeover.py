"""Take over the request of another caller with the same idempotency key, but only if that caller has died.

The retry watches the lease without renewing it. A renewal shows that the owner is alive. After enough silence,
the retry renews the lease itself, and becomes the owner if its renewal is the first in the log.
"""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.batching.columns import decode_allocations
from raftalloc.client.handles.cleanup import build_renew_request
from raftalloc.client.handles.ownership import key_in_use, read_renewals
from raftalloc.client.handles.pending import GONE_CODES
from raftalloc.client.rpc.retry import loop_time
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.client.handles.ownership import Ownership
    from raftalloc.client.handles.waiting.deadline import WaitDeadline

WATCH_S_MIN: Final = 30.0
"""A shorter `wait` does not end the watch, so that a retry can always take over the default lease."""
POLL_INTERVAL_S_MAX: Final = 1.0
_POLLS_PER_WATCH: Final = 10

_log = logging.getLogger(__name__)


class Takeover:
    """One attempt to become the owner of a request."""

    def __init__(
        self,
        client: Client,
        request: allocator_pb2.AllocateRequest,
        request_id: int,
        ownership: Ownership,
        deadline: WaitDeadline,
    ) -> None:
        self._client = client
        self._request = request
        self._request_id = request_id
        self._ownership = ownership
        self._deadline = deadline
        watch_s = max(deadline.remaining_s, WATCH_S_MIN) if request.wait_ms else math.inf
        self._ends_at = loop_time() + watch_s
        self._poll_interval_s = min(ownership.silence_s_max / _POLLS_PER_WATCH, POLL_INTERVAL_S_MAX)
        self._index = 0
        """The log index up to which no caller has been seen to renew."""
        self._read_expires_ms = 0
        """The lease's expiry at that index."""
        self._clock_offset_s = 0.0
        self._silence_s = 0.0
        """The owner's silence. It leaves out outages, in which the owner could not renew."""

    async def run(self) -> bool:
        """Return True as the new owner, or False once the request has ended. Raises `Rejected`."""
        member = await self._deadline.read(self._observe)
        if member is None:
            return False
        if not self._request.lease_ttl_ms:
            raise self._has_no_lease(member)
        self._check_time_limit()
        self._log_start()
        while member is not None:
            # No read comes between the last pause and the claim, because the lease is about to expire.
            is_last_pause = self._remaining_s <= self._poll_interval_s
            await self._pause()
            if is_last_pause and await self._claim(member):
                return True
            self._check_time_limit()
            member = await self._deadline.read(self._observe)
        return False

    @property
    def _remaining_s(self) -> float:
        return self._ownership.silence_s_max - self._silence_s

    def _check_time_limit(self) -> None:
        """Raise `Rejected` as soon as the takeover cannot happen in time."""
        if self._remaining_s > 0 and loop_time() + self._remaining_s > self._ends_at:
            raise key_in_use(
                f"another caller with this idempotency_key may be using request "
                f"{self._request_id}, which cannot be taken over before the wait ends",
                f"repeat the same call in {math.ceil(self._remaining_s)} s",
            )

    def _log_start(self) -> None:
        _log.warning(
            "request %d of agent %s was made by another caller with this idempotency_key; "
            "taking it over in %.1f s unless that caller renews it",
            self._request_id,
            self._request.agent_id,
            max(self._remaining_s, 0),
        )

    async def _pause(self) -> None:
        seconds = max(0, min(self._poll_interval_s, self._remaining_s))
        await asyncio.sleep(seconds)
        self._silence_s += seconds

    async def _observe(self) -> types_pb2.Allocation | None:
        """Return the first live or pending member. Raises `Rejected` if it has been renewed."""
        member, index = await self._find_member()
        if member is None:
            return None
        self._index = self._index or index
        if not member.expires_ms:  # Before rules version 3, a pending request has no lease.
            self._silence_s = 0.0
            return member
        if not self._read_expires_ms:
            self._clock_offset_s = await self._read_clock_offset(member, index)
            self._read_expires_ms = member.expires_ms
        # A renewal moves the expiry, unless an end cuts the lease short or a migration has lengthened it.
        shows_renewals = member.expires_ms != member.ends_ms and not member.replaces_id
        if shows_renewals:
            lease_started_s = (member.expires_ms - member.lease_ttl_ms) / 1000
            lease_age_s = loop_time() + self._clock_offset_s - lease_started_s
            self._silence_s = max(self._silence_s, lease_age_s)
        if shows_renewals and member.expires_ms == self._read_expires_ms:
            self._index = index
        elif self._remaining_s > 0:
            # A slow read must not let the lease expire. The claim reads the same events again.
            with suppress(TimeoutError):
                async with asyncio.timeout(self._remaining_s):
                    await self._check_events(member, index)
        return member

    async def _find_member(self) -> tuple[types_pb2.Allocation | None, int]:
        """Return the member and the log index of the read. A busy leader serves a lookup before a listing."""
        allocator = self._client.allocator
        found = await allocator.get(allocator_pb2.GetRequest(ids=[self._request_id]))
        (member,) = decode_allocations(found.columns)
        if member is not None:
            return member, found.index
        query = allocator_pb2.ListRequest(
            request_id=self._request_id, agent_id=self._request.agent_id, page_size=1
        )
        page = await allocator.list(query)
        return next(iter(page.allocations), None), page.index

    async def _read_clock_offset(self, member: types_pb2.Allocation, index: int) -> float:
        """Return how far the cluster's clock is at least ahead of this process's."""
        observed_at = loop_time()
        _, entry_ms = await read_renewals(self._client, member.id, index, index)
        return entry_ms / 1000 - observed_at if entry_ms else -math.inf

    async def _check_events(self, member: types_pb2.Allocation, last_index: int) -> None:
        """Tell a renewal from a grant or an outage, which also move the expiry."""
        renewals, _ = await read_renewals(self._client, member.id, self._index + 1, last_index)
        if renewals:
            raise self._owner_is_alive()
        self._index = last_index
        self._read_expires_ms = member.expires_ms

    async def _claim(self, member: types_pb2.Allocation) -> bool:
        """Renew the lease, and return whether it still exists. Raises `Rejected` if another caller was first."""
        sent_at = loop_time()
        read = self._deadline.read
        try:
            index = await read(partial(self._renew, member))
        except Rejected as error:
            if error.code not in GONE_CODES:
                raise
            return False  # It has just started or ended.
        await read(partial(self._renew_others, member))
        renewals, _ = await read(
            partial(read_renewals, self._client, member.id, self._index + 1, index)
        )
        if any(each < index for each in renewals):
            raise self._owner_is_alive()
        if len(renewals) > 1 and not await read(partial(self._win_tie, index)):
            raise self._owner_is_alive()
        self._ownership.record_confirmation(sent_at, index)
        return True

    async def _renew_others(self, first: types_pb2.Allocation) -> None:
        """Keep the other members alive while a slow cluster settles who owns them."""
        other_ids = range(first.id + 1, self._request_id + self._request.count)
        others = await self._client.allocator.get_many(other_ids) if other_ids else []
        # An error for one member recurs when the owner renews it.
        await asyncio.gather(*map(self._renew, filter(None, others)), return_exceptions=True)

    async def _win_tie(self, index: int) -> bool:
        """Choose among the callers that renewed in one entry: the first to use a key for that entry wins."""
        # No request has this ID, so this cancels nothing. It differs for each caller.
        no_op = allocator_pb2.CancelRequest(
            request_id=self._ownership.caller_id,
            agent_id=self._request.agent_id,
            idempotency=types_pb2.Idempotency(key=f"raftalloc-takeover-{self._request_id}-{index}"),
        )
        try:
            await self._client.allocator.cancel(no_op)
        except Rejected as error:
            if error.code == "KEY_REUSED":
                return False
            if error.code not in GONE_CODES:
                raise
        return True

    async def _renew(self, member: types_pb2.Allocation) -> int:
        allocator = self._client.allocator
        if member.state != member.STATE_WAITING:
            return (await allocator.renew(build_renew_request(member))).index
        request = allocator_pb2.RenewWaitRequest(request_id=member.id, agent_id=member.agent_id)
        return (await allocator.renew_wait(request)).index

    def _has_no_lease(self, member: types_pb2.Allocation) -> Rejected:
        action = "cancel" if member.state == member.STATE_WAITING else "release --request"
        return key_in_use(
            f"request {self._request_id} was made by another caller with this idempotency_key, "
            "and has no lease that would show whether that caller is alive",
            f"if that caller has died, run `raftalloc allocation {action} {self._request_id}` "
            "and retry with a new key; give later steps a lease_ttl, so that a retry can take over",
        )

    def _owner_is_alive(self) -> Rejected:
        return key_in_use(
            f"another caller with this idempotency_key is using request {self._request_id}"
        )
