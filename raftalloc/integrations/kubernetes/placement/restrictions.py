"""Reads raftalloc's restrictions on nodes, once for all the pods that ask together."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import cached_property
from typing import TYPE_CHECKING

from raftalloc.api.v1 import fleet_pb2
from raftalloc.core.model.pools import POOL_ATTRIBUTE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.integrations.kubernetes.scheduling.view import View


class Restrictions:
    """The restrictions for one namespace at one moment.

    Attributes:
        room: The amounts that further pods may use, for each node that pods do not have to themselves.
    """

    def __init__(self, view: View, response: fleet_pb2.ListRestrictionsResponse) -> None:
        self._view = view
        self._response = response
        self.closed = {each.node_id for each in response.nodes if each.closed}
        self.room = {each.node_id: self._room(each) for each in response.nodes if each.limited}

    def _room(self, node: fleet_pb2.NodeRestriction) -> Counter[str]:
        room = Counter(dict(node.limit))
        for pod in self._view.occupancy.on(node.node_id):
            allocation = self._view.allocations.get(pod.allocation_id)
            if allocation and not allocation.reservation_id:  # The limit excludes the others.
                room.subtract(pod.resources)
        return room

    def permits(self, node: str, amounts: Mapping[str, int]) -> bool:
        room = self.room.get(node)
        has_room = room is None or all(room[kind] >= n for kind, n in amounts.items())
        return has_room and node not in self.closed

    @cached_property
    def closed_pools(self) -> list[str]:
        """The pool labels that only closed nodes have. Excluding these covers future nodes too."""
        nodes = self._view.nodes.items.values() if self._response.closed_pools else ()
        in_use = {node.labels.get(POOL_ATTRIBUTE) for node in nodes if node.name not in self.closed}
        return sorted(set(self._response.closed_pools) - in_use)

    @cached_property
    def avoided(self) -> set[str]:
        """The nodes that are throttled, or kept for a waiting request or a group's missing pod."""
        allocations = self._view.allocations.of_groups()
        named = self._view.occupancy.named
        kept = {each.node_id for each in allocations if each.id not in named}
        planned = {each.node_id for each in self._response.nodes if each.avoided}
        return (kept | planned) & self._view.nodes.items.keys()


class RestrictionReader:
    """Runs one read at a time. A caller shares the next one, so its answer is never stale."""

    def __init__(self, view: View) -> None:
        self._view, self._turn = view, asyncio.Lock()
        self._next: dict[tuple[str, int], asyncio.Task[Restrictions]] = {}

    async def read(self, namespace: str, until_ms: int = 0) -> Restrictions:
        if (namespace, until_ms) not in self._next:
            self._next[namespace, until_ms] = asyncio.create_task(self._read(namespace, until_ms))
        return await self._next[namespace, until_ms]

    async def _read(self, namespace: str, until_ms: int) -> Restrictions:
        request = fleet_pb2.ListRestrictionsRequest(
            cluster=self._view.cluster, agent_type=namespace, until_ms=until_ms
        )
        async with self._turn:
            del self._next[namespace, until_ms]
            return Restrictions(
                self._view, await self._view.client.fleet.list_restrictions(request)
            )
