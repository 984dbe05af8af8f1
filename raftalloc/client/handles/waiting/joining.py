"""Submit requests until their wait ends. One that may have been applied is repeated exactly as it was sent."""

import asyncio
from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.batching.bypass import HeldReplyWriter
from raftalloc.client.handles.waiting.held_replies import HeldReplies, may_hold_reply
from raftalloc.client.rpc.idempotency import KEY_EXPIRED
from raftalloc.client.rpc.loop_thread import closed_error
from raftalloc.errors import OutcomeUnknown, Unavailable

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.client.client import Client
    from raftalloc.client.handles.waiting.deadline import WaitDeadline
    from raftalloc.client.rpc.receipts import Receipt

JOINING_MAX: Final = 512
"""Requests of one priority that join at once. More would use up their timeouts before they are sent."""
_ALLOCATE: Final = "/raftalloc.api.v1.Allocator/Allocate"
_ALLOCATE_BATCH: Final = "/raftalloc.api.v1.Allocator/AllocateBatch"


class Submitter:
    """Sends the requests of one client, and leaves each response in its receipt."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._slots: dict[int, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(JOINING_MAX)
        )
        self._held_replies = HeldReplies()

    async def submit(
        self,
        request: allocator_pb2.AllocateRequest,
        receipt: Receipt,
        deadline: WaitDeadline,
        *,
        accepts_held_reply: bool = False,
    ) -> None:
        """With `accepts_held_reply`, the leader may delay the reply to a queued request until its grant."""
        if not deadline.remaining_s:
            receipt.response = await self._client.allocator.allocate(request, _receipt=receipt)
            return
        slots = self._slots[request.priority]
        await (self._wait_for_slot(slots, deadline) if slots.locked() else slots.acquire())
        try:
            if self._client._caller.outages.is_client_closed:
                raise closed_error()
            if accepts_held_reply and may_hold_reply(request):
                await self._join_with_held_reply(request, receipt, deadline)
            else:
                await deadline.retry(partial(self._attempt, request, receipt))
        finally:
            slots.release()
        if not request.renews_wait:
            _check_remembered(receipt)

    async def _join_with_held_reply(
        self, request: allocator_pb2.AllocateRequest, receipt: Receipt, deadline: WaitDeadline
    ) -> None:
        with self._held_replies.joining() as wait_ms:
            receipt.asked_for_hold = bool(wait_ms)
            writer = HeldReplyWriter(self._client.allocator._bypass, wait_ms) if wait_ms else None
            await deadline.retry(partial(self._attempt, request, receipt, writer=writer))
        self._held_replies.record(receipt.response)

    async def submit_batch(
        self,
        batch: allocator_pb2.AllocateBatchRequest,
        receipts: Sequence[Receipt],
        deadline: WaitDeadline,
    ) -> None:
        async def attempt(timeout: float | None) -> allocator_pb2.AllocateBatchResponse:
            if not any(each.is_unknown for each in receipts):
                return await self._client.allocator.allocate_batch(
                    batch, timeout=timeout, _receipts=receipts
                )
            sent = allocator_pb2.AllocateBatchRequest(
                requests=[each.request for each in receipts], largest_first=batch.largest_first
            )
            return await self._client._caller.write(
                _ALLOCATE_BATCH, sent, allocator_pb2.AllocateBatchResponse, timeout=timeout
            )

        responses = (await deadline.retry(attempt)).responses
        for receipt, response in zip(receipts, responses, strict=True):
            receipt.settle(response)
        for receipt in receipts:
            _check_remembered(receipt)

    async def _wait_for_slot(self, slots: asyncio.Semaphore, deadline: WaitDeadline) -> None:
        caller = self._client._caller
        try:
            async with asyncio.timeout(max(deadline.remaining_s, caller.timeout)):
                await slots.acquire()
        except TimeoutError:
            raise Unavailable(
                caller.outages.with_remedy("timed out before the request was sent")
            ) from None

    async def _attempt(
        self,
        request: allocator_pb2.AllocateRequest,
        receipt: Receipt,
        timeout: float | None,
        *,
        writer: HeldReplyWriter | None = None,
    ) -> None:
        if receipt.sender is not None:  # A batch can outlast the timeout of one of its calls.
            ended, _ = await asyncio.wait([receipt.sender.task], timeout=timeout)
            if not ended:
                raise OutcomeUnknown(
                    self._client._caller.outages.with_remedy("timed out waiting for a response")
                )
            receipt.sender = None
        if receipt.is_unknown:
            response = await self._client._caller.write(
                _ALLOCATE, receipt.request, allocator_pb2.AllocateResponse, timeout=timeout
            )
            receipt.settle(response)
        if request.renews_wait and _is_forgotten(receipt):
            receipt.response = None  # If it was applied, its lease ends it.
        if receipt.response is None:
            receipt.response = await self._client.allocator.allocate(
                request, timeout=timeout, _receipt=receipt, _writer=writer
            )


def _is_forgotten(receipt: Receipt) -> bool:
    """Return whether a request was repeated after its session had expired."""
    is_repeat = receipt.response is not None and receipt.request.idempotency.session
    return bool(is_repeat and receipt.response.rejected.code == KEY_EXPIRED)


def _check_remembered(receipt: Receipt) -> None:
    if _is_forgotten(receipt):
        raise OutcomeUnknown(
            "the request may have been applied before the outage, and its session has expired; "
            "look for it with `raftalloc allocation list`"
        )
