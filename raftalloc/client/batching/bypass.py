"""Send some writes as calls of their own, instead of through the client's write batcher.

The leader can hold the reply to a queued request until its grant, which saves a long poll. In a
batch, that would delay the replies to all other writes, so such a request bypasses the batcher.
"""

from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.api.multiplex import REPLY_WAIT

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1.allocator_pb2 import AllocateRequest, AllocateResponse
    from raftalloc.client.batching.writes import WriteBatcher
    from raftalloc.client.rpc.receipts import Receipt
    from raftalloc.client.rpc.retry import Caller

LONE_RELEASES_MAX: Final = 4
"""While requests bypass the batcher, up to this many releases cost less alone than in a batch."""


class Bypass:
    """Counts the requests that bypass one client's batcher."""

    def __init__(self, caller: Caller, batcher: WriteBatcher | None) -> None:
        self.caller = caller
        self.batcher = batcher
        self.open_requests = 0
        """The requests that have bypassed the batcher and await their replies."""

    def suits_release(self, open_releases: int) -> bool:
        """Return whether a release should bypass the batcher too, given that some requests have."""
        if open_releases >= LONE_RELEASES_MAX:
            return False
        return self.batcher is None or not self.batcher.can_be_overtaken


class HeldReplyWriter(NamedTuple):
    """Sends an `Allocate` alone, and lets the leader hold its reply for up to `wait_ms`."""

    bypass: Bypass
    wait_ms: int

    async def write(
        self,
        method: str,
        request: AllocateRequest,
        response_type: type[AllocateResponse],
        *,
        timeout: float | None,
        receipts: Sequence[Receipt | None],
    ) -> AllocateResponse:
        """Send the request. If it could overtake an earlier write, batch it without a held reply."""
        bypass = self.bypass
        if bypass.batcher is not None and bypass.batcher.can_be_overtaken:
            return await bypass.batcher.write(
                method, request, response_type, timeout=timeout, receipts=receipts
            )
        bypass.open_requests += 1
        try:
            return await bypass.caller.write(
                method,
                request,
                response_type,
                timeout=timeout,
                receipts=receipts,
                metadata=[(REPLY_WAIT, str(self.wait_ms))],
            )
        finally:
            bypass.open_requests -= 1
