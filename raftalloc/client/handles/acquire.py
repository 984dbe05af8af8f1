"""Submit an allocation request and wait for its outcome, rolling it back on any failure.

The server returns `Queued` immediately, and a long poll delivers the grant. With an older replica or
many pending requests, the client watches events instead and then lists the members. On timeout,
pending members are cancelled. If the call fails or is cancelled, granted members are also released.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, events_pb2, notices_pb2, types_pb2
from raftalloc.client.handles.cleanup import CANCEL_GRACE_S, CLEANUP_TIMEOUT_S
from raftalloc.client.handles.holders import holders_after_wait, with_holders
from raftalloc.client.handles.keepalive import (
    TIMEOUT_S_MIN,
    build_renew_request,
    renewal_interval,
)
from raftalloc.client.handles.long_waits import WaitReporter
from raftalloc.client.handles.monitor import FALLBACK_POLLS, POLL_INTERVAL_S
from raftalloc.client.handles.pending import live_members, queued_part, withdraw
from raftalloc.client.handles.rollback import Rollbacks, wait_for_rollbacks
from raftalloc.client.model.results import Refusal
from raftalloc.client.rpc.loop_thread import closed_error
from raftalloc.client.rpc.receipts import Receipt
from raftalloc.client.rpc.retry import loop_time
from raftalloc.client.rpc.status import UnknownMethod
from raftalloc.errors import (
    Compacted,
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    RaftallocError,
    Rejected,
    Unavailable,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.client import Client

    OnQueued = Callable[[allocator_pb2.Queued], None]

_RENEWS_WAIT_FIELD: Final = f"field {allocator_pb2.AllocateRequest.RENEWS_WAIT_FIELD_NUMBER}"
"""The field of the error with which a server before 0.3.0 rejects `renews_wait`."""
_OLD_SERVER_RECHECK_S: Final = 60.0
LONG_POLLS_MAX: Final = 64
"""Further pending requests share a watch, so that one client cannot use up the replica's limit."""
LONG_POLL_MS: Final = 1_800_000
URGENT_TTL_MS: Final = 20_000
"""A shorter lease could expire before a dead connection is noticed at the usual pace."""
SHORTAGES: Final = ("NO_CAPACITY", "QUOTA_EXCEEDED", "RESERVATION_EXHAUSTED")
GRANTED: Final = "Granted"
WITHDRAWN: Final = "Withdrawn"
CANCELLED: Final = "CANCELLED"
LEASE_EXPIRED: Final = "LEASE_EXPIRED"


_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Decision:
    """The outcome of a request: any granted members, and why the rest were not granted."""

    allocations: tuple[types_pb2.Allocation, ...]
    refusal: Refusal | None
    waited: float
    index: int
    replayed: bool = False


class Acquirer:
    """Submits allocation requests and waits for queued grants."""

    def __init__(self, client: Client, rollbacks: Rollbacks, *, urgent: bool = False) -> None:
        self._client = client
        self._is_urgent = urgent
        self._rollbacks = rollbacks
        self._open: dict[Receipt, allocator_pb2.AllocateRequest] = {}
        self._old_server_until = 0.0
        self._long_polls = 0
        self._reporter = WaitReporter()

    async def acquire(
        self,
        request: allocator_pb2.AllocateRequest,
        sent: Receipt | None = None,
        on_queued: OnQueued | None = None,
    ) -> Decision:
        """Return the outcome, queueing for at most `request.wait_ms`.

        Rejections are returned in the decision. Client errors propagate. Pass `sent` if the request
        was already submitted in a batch.
        """
        receipt = sent or Receipt()
        self._open[receipt] = request
        try:
            decision = await self._decide(request, receipt, on_queued)
        except asyncio.CancelledError:
            # With a caller's key, this only ends a wait: no receipt marks such a write as unknown.
            if self._open.pop(receipt, None) is not None:
                rollback = self._rollbacks.undo_request(request, receipt)
                await wait_for_rollbacks([rollback], CANCEL_GRACE_S)
            raise
        except BaseException:
            if self._open.pop(receipt, None) is not None and not request.idempotency.key:
                self._rollbacks.undo_request(request, receipt)
            raise
        if self._open.pop(receipt, None) is None:
            raise closed_error()
        return decision

    def abandon_queued(self) -> None:
        """Roll back the requests that callers still wait for, before the client closes."""
        for receipt in [each for each in self._open if each.response is not None]:
            self._rollbacks.undo_request(self._open.pop(receipt), receipt)

    async def _decide(
        self, request: allocator_pb2.AllocateRequest, receipt: Receipt, on_queued: OnQueued | None
    ) -> Decision:
        if receipt.sender is None:
            await self._submit(request, receipt)
        else:
            await asyncio.shield(receipt.sender.task)
        response = receipt.response
        if response.WhichOneof("outcome") == "rejected":
            refusal = with_holders(Refusal.of(response.rejected), response.rejected.holders)
            return Decision((), refusal, 0.0, response.index, response.replayed)
        queued = queued_part(response)
        if queued is None:
            granted = tuple(response.granted.allocations)
            return Decision(granted, None, 0.0, response.index, response.replayed)
        if on_queued is not None:
            on_queued(queued)
        decision = await self._await_outcome(request, response, queued)
        return replace(decision, replayed=response.replayed)

    async def _submit(self, request: allocator_pb2.AllocateRequest, receipt: Receipt) -> None:
        """Send a request, and once more if the grant of a failed call may have been in its way."""
        follows_failure = bool(self._rollbacks.running) and not request.idempotency.key
        response = await self._send(request, receipt)
        if follows_failure and response.rejected.code in SHORTAGES:
            receipt.response = None
            await wait_for_rollbacks(self._rollbacks.running.copy(), CLEANUP_TIMEOUT_S)
            response = await self._send(request, receipt)
        receipt.response = response

    async def _send(
        self, request: allocator_pb2.AllocateRequest, receipt: Receipt
    ) -> allocator_pb2.AllocateResponse:
        """Submit a request, without `renews_wait` if the server is too old for it."""
        if request.renews_wait and loop_time() >= self._old_server_until:
            try:
                return await self._client.allocator.allocate(request, _receipt=receipt)
            except InvalidRequest as error:
                if not error.field.endswith(_RENEWS_WAIT_FIELD):
                    raise
            self._old_server_until = loop_time() + _OLD_SERVER_RECHECK_S
        request.renews_wait = False
        return await self._client.allocator.allocate(request, _receipt=receipt)

    async def _await_outcome(
        self,
        request: allocator_pb2.AllocateRequest,
        response: allocator_pb2.AllocateResponse,
        queued: allocator_pb2.Queued,
    ) -> Decision:
        """Wait until a queued request is granted, withdrawn or timed out."""
        started_at = loop_time()
        cancel_index = 0
        allocations = None
        renewals = asyncio.create_task(
            self._renew_while_waiting(request, queued, at_once=response.replayed)
        )
        report = asyncio.create_task(self._reporter.report_later(request, queued))
        try:
            async with asyncio.timeout(request.wait_ms / 1000):
                allocations = await self._wait_for_grant(request, queued, response)
        except TimeoutError:
            cancel_index = await withdraw(self._client, queued.request_id, request.agent_id)
        finally:
            renewals.cancel()
            report.cancel()
        if allocations is None:
            allocations = await live_members(self._client, queued.request_id, request.agent_id)
        waited = loop_time() - started_at
        if len(allocations) >= max(request.count, 1):
            return Decision(allocations, None, waited, allocations[0].index)
        ended = types_pb2.Allocation() if allocations else await self._look_up(queued.request_id)
        if ended.end_reason == CANCELLED and not cancel_index:
            return Decision((), _cancellation(ended), waited, response.index)
        refusal = _rejection_if_ended(ended, request.count) or _timeout_rejection(
            queued, waited, len(allocations), max(request.count, 1), ended
        )
        return Decision(allocations, refusal, waited, cancel_index or response.index)

    async def _renew_while_waiting(
        self, request: allocator_pb2.AllocateRequest, queued: allocator_pb2.Queued, *, at_once: bool
    ) -> None:
        """Renew the pending request, and an array's granted members, which have no handle yet."""
        has_early_members = request.lease_ttl_ms and request.count > 1 and not request.gang
        allocator = self._client.allocator
        ttl_s = request.lease_ttl_ms / 1000
        while queued.expires_ms or has_early_members:
            await asyncio.sleep(0 if at_once else renewal_interval(ttl_s))
            at_once = False
            if queued.expires_ms:
                renewal = allocator_pb2.RenewWaitRequest(
                    request_id=queued.request_id, agent_id=request.agent_id
                )
                with contextlib.suppress(RaftallocError):  # A withdrawal ends the wait.
                    await allocator.renew_wait(
                        renewal, ttl=ttl_s, timeout=max(ttl_s, TIMEOUT_S_MIN)
                    )
            if has_early_members:
                with contextlib.suppress(RaftallocError):  # The final List shows what has ended.
                    members = await live_members(self._client, queued.request_id, request.agent_id)
                    await asyncio.gather(*map(allocator.renew, map(build_renew_request, members)))

    async def _wait_for_grant(
        self,
        request: allocator_pb2.AllocateRequest,
        queued: allocator_pb2.Queued,
        response: allocator_pb2.AllocateResponse,
    ) -> tuple[types_pb2.Allocation, ...] | None:
        """Wait until no member is pending. Return the live members, or None if they are unknown."""
        poll = notices_pb2.WaitForGrantRequest(request_id=queued.request_id, wait_ms=LONG_POLL_MS)
        urgent = self._is_urgent or 0 < request.lease_ttl_ms < URGENT_TTL_MS
        while self._long_polls < LONG_POLLS_MAX:
            self._long_polls += 1
            try:
                result = await self._client.notices.wait_for_grant(poll, urgent=urgent)
                if not result.pending:
                    return None if result.truncated else tuple(result.allocations)
            except UnknownMethod:
                break
            except Overloaded as error:
                _log.warning("polling for request %d: %s", queued.request_id, error)
                if await self._poll(queued.request_id):
                    return None
            except Unavailable as error:
                _log.warning("still waiting for request %d: %s", queued.request_id, error)
            finally:
                self._long_polls -= 1
        await self._watch(request.agent_id, queued, response)
        return None

    async def _poll(self, request_id: int) -> bool:
        """Poll for a while, and return whether the request has left the queue."""
        request = allocator_pb2.ListRequest(
            request_id=request_id, state=types_pb2.Allocation.STATE_WAITING
        )
        for _ in range(FALLBACK_POLLS):
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                if not (await self._client.allocator.list(request)).allocations:
                    return True
            await asyncio.sleep(POLL_INTERVAL_S)
        return False

    async def _watch(
        self,
        agent_id: str,
        queued: allocator_pb2.Queued,
        response: allocator_pb2.AllocateResponse,
    ) -> None:
        """Watch events until no member of the request is pending."""
        event_filter = events_pb2.EventFilter(types=[GRANTED, WITHDRAWN], agent_id=agent_id)
        request = events_pb2.WatchRequest(from_index=response.index, filter=event_filter)
        started = {allocation.id for allocation in response.granted.allocations}
        member_count = len(started) + queued.waiting_count
        while True:
            try:
                async with contextlib.aclosing(self._client.events.watch(request)) as stream:
                    async for update in stream:
                        for event in update.events:
                            if not _concerns_request(event, queued.request_id):
                                continue
                            if event.type == WITHDRAWN:
                                return
                            started.add(event.subject)
                        if len(started) >= member_count:
                            return
                        request.from_index = max(request.from_index, update.index + 1)
            except Compacted as error:
                request.from_index = max(error.lowest_index, request.from_index + 1)
            except (Unavailable, OutcomeUnknown) as error:
                _log.warning("still waiting for request %d: %s", queued.request_id, error)

    async def _look_up(self, request_id: int) -> types_pb2.Allocation:
        """Return the record of a request, which is empty if the server no longer knows it."""
        try:
            response = await self._client.allocator.get(allocator_pb2.GetRequest(id=request_id))
        except Rejected:
            return types_pb2.Allocation()
        return response.allocation


def _concerns_request(event: events_pb2.Event, request_id: int) -> bool:
    """Match an event to a request. Grants carry the request ID in their detail."""
    if event.subject == request_id:
        return True
    try:
        detail = json.loads(event.detail_json or "{}")
    except ValueError:
        return False
    return isinstance(detail, dict) and detail.get("request_id") == request_id


def _cancellation(ended: types_pb2.Allocation) -> Refusal:
    """Describe a request that another caller cancelled."""
    by = f" by {ended.terminated_by}" if ended.terminated_by else ""
    return Refusal(CANCELLED, f"request {ended.id} was cancelled{by} while it waited")


def _rejection_if_ended(ended: types_pb2.Allocation, count: int) -> Refusal | None:
    """Return a rejection if the request lapsed, or its one allocation has already ended."""
    if ended.end_reason == LEASE_EXPIRED and not ended.granted_ms:
        return Refusal(LEASE_EXPIRED, f"request {ended.id} was not renewed while it waited")
    if count > 1 or not ended.granted_ms:
        return None
    return Refusal(
        "ALREADY_ENDED", f"the allocation ended before it could be used: {ended.end_reason}"
    )


def _timeout_rejection(
    queued: allocator_pb2.Queued,
    waited: float,
    granted: int,
    count: int,
    ended: types_pb2.Allocation,
) -> Refusal:
    """Build a rejection from the original reason for queueing and the time waited."""
    cause = with_holders(Refusal.of(queued.why), holders_after_wait(queued.why, ended))
    part = f"{granted} of {count} granted, " if granted else ""
    position = f"from position {queued.position}" if queued.position else "in the queue"
    reasons = filter(None, (cause.message or "no capacity became available", ended.overtaken))
    return Refusal(
        code=cause.code or "DEADLINE",
        message=f"{part}waited {waited:.3g} s {position}: {'; '.join(reasons)}",
        field=cause.field,
        remedy=cause.remedy,
        numbers=cause.numbers,
    )
