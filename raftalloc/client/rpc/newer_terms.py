"""Keep placement terms from a server that would silently ignore them.

Releases before 0.4.0 reject an unknown field anywhere in a request except inside `Terms`. The client
therefore asks the cluster before it first sends a term that one of them lacks. It asks for the rules
version: that rises only when every replica supports it, so the answer holds for any later leader.
Requests without such a term need no extra call.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable
from typing import Final

from raftalloc.api.v1.admin_pb2 import StatusRequest, StatusResponse
from raftalloc.api.v1.allocator_pb2 import AllocateRequest, ApplyRequest
from raftalloc.client.rpc.retry import Caller, check_timeout
from raftalloc.errors import Rejected, Unavailable

RULES_BY_TERM: Final = {
    "exclusive": 2,
    "await_release": 2,
    "non_preempting": 2,
    "unplaced": 3,
    "subpriority": 3,
    "roles": 3,
    "providers": 4,
}
"""The rules version of each field of `Terms` that release 0.1.0 lacks."""
_NEWEST_RULES: Final = max(RULES_BY_TERM.values())
_STATUS: Final = "/raftalloc.api.v1.Admin/Status"


class TermsCheck:
    """Compares the terms of requests with the cluster's rules version, which it remembers."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._rules_version = 1
        self._fetching = asyncio.Lock()

    async def check(self, requests: Iterable[AllocateRequest], timeout: float | None) -> None:
        """Raise Rejected if the cluster lacks a term of any request."""
        if self._rules_version >= _NEWEST_RULES:
            return
        for request in requests:
            if not request.HasField("terms"):
                continue
            for field, _ in request.terms.ListFields():
                if RULES_BY_TERM.get(field.name, 1) > self._rules_version:
                    await self._require(field.name, timeout)

    async def check_stream(
        self,
        requests: AsyncIterable[AllocateRequest],
        timeout: float | None,
        resolve: Callable[[AllocateRequest, float | None], Awaitable[AllocateRequest]],
    ) -> AsyncIterator[AllocateRequest]:
        """Check the requests that have terms or GPU memory, and pass them through `resolve`."""
        async for request in requests:
            if request.HasField("terms") or request.gpu_memory_mib:
                await self.check([request], timeout)
                yield await resolve(request, timeout)
            else:
                yield request

    async def check_batch_stream(
        self, batches: AsyncIterable[ApplyRequest], timeout: float | None
    ) -> AsyncIterator[ApplyRequest]:
        async for batch in batches:
            await self.check(batch.forms, timeout)
            yield batch

    async def has_rules(self, version: int, seconds: float) -> bool:
        """Return whether the cluster uses at least this rules version."""
        if self._rules_version < version:
            status = await self._fetch_status(version, seconds)
            self._rules_version = max(self._rules_version, status.rules_version)
        return self._rules_version >= version

    async def _require(self, term: str, timeout: float | None) -> None:
        needed = RULES_BY_TERM[term]
        seconds = self._caller.timeout if timeout is None else check_timeout(timeout)
        try:
            async with asyncio.timeout(seconds), self._fetching:
                if self._rules_version >= needed:  # A concurrent call has asked meanwhile.
                    return
                status = await self._fetch_status(needed, seconds)
                self._rules_version = max(self._rules_version, status.rules_version)
        except TimeoutError:
            message = self._caller.with_remedy("timed out before the request was sent")
            raise Unavailable(message) from None
        # A lone replica that knows the term rejects it or, if it is embedded, raises its rules.
        is_only_replica = len(status.replicas) <= 1
        supported = status.rules_supported if is_only_replica else status.rules_version
        if needed > max(supported, self._rules_version):
            raise Rejected(
                "RULES_UNKNOWN",
                f"terms.{term} requires rules version {needed}, "
                f"but the cluster uses version {status.rules_version}",
                field=f"terms.{term}",
                remedy=f"upgrade every replica, then run `raftalloc admin raise-rules {needed}`",
            )

    async def _fetch_status(self, needed: int, seconds: float) -> StatusResponse:
        status = await self._caller.read(_STATUS, StatusRequest(), StatusResponse, timeout=seconds)
        if status.rules_version >= needed or status.role == "leader":
            return status
        # A follower may lag. Its response has told the router where the leader is.
        return await self._caller.read(_STATUS, StatusRequest(), StatusResponse, timeout=seconds)
