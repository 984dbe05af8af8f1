"""Read the fleet's GPU nodes for the requests whose GPU memory the client must convert."""

from __future__ import annotations

import asyncio
import copy
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeVar, cast

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, pools_pb2
from raftalloc.client import gpu_memory
from raftalloc.client.rpc.newer_terms import TermsCheck
from raftalloc.client.rpc.retry import check_timeout, loop_time
from raftalloc.client.rpc.status import UnknownMethod
from raftalloc.errors import Forbidden, Unavailable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from raftalloc.api.v1 import types_pb2
    from raftalloc.client.rpc.retry import Caller

Demand = TypeVar("Demand", bound="gpu_memory.Demand")

_SMALL_FLEET: Final = 100
_REUSE_S: Final = 10.0
"""How long the listing of a larger fleet is reused, because it costs far more than a request."""
_NODE_ID_RULES: Final = 3
"""Older rules ignore a constraint that excludes a node by its ID."""
_SIZE_RULES: Final = 6
"""Older rules reject the field `gpu_memory_mib`."""
_LIST_POOLS: Final = "/raftalloc.api.v1.Pools/ListPools"


class GpuNodes:
    """Applies `client.gpu_memory` to requests. Concurrent requests share a listing."""

    def __init__(
        self, caller: Caller, list_nodes: Callable[[], AsyncIterator[fleet_pb2.Node]]
    ) -> None:
        self._caller = caller
        self._list_nodes = list_nodes
        self._rules = TermsCheck(caller)
        self._places_sizes = False
        self._checks_done = 0
        self._checking = asyncio.Lock()
        self._nodes: list[fleet_pb2.Node] = []
        self._valid_until = 0.0
        self._listings_started = 0
        self._listings_done = 0
        self._listing = asyncio.Lock()

    async def resolve(self, request: Demand, timeout: float | None = None) -> Demand:
        """Return the request to send, which is a copy if the cluster needs its GPU memory converted."""
        if not gpu_memory.names_memory(request) or _must_repeat_exactly(request):
            return request
        seconds = self._caller.timeout if timeout is None else check_timeout(timeout)
        try:
            async with asyncio.timeout(seconds):
                if gpu_memory.has_size(request) and not await self._check_rules(seconds):
                    assert isinstance(request, allocator_pb2.AllocateRequest)
                    request = cast("Demand", gpu_memory.for_older_rules(request))
                if not gpu_memory.constrains_memory(request):
                    return request
                return await self._select_cards(request, seconds)
        except TimeoutError:
            message = self._caller.with_remedy("timed out before the request was sent")
            raise Unavailable(message) from None

    async def _check_rules(self, seconds: float) -> bool:
        """Return whether the cluster places sizes by itself. Concurrent requests share the answer."""
        checks_before = self._checks_done
        async with self._checking:
            if self._checks_done == checks_before:
                self._places_sizes = await self._rules.has_rules(_SIZE_RULES, seconds)
                self._checks_done += 1
        return self._places_sizes

    async def _select_cards(self, request: Demand, seconds: float) -> Demand:
        await self._refresh()
        resolved = copy.copy(request)
        gpu_memory.resolve(resolved, self._nodes)
        excludes_nodes = _count_node_constraints(resolved) > _count_node_constraints(request)
        if excludes_nodes and not await self._rules.has_rules(_NODE_ID_RULES, seconds):
            return copy.copy(request)  # This is always safe: it tests the smallest card of a node.
        return resolved

    async def resolve_size(
        self, request: allocator_pb2.AllocateRequest, timeout: float | None
    ) -> allocator_pb2.AllocateRequest:
        """Resolve a request only if it has a size, for the calls that must not pause to list nodes."""
        return await self.resolve(request, timeout) if gpu_memory.has_size(request) else request

    def reword(
        self, request: allocator_pb2.AllocateRequest, rejection: types_pb2.Rejection
    ) -> None:
        """Blame the size that the caller asked for, instead of the constraints and models that stand for it."""
        if request.gpu_memory_mib and not self._places_sizes:
            request = gpu_memory.for_older_rules(request)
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
            nodes = []
            with suppress(Forbidden, UnknownMethod):  # Release 0.1.0 cannot list pools.
                nodes = [node async for node in self._list_nodes()]
                nodes += await self._list_templates()
            self._nodes = [node for node in nodes if node.devices]
            self._listings_done = self._listings_started
            self._valid_until = loop_time() + _REUSE_S if len(nodes) > _SMALL_FLEET else 0.0

    async def _list_templates(self) -> list[fleet_pb2.Node]:
        """Return a node without an ID for each elastic pool, so that a request can make it grow."""
        response = await self._caller.read(
            _LIST_POOLS, pools_pb2.ListPoolsRequest(), pools_pb2.ListPoolsResponse, timeout=None
        )
        templates = []
        for spec in (pool.spec for pool in response.pools):
            node = fleet_pb2.Node(attributes={**spec.elastic.attributes, "pool": spec.name})
            for model in spec.elastic.devices:
                node.devices.add(model=model)
            templates.append(node)
        return templates


def _must_repeat_exactly(demand: gpu_memory.Demand) -> bool:
    """Return whether a demand has a key and no size. Its retry must not depend on the fleet."""
    has_size = gpu_memory.has_size(demand)
    idempotency = getattr(demand, "idempotency", None)
    return not has_size and idempotency is not None and bool(idempotency.key)


def _count_node_constraints(demand: gpu_memory.Demand) -> int:
    roles = demand.terms.roles if isinstance(demand, allocator_pb2.AllocateRequest) else ()
    own = sum(each.key == "node_id" for each in demand.constraints)
    return own + sum(map(_count_node_constraints, roles))
