"""The Allocator service of the API; see services.py."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, cast

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.batching.columns import allocations_of, pack, unpack
from raftalloc.client.batching.pipeline import allocate_stream, apply_stream
from raftalloc.client.batching.reads import Looking
from raftalloc.client.stubs.base import PAGE_SIZE, Service

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterable, Sequence

    from raftalloc.client.batching.writes import Gathering
    from raftalloc.client.rpc.retry import Caller
    from raftalloc.errors import RaftallocError


class AllocatorService(Service):
    """Asking for resources, keeping them, giving them back."""

    path = "Allocator"

    def __init__(self, caller: Caller, shared: Gathering | None = None) -> None:
        """`shared`: makes the calls that are often made by many at the same time."""
        super().__init__(caller)
        self._shared = shared or caller
        self._looking = {stale: Looking(partial(self._get, stale=stale)) for stale in (False, True)}

    async def open_session(
        self,
        request: allocator_pb2.OpenSessionRequest | None = None,
        *,
        timeout: float | None = None,
    ) -> allocator_pb2.OpenSessionResponse:
        """An idempotency session; the client opens its own, this is for other uses."""
        return await self._caller.read(
            self._method("OpenSession"),
            request or allocator_pb2.OpenSessionRequest(),
            allocator_pb2.OpenSessionResponse,
            timeout=timeout,
        )

    async def allocate(
        self, request: allocator_pb2.AllocateRequest, *, timeout: float | None = None
    ) -> allocator_pb2.AllocateResponse:
        """Grant, queue or reject one request; a Rejection is in the answer."""
        return await self._shared.change(
            self._method("Allocate"), request, allocator_pb2.AllocateResponse, timeout=timeout
        )

    async def allocate_batch(
        self, request: allocator_pb2.AllocateBatchRequest, *, timeout: float | None = None
    ) -> allocator_pb2.AllocateBatchResponse:
        """Many requests in one entry of the log, each with its own outcome."""
        return await self._caller.change(
            self._method("AllocateBatch"),
            request,
            allocator_pb2.AllocateBatchResponse,
            timeout=timeout,
        )

    async def allocate_many(
        self,
        requests: Sequence[allocator_pb2.AllocateRequest],
        *,
        timeout: float | None = None,
    ) -> list[allocator_pb2.AllocateResponse | RaftallocError]:
        """Many requests in one entry of the log, as columns; of one that fails alone, the exception is in its place.

        1 to 10,000, of together as many members. They bring no idempotency of their own.
        """
        packed = pack(requests)
        answer = await self.apply(packed, timeout=timeout)
        return cast(
            "list[allocator_pb2.AllocateResponse | RaftallocError]",
            unpack(packed, answer, "the group"),
        )

    async def release_many(
        self, requests: Sequence[allocator_pb2.ReleaseRequest], *, timeout: float | None = None
    ) -> list[allocator_pb2.ReleaseResponse | RaftallocError]:
        """1 to 10,000 in one entry of the log; of one that fails alone, the exception is in its place."""
        packed = pack(requests)
        answer = await self.apply(packed, timeout=timeout)
        return cast(
            "list[allocator_pb2.ReleaseResponse | RaftallocError]",
            unpack(packed, answer, "the group"),
        )

    async def apply(
        self, request: allocator_pb2.ApplyRequest, *, timeout: float | None = None
    ) -> allocator_pb2.ApplyResponse:
        """Allocations, releases and renewals as columns, each row with its own outcome; sequences are filled in."""
        return await self._caller.change(
            self._method("Apply"), request, allocator_pb2.ApplyResponse, timeout=timeout
        )

    async def renew(
        self, request: allocator_pb2.RenewRequest, *, timeout: float | None = None
    ) -> allocator_pb2.RenewResponse:
        """Extend a lease. Raises Rejected."""
        return await self._shared.change(
            self._method("Renew"), request, allocator_pb2.RenewResponse, timeout=timeout
        )

    async def resize(
        self, request: allocator_pb2.ResizeRequest, *, timeout: float | None = None
    ) -> allocator_pb2.ResizeResponse:
        """Another size, where it is. Raises Rejected."""
        return await self._caller.change(
            self._method("Resize"), request, allocator_pb2.ResizeResponse, timeout=timeout
        )

    async def migrate(
        self, request: allocator_pb2.MigrateRequest, *, timeout: float | None = None
    ) -> allocator_pb2.MigrateResponse:
        """Another place, before the one that it has is lost. Raises Rejected."""
        return await self._caller.change(
            self._method("Migrate"), request, allocator_pb2.MigrateResponse, timeout=timeout
        )

    async def release(
        self, request: allocator_pb2.ReleaseRequest, *, timeout: float | None = None
    ) -> allocator_pb2.ReleaseResponse:
        """Give an allocation back. Raises Rejected."""
        return await self._shared.change(
            self._method("Release"), request, allocator_pb2.ReleaseResponse, timeout=timeout
        )

    async def cancel(
        self, request: allocator_pb2.CancelRequest, *, timeout: float | None = None
    ) -> allocator_pb2.CancelResponse:
        """Withdraw what still waits of a request. Raises Rejected."""
        return await self._caller.change(
            self._method("Cancel"), request, allocator_pb2.CancelResponse, timeout=timeout
        )

    async def get(
        self,
        request: allocator_pb2.GetRequest,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> allocator_pb2.GetResponse:
        """One allocation or waiting request by id. Raises Rejected (UNKNOWN_ALLOCATION).

        Concurrent calls share a message, unless they have a timeout of their own.
        """
        if request.id > 0 and not request.ids and timeout is None:
            return await self._looking[stale].get(request)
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
        """What lives or waits of up to 10,000 ids, in their order; None for the others: `get` tells how they ended.

        `get(GetRequest(ids=...))` brings the columns as they come, which is faster by far.
        """
        answer = await self.get(allocator_pb2.GetRequest(ids=ids), timeout=timeout, stale=stale)
        return [*allocations_of(answer.columns)]

    async def list(
        self,
        request: allocator_pb2.ListRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> allocator_pb2.ListResponse:
        """A page of live allocations and waiting requests, in order of id."""
        return await self._read(
            "List",
            request or allocator_pb2.ListRequest(),
            allocator_pb2.ListResponse,
            timeout=timeout,
            stale=stale,
        )

    async def explain(
        self, request: allocator_pb2.ExplainRequest, *, timeout: float | None = None
    ) -> allocator_pb2.ExplainResponse:
        """Why a request waits, or what would become of one. Changes nothing."""
        return await self._read("Explain", request, allocator_pb2.ExplainResponse, timeout=timeout)

    def allocate_stream(
        self,
        requests: AsyncIterable[allocator_pb2.AllocateRequest],
        *,
        timeout: float | None = None,
    ) -> AsyncGenerator[allocator_pb2.AllocateResponse, None]:
        """Requests as they come, answers in their order; goes on with another replica where one is lost.

        Those that come together share a message. `timeout`: seconds without any answer after which it gives up.
        """
        method = self._method("AllocateStream")
        return allocate_stream(self._caller, method, requests, timeout=timeout)

    def apply_stream(
        self,
        requests: AsyncIterable[allocator_pb2.ApplyRequest],
        *,
        timeout: float | None = None,
    ) -> AsyncGenerator[allocator_pb2.ApplyResponse, None]:
        """`apply` as a stream, the fastest way there is: columns as they come, answers in their order."""
        method = self._method("AllocateStream")
        return apply_stream(self._caller, method, requests, timeout=timeout)

    async def list_all(
        self, request: allocator_pb2.ListRequest, *, stale: bool = False
    ) -> AsyncGenerator[types_pb2.Allocation, None]:
        """Every page of `list`, from `request.page_after` on. Pages are read one after the other, not at one index."""
        page = allocator_pb2.ListRequest()
        page.CopyFrom(request)
        page.page_size = request.page_size or PAGE_SIZE
        while True:
            answer = await self.list(page, stale=stale)
            for allocation in answer.allocations:
                yield allocation
            if not answer.next_page_after:
                return
            page.page_after = answer.next_page_after
            if page.at_time_ms:  # the other pages are of the same moment
                page.at_index = answer.index
                page.ClearField("at_time_ms")
