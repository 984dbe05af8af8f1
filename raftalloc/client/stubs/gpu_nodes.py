"""Read the fleet's GPU nodes for the requests that name GPU memory."""

from __future__ import annotations

import asyncio
import copy
from typing import TYPE_CHECKING, Final, TypeVar

from raftalloc.client import gpu_memory
from raftalloc.client.rpc.retry import loop_time
from raftalloc.errors import Forbidden

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from raftalloc.api.v1 import allocator_pb2, fleet_pb2, types_pb2

Demand = TypeVar("Demand", bound="gpu_memory.Demand")

_SMALL_FLEET: Final = 100
_REUSE_S: Final = 10.0
"""How long the listing of a larger fleet is reused, because it costs far more than a request."""


class GpuNodes:
    """Applies `client.gpu_memory` to requests. Concurrent requests share a listing."""

    def __init__(self, list_nodes: Callable[[], AsyncIterator[fleet_pb2.Node]]) -> None:
        self._list_nodes = list_nodes
        self._nodes: list[fleet_pb2.Node] = []
        self._valid_until = 0.0
        self._listings_started = 0
        self._listings_done = 0
        self._listing = asyncio.Lock()

    async def resolve(self, request: Demand) -> Demand:
        """Return the request to send, which is a copy if it names GPU memory."""
        if not gpu_memory.names_memory(request):
            return request
        await self._refresh()
        resolved = copy.copy(request)
        gpu_memory.resolve(resolved, self._nodes)
        return resolved

    def reword(
        self, request: allocator_pb2.AllocateRequest, rejection: types_pb2.Rejection
    ) -> None:
        """Blame the size that the caller asked for, instead of the constraints and models that stand for it."""
        if rejection.code == "UNSATISFIABLE" and (
            wording := gpu_memory.describe_shortage(request, self._nodes)
        ):
            rejection.field = "resources.gpu"
            rejection.message, rejection.remedy = wording
        elif (rejection.code, rejection.field) == (
            "NO_CAPACITY",
            "gpu_models",
        ) and not request.gpu_models:
            rejection.field = "resources.gpu"
            rejection.remedy = "set `wait` to queue the request; otherwise request less"

    async def _refresh(self) -> None:
        started_before = self._listings_started
        async with self._listing:
            if self._listings_done > started_before or loop_time() < self._valid_until:
                return
            self._listings_started += 1
            try:
                nodes = [node async for node in self._list_nodes()]
            except Forbidden:  # The unresolved request is safe.
                nodes = []
            self._nodes = [node for node in nodes if node.devices]
            self._listings_done = self._listings_started
            self._valid_until = loop_time() + _REUSE_S if len(nodes) > _SMALL_FLEET else 0.0
