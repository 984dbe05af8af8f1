"""Keep what is needed to learn a write's outcome after its caller has stopped waiting."""

import concurrent.futures
import copy
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Sequence

    from raftalloc.client.rpc.sessions import SequenceRange, SessionPool


@dataclass(slots=True, eq=False)
class Sender:
    """A task that sends a batch, and the number of its writes that callers still want."""

    task: asyncio.Task[None]
    wanted: int


@dataclass(slots=True, eq=False)
class Receipt:
    """One write. Once its sender has ended, it has a response, is unknown, or was not applied."""

    request: Any = None
    """The request as sent. If the outcome is unknown, any client can send it again to learn that."""
    response: Any = None
    is_unknown: bool = False
    sender: Sender | None = None
    """None if the caller sends the write itself."""
    asked_for_hold: bool = False
    """Whether the write let the leader hold its reply."""
    unpin: Callable[[], None] | None = None
    """Lets the cluster drop an outcome that was unknown."""
    is_exclusive: bool = False
    """Whether the write is an `Allocate` whose caller must not share the request under its key."""

    @property
    def is_foreign(self) -> bool:
        """Whether the response may describe another caller's request, which this one must leave alone."""
        response = self.response
        if not self.is_exclusive or response is None or response.HasField("rejected"):
            return False
        return bool(response.replayed and not response.same_caller)

    def settle(self, response: Any) -> None:
        """Record the outcome, which the cluster may then drop."""
        self.response = response
        self.is_unknown = False
        if self.unpin is not None:
            self.unpin()

    def stop_sending(self) -> concurrent.futures.Future[None]:
        """Cancel the sender once none of its writes is wanted. Return a future for the sender's end."""
        ended: concurrent.futures.Future[None] = concurrent.futures.Future()
        ended.set_running_or_notify_cancel()
        if self.sender is None or self.sender.task.done():
            ended.set_result(None)
        else:
            self.sender.task.add_done_callback(lambda _: ended.set_result(None))
            self.sender.wanted -= 1
            if not self.sender.wanted:
                self.sender.task.cancel()
        return ended


def mark_unknown(
    receipts: Sequence[Receipt | None], ranges: Sequence[SequenceRange], sessions: SessionPool
) -> None:
    """Give each receipt its row's sequence number, and make the cluster keep that outcome."""
    numbers = ((each.session, each.first + row) for each in ranges for row in range(each.count))
    for receipt, (session, sequence) in zip(receipts, numbers, strict=False):
        if receipt is not None:
            receipt.request = copy.copy(receipt.request)
            receipt.request.idempotency.session = session
            receipt.request.idempotency.sequence = sequence
            receipt.is_unknown = True
            receipt.unpin = sessions.pin(session, sequence)
