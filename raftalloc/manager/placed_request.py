"""Submit one request of `acquire` with this machine's name, and explain what the leader's pin causes."""

import os
from typing import TYPE_CHECKING, Any, Final

from raftalloc.client.handles.pinning import check_host_size, needs_node
from raftalloc.client.handles.waiting.deadline import WaitDeadline
from raftalloc.errors import Rejected
from raftalloc.manager.acquire_options import check_node_id
from raftalloc.manager.missing_cluster import add_advice, set_remedy
from raftalloc.manager.self_waits import SelfWaitGuard, is_available

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.api.v1 import allocator_pb2
    from raftalloc.client.handles.allocation import Allocation
    from raftalloc.manager.connection import Connection

_LOCAL_NOTE: Final = "this machine is a registered node, so pass local=False to use any other"
_PLACEMENT_CODES: Final = (
    "KEY_REUSED",
    "NO_CAPACITY",
    "NODE_THROTTLED",
    "POOL_DEDICATED",
    "UNSATISFIABLE",
)
"""The rejections that the pin can cause."""


class PlacedRequest:
    """Create it in the caller's context, and await one of its methods on the connection's thread."""

    def __init__(
        self,
        connection: Connection,
        message: allocator_pb2.AllocateRequest,
        options: Mapping[str, Any],
        *,
        is_decorated: bool,
    ) -> None:
        self._connection = connection
        self._client = connection.background.client
        self._message = message
        self._options = options
        if options.get("local") is not False and needs_node(message):
            message.local.hostname = connection.tracked_hostname or os.uname().nodename
            message.local.required = bool(options.get("local"))
        deadline = WaitDeadline.of(self._client, message, now=connection.thread.loop.time)
        self._guard = SelfWaitGuard(
            connection.background, message, is_decorated=is_decorated, deadline=deadline
        )
        self._context = self._guard.context
        if not options.get("local"):
            self._context.pin_advice = _LOCAL_NOTE

    async def acquire(self) -> Allocation:
        try:
            return await self._guard.acquire()
        except Rejected as error:
            await self._explain(error)
            raise

    async def is_available(self) -> bool:
        """Return whether the request would be granted at once."""
        return await is_available(self._connection.background, self._message)

    async def _explain(self, error: Rejected) -> None:
        """Add the placement's part to the remedy, or raise a clearer error."""
        try:
            if self._context.is_pinned:
                check_host_size(self._context.as_placed(self._message), error)
            await check_node_id(self._client, self._message, self._options, error)
        except Rejected as clearer:
            self._extend_remedy(clearer)
            raise
        self._extend_remedy(error)

    def _extend_remedy(self, error: Rejected) -> None:
        if error.code in _PLACEMENT_CODES and (note := self._context.describe_pin()):
            set_remedy(error, "; ".join(filter(None, (error.remedy, note))))
        if self._connection.lacks_cluster:
            add_advice(error)
