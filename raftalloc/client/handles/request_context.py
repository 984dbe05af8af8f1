"""The facts that a caller shares with the code that submits its request and explains the wait."""

import asyncio
import copy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftalloc.api.machine_identity import HOSTNAME
from raftalloc.client.handles.pinning import pin

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.api.v1 import allocator_pb2


@dataclass(frozen=True, slots=True)
class QueueListener:
    """Follows a request once the cluster has queued it."""

    notify: Callable[[allocator_pb2.Queued], None]
    is_urgent: bool
    """Whether `notify` must be called at once, instead of only after a short wait."""
    describe_cause: Callable[[], str]
    """Returns a cause of the wait that only this process knows, or ""."""


@dataclass(slots=True)
class RequestContext:
    """The context of one request, through all of its attempts."""

    blocks_loop: bool = False
    """Whether the request is a blocking call on the thread of a running event loop."""
    listener: QueueListener | None = None
    pin_advice: str = ""
    """How to avoid the pin, if the caller did not ask for it."""
    is_pinned: bool = False
    """Whether the leader pinned the request to the caller's machine. Only a reply tells."""
    replied: asyncio.Event = field(default_factory=asyncio.Event)

    def record_reply(self, response: allocator_pb2.AllocateResponse) -> None:
        self.is_pinned = response.pinned_to_host
        self.replied.set()

    def as_placed(self, request: allocator_pb2.AllocateRequest) -> allocator_pb2.AllocateRequest:
        """Return the request with the constraint that the leader added, if any."""
        if not self.is_pinned:
            return request
        placed = copy.copy(request)
        pin(placed, HOSTNAME, request.local.hostname)
        return placed

    def describe_pin(self) -> str:
        return self.pin_advice if self.is_pinned else ""

    def describe_wait(self) -> str:
        """Return a cause of the wait that the cluster does not report, or ""."""
        cause = self.listener.describe_cause() if self.listener else ""
        return cause or self.describe_pin()
