"""Client stub for the Notices service."""

from typing import TYPE_CHECKING

from raftalloc.api.multiplex import FOLLOWED_SESSIONS_MAX
from raftalloc.api.v1 import notices_pb2
from raftalloc.client.stubs import generated

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.rpc.retry import Caller


class NoticesService(generated.NoticesService):
    """Long polls. With `urgent`, a dead connection is noticed within 2 s instead of 10 s."""

    def __init__(self, caller: Caller) -> None:
        super().__init__(caller)
        self.on_followed: Callable[[int, int], None] = lambda _follow_id, _allocation_id: None
        """Called when the leader adds a grant to an open `Follow`."""

    async def follow(
        self, request: notices_pb2.FollowRequest, *, urgent: bool = False
    ) -> notices_pb2.FollowResponse:
        """Wait for a change to held allocations, for at most `request.wait_ms`.

        A request with a `follow_id` also covers this client's later grants. It is not retried,
        because the next attempt has to list them.
        """
        polls = self._caller.long_polls
        send = polls.poll_once if request.follow_id else polls.poll
        if request.follow_id:
            original = request
            request = notices_pb2.FollowRequest()
            request.CopyFrom(original)
            request.sessions[:] = self._caller.sessions.ids[:FOLLOWED_SESSIONS_MAX]
        method = self._method("Follow")
        wait = request.wait_ms / 1000
        return await send(method, request, notices_pb2.FollowResponse, wait=wait, urgent=urgent)

    async def wait_for_grant(
        self, request: notices_pb2.WaitForGrantRequest, *, urgent: bool = False
    ) -> notices_pb2.WaitForGrantResponse:
        """Wait until no member of a request is pending, for at most `request.wait_ms`."""
        if session_ids := self._caller.sessions.ids:
            original = request
            request = notices_pb2.WaitForGrantRequest(session=session_ids[0])
            request.MergeFrom(original)
        method = self._method("WaitForGrant")
        wait = request.wait_ms / 1000
        response = await self._caller.long_polls.poll(
            method, request, notices_pb2.WaitForGrantResponse, wait=wait, urgent=urgent
        )
        if response.follow_id:
            self.on_followed(response.follow_id, response.allocations[0].id)
        for result in response.results:
            if result.follow_id:
                self.on_followed(result.follow_id, result.allocations[0].id)
        return response
