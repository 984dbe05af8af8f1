"""Wait for the lease of an earlier request with the same idempotency key to expire.

A retry never uses or changes that request. Once the cluster has ended all of its members, the retry makes
a request of its own under `retry_key`. Everything else here only decides when to stop waiting, so a wrong
guess can reject a retry, but cannot admit a second holder.
"""

import asyncio
import hashlib
import logging
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.client.handles.keys.observers import Observer, ReadObserver, ReplayObserver
from raftalloc.client.handles.keys.rejections import (
    cannot_await_expiry,
    cannot_follow,
    ended_refusal,
    key_in_use,
    outcome_stands,
)
from raftalloc.client.handles.pending import LEASE_EXPIRED, ever_queued_part
from raftalloc.errors import Forbidden, InvalidRequest

if TYPE_CHECKING:
    from raftalloc.api.v1 import allocator_pb2, types_pb2
    from raftalloc.client.client import Client
    from raftalloc.client.handles.waiting.deadline import WaitDeadline

WATCH_S_MIN: Final = 30.0
"""A shorter `wait` does not end the watch, so that a retry always outlasts the default lease."""
POLL_INTERVAL_S_MAX: Final = 1.0
_POLLS_PER_LEASE: Final = 20

_log = logging.getLogger(__name__)


def retry_key(key: str, expired_request_id: int) -> str:
    """Return the key that every retry uses after that request, so that the cluster admits one of them."""
    return f"retry-{expired_request_id}-{hashlib.sha256(key.encode()).hexdigest()}"


class EarlierRequest:
    """The request that the cluster has stored under a key."""

    def __init__(
        self,
        client: Client,
        request: allocator_pb2.AllocateRequest,
        response: allocator_pb2.AllocateResponse,
        deadline: WaitDeadline,
    ) -> None:
        self._client = client
        self._request = request
        self._deadline = deadline
        granted = response.granted.allocations
        self.id = granted[0].request_id if granted else response.queued.request_id
        self._has_queued = ever_queued_part(request, response) is not None
        count = max(request.count, 1) if self._has_queued else len(granted)
        self._member_ids = range(self.id, self.id + count)
        self._has_logged = False

    async def wait_for_expiry(self) -> None:
        """Return once every member has ended, the first of them because its lease expired.

        Raises:
            Rejected: The request is being renewed, cannot expire in time, or has ended in another way.
        """
        try:
            ended = await self._wait_for_members(ReadObserver(self._client, self._member_ids))
        except Forbidden, InvalidRequest:
            if self._has_queued:  # A replay does not show what became of a queued request.
                raise
            ended = await self._wait_for_members(ReplayObserver(self._client, self._request))
        # The first end decides: a caller that loses one member releases the others.
        ended.sort(key=lambda member: (member.ended_ms, member.end_reason != LEASE_EXPIRED))
        if not ended or ended[0].end_reason != LEASE_EXPIRED:
            raise outcome_stands(ended_refusal(self.id, ended))

    async def _wait_for_members(self, observer: Observer) -> list[types_pb2.Allocation]:
        """Return the last record of each member, after any migrations."""
        ended = []
        for member_id in self._member_ids:
            member = await self._wait_for_end(observer, member_id)
            while member is not None and member.replacement_id:
                member = await self._wait_for_end(observer, member.replacement_id)
            if member is None:
                continue
            if member.end_reason == "MIGRATED":  # Its replacement is unknown, and may be live.
                raise cannot_follow(member.id)
            ended.append(member)
        return ended

    async def _wait_for_end(
        self, observer: Observer, member_id: int
    ) -> types_pb2.Allocation | None:
        """Return the ended member, or None if it never started or the cluster has forgotten it."""
        read = self._deadline.read
        checked_state = None
        while True:
            member = await read(partial(observer.look_up, member_id))
            if member is None or (member_id in self._member_ids and member.request_id != self.id):
                return None
            if member.state == member.STATE_ENDED:
                return member
            if await read(partial(observer.has_been_renewed, member)):
                raise key_in_use(
                    f"another caller with this idempotency_key is using request {self.id}"
                )
            if member.state != checked_state:  # A grant starts a new lease.
                checked_state = member.state
                lease_left_s = await read(partial(observer.lease_left_s, member))
                self._check_can_expire(member, lease_left_s)
                self._log_once(lease_left_s)
            poll_interval_s = self._request.lease_ttl_ms / 1000 / _POLLS_PER_LEASE
            await asyncio.sleep(min(poll_interval_s, POLL_INTERVAL_S_MAX))

    def _check_can_expire(self, member: types_pb2.Allocation, lease_left_s: float) -> None:
        if not self._request.lease_ttl_ms:
            raise cannot_await_expiry(member, "it has no lease that could expire")
        if member.ends_ms and member.expires_ms >= member.ends_ms:
            raise cannot_await_expiry(member, "its duration ends before its lease could expire")
        if self._request.wait_ms and lease_left_s > max(self._deadline.remaining_s, WATCH_S_MIN):
            obstacle = f"its lease lasts another {lease_left_s:.0f} s, which is longer than `wait`"
            raise cannot_await_expiry(member, obstacle)

    def _log_once(self, lease_left_s: float) -> None:
        if not self._has_logged:
            self._has_logged = True
            _log.warning(
                "request %d of agent %s was made by an earlier call with this idempotency_key; "
                "waiting up to %.1f s to see whether its lease expires",
                self.id,
                self._request.agent_id,
                lease_left_s,
            )
