"""Submit one request of `acquire` on the node that its options, or else the local default, choose."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from raftalloc.client.handles.long_waits import WAIT_NOTE
from raftalloc.client.handles.pinning import (
    HOSTNAME_KEY,
    check_host_size,
    depends_on_providers,
    needs_node,
    pin,
    unpin,
    uses_node,
)
from raftalloc.client.handles.waiting.deadline import WaitDeadline
from raftalloc.errors import Forbidden, Rejected
from raftalloc.manager.acquire_options import check_pins
from raftalloc.manager.local_default import LOCAL_NOTE, MISSING_CODES, PLACEMENT_CODES, is_left_open
from raftalloc.manager.missing_cluster import add_advice, set_remedy
from raftalloc.manager.requires.self_waits import SelfWaitGuard, is_available

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.api.v1 import allocator_pb2
    from raftalloc.client.handles.allocation import Allocation
    from raftalloc.manager.connection import Connection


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
        self._default = connection.local_default
        self._message = message
        self._options = options
        self._hostname = connection.tracked_hostname or os.uname().nodename
        self._is_left_open = is_left_open(message, options)
        self._is_local_by_default = False
        self._deadline = WaitDeadline.of(self._client, message, now=connection.thread.loop.time)
        self._guard = SelfWaitGuard(
            connection.background, message, is_decorated=is_decorated, deadline=self._deadline
        )

    async def acquire(self) -> Allocation:
        await self._place()
        try:
            return await self._submit()
        except Rejected as error:
            await self._explain(error)
            raise

    async def is_available(self) -> bool:
        """Return whether the request would be granted at once."""
        if self._is_left_open and self._default.recall(self._message, self._hostname):
            pin(self._message, HOSTNAME_KEY, self._hostname)
        return await is_available(self._connection.background, self._message)

    async def _place(self) -> None:
        message = self._message
        if self._is_left_open:
            self._is_local_by_default = await self._belongs_here()
            if self._is_local_by_default:
                pin(message, HOSTNAME_KEY, self._hostname)
        elif self._options.get("local") and needs_node(message):
            is_on_node = not depends_on_providers(message) or await self._deadline.read(
                lambda: uses_node(self._client, message)
            )
            if not is_on_node:
                unpin(message)
            elif self._connection.tracked_hostname:
                unpin(message)
                pin(message, HOSTNAME_KEY, self._hostname)

    async def _belongs_here(self) -> bool:
        known = self._default.recall(self._message, self._hostname)
        if known is not None:
            return known
        return await self._deadline.read(
            lambda: self._default.look_up(self._message, self._hostname)
        )

    async def _submit(self) -> Allocation:
        note = WAIT_NOTE.set(lambda: LOCAL_NOTE if self._is_local_by_default else "")
        try:
            return await self._guard.acquire()
        except Forbidden:
            self._default.forget()  # The question may have been refused too.
            raise
        except Rejected as error:
            if not (self._is_left_open and error.code in MISSING_CODES):
                raise
            self._default.forget()
            # A key would only replay the rejection.
            may_retry = self._is_local_by_default and not self._message.idempotency.key
            if not may_retry or await self._belongs_here():
                raise
            # The node has been removed, or has lost a kind.
            unpin(self._message)
            self._is_local_by_default = False
            return await self._guard.acquire()
        finally:
            WAIT_NOTE.reset(note)

    async def _explain(self, error: Rejected) -> None:
        """Add the placement's part to the remedy, or raise a clearer error."""
        try:
            await check_pins(self._client, self._message, self._options, error)
            if self._is_local_by_default:
                check_host_size(self._message, error)
        except Rejected as clearer:
            self._name_default(clearer)
            if self._connection.lacks_cluster:
                add_advice(clearer)
            raise
        self._name_default(error)

    def _name_default(self, error: Rejected) -> None:
        if self._is_local_by_default and error.code in PLACEMENT_CODES:
            set_remedy(error, "; ".join(filter(None, (error.remedy, LOCAL_NOTE))))
