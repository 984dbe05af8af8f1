"""Choose the requests whose replies the leader may hold until their grants, which saves a long poll.

Such a request needs a call of its own. A client therefore returns to batches when capacity is free, or
when many of its requests join the queue at once.
"""

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from raftalloc.api.multiplex import REPLY_WAIT_MS_MAX
from raftalloc.client.rpc.liveness import UNNOTICED_WAIT_MS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.api.v1.allocator_pb2 import AllocateRequest, AllocateResponse

HELD_MAX: Final = 64
FREE_CAPACITY_STREAK: Final = 8
"""This many consecutive requests that did not queue show that capacity is free."""


class HeldReplies:
    """The policy of one client."""

    def __init__(self) -> None:
        self._held = 0
        self._held_max = 1
        """Until a request has queued, a burst is better off in a batch."""
        self._streak = 0

    @contextmanager
    def joining(self) -> Iterator[int]:
        """Count a request as open during the block, and yield the milliseconds that its reply may wait."""
        is_held = self._held < self._held_max
        self._held += is_held
        try:
            # A longer hold delays the detection of a silent leader, so it needs evidence of a queue.
            has_just_queued = self._held_max == HELD_MAX and not self._streak
            wait_ms = REPLY_WAIT_MS_MAX if has_just_queued else UNNOTICED_WAIT_MS
            yield wait_ms if is_held else 0
        finally:
            self._held -= is_held

    def record(self, response: AllocateResponse) -> None:
        if response.waited_ms or response.HasField("queued"):
            self._streak = 0
            self._held_max = HELD_MAX
        else:
            self._streak += 1
            if self._streak >= FREE_CAPACITY_STREAK:
                self._held_max = 0


def may_hold_reply(request: AllocateRequest) -> bool:
    """Require a lease, which ends a request whose caller never learns of it, and no caller's key."""
    return request.renews_wait and request.count <= 1 and not request.idempotency.key
