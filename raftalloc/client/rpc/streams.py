"""Resumable watches.

A failed stream resumes on another replica. It gives up after a full timeout without a response,
regardless of the number of reconnects.
"""

import contextlib
import logging
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING

from raftalloc.api.v1 import events_pb2
from raftalloc.client.rpc.timers import check_timeout, loop_time
from raftalloc.errors import OutcomeUnknown, RaftallocError, Unavailable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.client.rpc.retry import Caller


_log = logging.getLogger(__name__)


async def watch(
    caller: Caller,
    method: str,
    request: events_pb2.WatchRequest,
    *,
    timeout: float | None = None,
    _anchor: object = None,  # Lives as long as the stream; see `Service`.
) -> AsyncGenerator[events_pb2.WatchResponse]:
    """Yield deduplicated watch responses until closed or an error is raised.

    `timeout` limits the seconds spent reconnecting and defaults to the client's timeout.
    """
    resume_request = events_pb2.WatchRequest()
    resume_request.CopyFrom(request)
    seen = (0, -1)
    retry = StreamRetry(caller, timeout)
    while True:
        address = caller.router.pick()
        responses = caller.router.transport(address).stream(
            method, resume_request, events_pb2.WatchResponse
        )
        try:
            async with closing(responses) as stream:
                async for response in stream:
                    retry.reset()
                    new = _drop_seen_events(response, seen)
                    if new.events:
                        seen = (new.events[-1].index, new.events[-1].sequence)
                    # Entries up to response.index are complete. A partly delivered later entry must
                    # be requested again.
                    resume_request.from_index = max(
                        resume_request.from_index, response.index + 1, seen[0]
                    )
                    yield new
                raise Unavailable(f"{address} ended the stream")
        except (Unavailable, OutcomeUnknown) as error:
            await retry.handle_failure(address, error)


def _drop_seen_events(
    response: events_pb2.WatchResponse, seen: tuple[int, int]
) -> events_pb2.WatchResponse:
    """Drop the events at or before the (index, sequence) position `seen`."""
    if not response.events or (response.events[0].index, response.events[0].sequence) > seen:
        return response
    new = [event for event in response.events if (event.index, event.sequence) > seen]
    return events_pb2.WatchResponse(events=new, index=response.index)


@contextlib.asynccontextmanager
async def closing[Response](
    responses: AsyncIterator[Response],
) -> AsyncGenerator[AsyncIterator[Response]]:
    """Close the stream when the block exits, rather than at garbage collection."""
    try:
        yield responses
    finally:
        if isinstance(responses, AsyncGenerator):
            await responses.aclose()


class StreamRetry:
    """The reconnect deadline and backoff of one stream."""

    def __init__(self, caller: Caller, timeout: float | None) -> None:
        self._caller = caller
        self._timeout_s = caller.timeout if timeout is None else check_timeout(timeout)
        self._first_failure_at = loop_time()
        self._failures = 0

    def reset(self) -> None:
        """Record a response, so that the next failure starts a new deadline."""
        self._failures = 0

    async def handle_failure(self, address: str, error: RaftallocError) -> None:
        """Record a failure and back off, or raise it once the deadline has passed."""
        _log.debug("stream from %s failed: %s", address, error)
        if not self._failures:
            self._first_failure_at = loop_time()
        self._failures += 1
        self._caller.record_failure(address, error)
        if loop_time() - self._first_failure_at >= self._timeout_s:
            raise error
        deadline = self._first_failure_at + self._timeout_s
        await self._caller.wait_to_retry(error, self._failures - 1, deadline)
