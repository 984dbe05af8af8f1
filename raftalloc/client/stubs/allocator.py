"""Client stub for the Allocator service.

Each write goes through a *writer*: a `Caller` sends it alone, and a `WriteBatcher` merges it with others.

Only the library's allocation handles pass the private arguments. A `Receipt` records a write as it was sent,
so that its outcome can be learned after a timeout. The handles use the public methods so that a program's
patch of such a method applies to them too.
"""

import math
from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, cast

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.batching.bypass import Bypass, HeldReplyWriter
from raftalloc.client.batching.columns import decode_allocations, pack, unpack
from raftalloc.client.batching.reads import ReadBatcher
from raftalloc.client.rpc.idempotency import empty_idempotencies
from raftalloc.client.rpc.receipts import Receipt
from raftalloc.client.rpc.retry import Caller
from raftalloc.client.rpc.status import UNHURRIED_DELAY_S
from raftalloc.client.stubs import generated
from raftalloc.client.stubs.base import PAGE_SIZE, background_delay
from raftalloc.client.stubs.own_releases import OwnReleases
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from raftalloc.client.batching.writes import WriteBatcher


class AllocatorService(generated.AllocatorService):
    """Allocates, renews and releases resources. See `Client` for common arguments and errors."""

    def __init__(
        self,
        caller: Caller,
        shared: WriteBatcher | None = None,
        background: WriteBatcher | None = None,
        unhurried: WriteBatcher | None = None,
    ) -> None:
        """Take the write batchers. Without them, every write is sent alone.

        Args:
            caller: Sends single calls.
            shared: Batches the program's allocations, renewals and releases.
            background: Batches automatic renewals, so that they do not delay a grant.
            unhurried: Batches automatic renewals of long leases. These wait for a silent replica,
                so the renewal of a short lease must not queue behind them.
        """
        super().__init__(caller)
        self._writer = shared or caller
        self._background_writer = background or caller
        self._unhurried_writer = unhurried or self._background_writer
        self._bypass = Bypass(caller, shared)
        self._open_releases = 0
        self._own_releases = OwnReleases()
        # These hooks report that an allocation has joined or left an open `Notices.Follow` stream.
        self.on_followed: Callable[[int, int], None] = lambda _follow_id, _allocation_id: None
        self.on_release: Callable[[int], None] = lambda _: None
        self._read_batchers = {
            stale: ReadBatcher(partial(self._get, stale=stale)) for stale in (False, True)
        }

    async def allocate(
        self,
        request: allocator_pb2.AllocateRequest,
        *,
        timeout: float | None = None,
        _receipt: Receipt | None = None,
        _writer: HeldReplyWriter | None = None,
    ) -> allocator_pb2.AllocateResponse:
        """Submit one allocation request.

        Args:
            request: The request, in canonical units and milliseconds.
            timeout: Seconds for the call, including retries.

        Returns:
            A response with `granted`, `queued` or `rejected` set. A rejection is not raised, and a
            queued request returns without waiting.
        """
        if _receipt is not None:
            _receipt.request = request
        response = await (_writer or self._writer).write(
            self._method("Allocate"),
            request,
            allocator_pb2.AllocateResponse,
            timeout=timeout,
            receipts=[_receipt],
        )
        if response.follow_id:
            self.on_followed(response.follow_id, response.granted.allocations[0].id)
        return response

    async def allocate_batch(
        self,
        request: allocator_pb2.AllocateBatchRequest,
        *,
        timeout: float | None = None,
        _receipts: Sequence[Receipt] = (),
    ) -> allocator_pb2.AllocateBatchResponse:
        """Submit several requests in one log entry and return an outcome for each."""
        for receipt, sent in zip(_receipts, request.requests, strict=False):
            receipt.request = sent
        return await self._caller.write(
            self._method("AllocateBatch"),
            request,
            allocator_pb2.AllocateBatchResponse,
            timeout=timeout,
            receipts=[each for each in _receipts if empty_idempotencies([each.request])],
        )

    async def allocate_many(
        self,
        requests: Sequence[allocator_pb2.AllocateRequest],
        *,
        timeout: float | None = None,
    ) -> list[allocator_pb2.AllocateResponse | RaftallocError]:
        """Submit several requests as one columnar log entry.

        Args:
            requests: 1 to 10,000 requests with at most 10,000 members in total. Leave `idempotency`
                unset.
            timeout: Seconds for the call, including retries.

        Returns:
            A response or exception for each request, in order.
        """
        packed = pack(requests)
        response = await self.apply(packed, timeout=timeout)
        return cast(
            "list[allocator_pb2.AllocateResponse | RaftallocError]",
            unpack(packed, response, "the cluster"),
        )

    async def release_many(
        self, requests: Sequence[allocator_pb2.ReleaseRequest], *, timeout: float | None = None
    ) -> list[allocator_pb2.ReleaseResponse | RaftallocError]:
        """Release several allocations in one log entry.

        Args:
            requests: 1 to 10,000 release requests.
            timeout: Seconds for the call, including retries.

        Returns:
            A response or exception for each request, in order.
        """
        packed = pack(requests)
        for request in requests:
            self._own_releases.record(request.allocation_id)
        response = await self.apply(packed, timeout=timeout)
        return cast(
            "list[allocator_pb2.ReleaseResponse | RaftallocError]",
            unpack(packed, response, "the cluster"),
        )

    async def apply(
        self, request: allocator_pb2.ApplyRequest, *, timeout: float | None = None
    ) -> allocator_pb2.ApplyResponse:
        """Apply a columnar batch of allocations, releases and renewals.

        Each row has its own outcome. Sessions and sequence numbers are assigned if absent.
        """
        return await self._caller.write(
            self._method("Apply"), request, allocator_pb2.ApplyResponse, timeout=timeout
        )

    async def renew(
        self, request: allocator_pb2.RenewRequest, *, timeout: float | None = None
    ) -> allocator_pb2.RenewResponse:
        """Renew a lease and optionally extend the allocation's duration.

        Raises:
            Rejected: The allocation cannot be renewed, for example because it has ended.
        """
        return await self._writer.write(
            self._method("Renew"), request, allocator_pb2.RenewResponse, timeout=timeout
        )

    async def renew_in_background(
        self, request: allocator_pb2.RenewRequest, *, ttl: float, timeout: float | None = None
    ) -> allocator_pb2.RenewResponse:
        """Renew a lease of `ttl` seconds, waiting up to 1% of that to share a log entry."""
        delay = background_delay(ttl)
        writer = self._unhurried_writer if delay >= UNHURRIED_DELAY_S else self._background_writer
        with self._caller.router.renewing(ttl):
            if not delay:
                return await self.renew(request, timeout=timeout)
            return await writer.write(
                self._method("Renew"),
                request,
                allocator_pb2.RenewResponse,
                timeout=timeout,
                delay=delay,
            )

    async def renew_wait(
        self,
        request: allocator_pb2.RenewWaitRequest,
        *,
        ttl: float = 0.0,
        timeout: float | None = None,
    ) -> allocator_pb2.RenewWaitResponse:
        """Renew a pending request's lease, waiting up to 1% of `ttl` seconds to share a log entry.

        Raises:
            Rejected: The request is no longer pending, or did not set `renews_wait`.
        """
        with self._caller.router.renewing(ttl or math.inf):
            return await self._caller.write(
                self._method("RenewWait"),
                request,
                allocator_pb2.RenewWaitResponse,
                timeout=timeout,
                delay=background_delay(ttl),
            )

    async def release(
        self, request: allocator_pb2.ReleaseRequest, *, timeout: float | None = None
    ) -> allocator_pb2.ReleaseResponse:
        """Release an allocation.

        Raises:
            Rejected: The allocation is unknown or has ended, or the owner or token does not match.
        """
        allocation_id = request.allocation_id
        writer = self._writer
        if self._bypass.open_requests and self._bypass.suits_release(self._open_releases):
            writer = self._caller
        self._own_releases.record(allocation_id)
        self._open_releases += 1
        try:
            return await writer.write(
                self._method("Release"), request, allocator_pb2.ReleaseResponse, timeout=timeout
            )
        finally:
            self._open_releases -= 1
            self.on_release(allocation_id)

    async def get(
        self,
        request: allocator_pb2.GetRequest,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> allocator_pb2.GetResponse:
        """Get an allocation or pending request by ID.

        Concurrent calls are batched unless they set `timeout`.

        Raises:
            Rejected: The ID is not known (UNKNOWN_ALLOCATION).
        """
        if request.id > 0 and not request.ids and timeout is None:
            return await self._read_batchers[stale].get(request)
        return await self._get(request, timeout=timeout, stale=stale)

    async def _get(
        self,
        request: allocator_pb2.GetRequest,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> allocator_pb2.GetResponse:
        return await self._caller.read(
            self._method("Get"), request, allocator_pb2.GetResponse, timeout=timeout, stale=stale
        )

    async def get_many(
        self, ids: Sequence[int], *, timeout: float | None = None, stale: bool = False
    ) -> list[types_pb2.Allocation | None]:
        """Get several live allocations or pending requests.

        `get(GetRequest(ids=...))` returns the raw columns and avoids the cost of decoding.

        Args:
            ids: Up to 10,000 IDs.
            timeout: Seconds for the call, including retries.
            stale: Allow any replica to serve the read.

        Returns:
            One entry per ID, in order; None if it is neither live nor pending. Use `get` to learn
            how an allocation ended.
        """
        response = await self.get(allocator_pb2.GetRequest(ids=ids), timeout=timeout, stale=stale)
        return [*decode_allocations(response.columns)]

    async def list_all(
        self, request: allocator_pb2.ListRequest, *, stale: bool = False
    ) -> AsyncGenerator[types_pb2.Allocation]:
        """Yield the entries of every `list` page, starting after `request.page_after`.

        Pages form a consistent snapshot only if the request sets `at_index` or `at_time_ms`.
        """
        page = allocator_pb2.ListRequest()
        page.CopyFrom(request)
        page.page_size = request.page_size or PAGE_SIZE
        while True:
            response = await self.list(page, stale=stale)
            for allocation in response.allocations:
                yield allocation
            if not response.next_page_after:
                return
            page.page_after = response.next_page_after
            if page.at_time_ms:  # Pin later pages to the same log index.
                page.at_index = response.index
                page.ClearField("at_time_ms")
