"""Read the restrictions that raftalloc puts on nodes, which kube-scheduler cannot see.

For one namespace, a node may be:

    closed    unusable, for example because its pool is dedicated to another tenant
    limited   usable only in part, because other clients or reservations hold some of it
    avoided   usable, but better left alone
"""

import asyncio
from collections import Counter
from functools import cached_property, partial
from typing import TYPE_CHECKING

from raftalloc.api.v1 import fleet_pb2
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.client.client import Client
    from raftalloc.integrations.kubernetes.apiserver.cache import Cache
    from raftalloc.integrations.kubernetes.caches.allocations import AllocationCache
    from raftalloc.integrations.kubernetes.caches.occupancy import Occupancy
    from raftalloc.integrations.kubernetes.model.nodes import Node


class Restrictions:
    """The restrictions for one namespace at one moment.

    Attributes:
        closed: The names of the closed nodes.
        free_capacity: The amounts that further pods may use, for each limited node.
    """

    def __init__(
        self,
        nodes: Cache[Node],
        occupancy: Occupancy,
        allocations: AllocationCache,
        response: fleet_pb2.ListRestrictionsResponse,
    ) -> None:
        self._nodes = nodes
        self._occupancy = occupancy
        self._allocations = allocations
        self._response = response
        self.closed = {node.node_id for node in response.nodes if node.closed}
        self.free_capacity = {
            node.node_id: self._subtract_pods(node) for node in response.nodes if node.limited
        }

    def _subtract_pods(self, node: fleet_pb2.NodeRestriction) -> Counter[str]:
        """Return a node's limit, less the pods that count against it."""
        free = Counter(dict(node.limit))
        for pod in self._occupancy.on(node.node_id):
            allocation = self._allocations.get(pod.allocation_id)
            # The limit already excludes unmanaged pods and reserved capacity.
            if allocation and not allocation.reservation_id:
                free.subtract(pod.resources)
        return free

    def permits(self, node: str, amounts: Mapping[str, int]) -> bool:
        if node in self.closed:
            return False
        free = self.free_capacity.get(node)
        return free is None or all(free[kind] >= amount for kind, amount in amounts.items())

    def lacking_quota(self, allocation_id: int) -> set[str]:
        """Return the nodes with a limited GPU model that an allocation is not charged for."""
        models = self._response.gpu_models
        uncharged = (model for model in models if allocation_id not in model.allocation_ids)
        return {node for model in uncharged for node in model.node_ids}

    @cached_property
    def closed_pools(self) -> list[str]:
        """The pool labels that only closed nodes have. Excluding these covers future nodes too."""
        if not self._response.closed_pools:
            return []
        open_nodes = (node for node in self._nodes.items.values() if node.name not in self.closed)
        open_pools = {node.labels.get(POOL_ATTRIBUTE) for node in open_nodes}
        return sorted(set(self._response.closed_pools) - open_pools)

    @cached_property
    def avoided(self) -> set[str]:
        """The nodes that are throttled, or kept for a pending request or a group's missing pod."""
        kept_for_groups = {
            allocation.node_id
            for allocation in self._allocations.of_groups()
            if allocation.id not in self._occupancy.pods_by_allocation
            if allocation.id not in self._allocations.retained
        }
        reported = {node.node_id for node in self._response.nodes if node.avoided}
        return (kept_for_groups | reported) & self._nodes.items.keys()


class RestrictionReader:
    """Runs one read at a time, and shares it among the callers that were waiting when it began.

    A caller never joins a read that is already in progress, so its result is never stale.
    """

    def __init__(
        self,
        client: Client,
        cluster: str,
        nodes: Cache[Node],
        occupancy: Occupancy,
        allocations: AllocationCache,
    ) -> None:
        self._client = client
        self._cluster = cluster
        self._build = partial(Restrictions, nodes, occupancy, allocations)
        self._lock = asyncio.Lock()
        self._next_reads: dict[tuple[str, int], asyncio.Task[Restrictions]] = {}

    async def read(self, namespace: str, until_ms: int = 0) -> Restrictions:
        """Return the restrictions on work that ends at `until_ms`, or with 0, that has no end."""
        key = namespace, until_ms
        if key not in self._next_reads:
            self._next_reads[key] = asyncio.create_task(self._read(namespace, until_ms))
        return await self._next_reads[key]

    async def _read(self, namespace: str, until_ms: int) -> Restrictions:
        request = fleet_pb2.ListRestrictionsRequest(
            cluster=self._cluster, agent_type=namespace, until_ms=until_ms
        )
        async with self._lock:
            del self._next_reads[namespace, until_ms]
            return self._build(await self._client.fleet.list_restrictions(request))
