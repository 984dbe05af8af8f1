"""Streams that survive the loss of a replica: each goes on where it was, at another one.

`watch` resumes behind the last event that was handed out; pipeline.py has AllocateStream. Either gives up once it has
been without an answer for its whole timeout, however often the stream broke meanwhile.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, TypeVar

from raftalloc.api.v1 import events_pb2
from raftalloc.client.rpc.retry import check_timeout, loop_time
from raftalloc.errors import OutcomeUnknown, RaftallocError, Unavailable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.client.rpc.retry import Caller

Response = TypeVar("Response")

_log = logging.getLogger(__name__)


async def watch(
    caller: Caller,
    method: str,
    request: events_pb2.WatchRequest,
    *,
    timeout: float | None = None,
    first: str = "",
) -> AsyncGenerator[events_pb2.WatchResponse, None]:
    """Every response with what is new in it. Ends only by an exception, or when the caller closes it.

    `timeout`: seconds over which every stream broke before anything came; None: that of the client's calls.
    first: the address to begin at, if not where the client's calls go.
    """
    asked = events_pb2.WatchRequest()
    asked.CopyFrom(request)
    seen = (0, -1)
    patience = Patience(caller, timeout)
    while True:
        address, first = first or caller.router.pick(), ""
        responses = caller.router.transport(address).stream(method, asked, events_pb2.WatchResponse)
        try:
            async with closing(responses) as stream:
                async for response in stream:
                    patience.answered()
                    new = fresh(response, seen)
                    if new.events:
                        seen = (new.events[-1].index, new.events[-1].sequence)
                    # All up to response.index has come, so the next index is enough; else the last event's, once more.
                    asked.from_index = max(asked.from_index, response.index + 1, seen[0])
                    yield new
                raise Unavailable(f"{address} ended the stream")
        except (Unavailable, OutcomeUnknown) as error:
            await patience.broken(address, error)


def fresh(response: events_pb2.WatchResponse, seen: tuple[int, int]) -> events_pb2.WatchResponse:
    """The response without events that were handed out before."""
    if not response.events or (response.events[0].index, response.events[0].sequence) > seen:
        return response
    new = [each for each in response.events if (each.index, each.sequence) > seen]
    return events_pb2.WatchResponse(events=new, index=response.index)


@contextlib.asynccontextmanager
async def closing(
    responses: AsyncIterator[Response],
) -> AsyncGenerator[AsyncIterator[Response], None]:
    """End the call when the block is left, and not when the garbage is collected."""
    try:
        yield responses
    finally:
        if isinstance(responses, AsyncGenerator):
            await responses.aclose()


class Patience:
    """How long a stream has been without an answer, and the pauses between its attempts."""

    def __init__(self, caller: Caller, timeout: float | None) -> None:
        self._caller = caller
        self._seconds = caller.timeout if timeout is None else check_timeout(timeout)
        self._heard_at = loop_time()
        self._breaks = 0

    def answered(self) -> None:
        """Something came; it counts anew from the next break."""
        self._breaks = 0

    async def broken(
        self, address: str, error: RaftallocError, *, maybe_done: bool = False
    ) -> None:
        """Look elsewhere after a pause. Raises once the time is over; OutcomeUnknown if something may be done."""
        _log.debug("stream from %s broke: %s", address, error)
        if not self._breaks:
            self._heard_at = loop_time()
        self._breaks += 1
        self._caller.failed(address, error)
        if loop_time() - self._heard_at >= self._seconds:
            if maybe_done and not isinstance(error, OutcomeUnknown):
                raise OutcomeUnknown(
                    f"what was sent may have been carried out; now: {error}"
                ) from error
            raise error
        await self._caller.pause(self._breaks - 1)
