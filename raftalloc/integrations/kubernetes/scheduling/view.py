"""The connections and caches that node discovery and pod scheduling share."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.core.model.rules import RULES_3
from raftalloc.integrations.kubernetes.apiserver.api import NODES, PODS
from raftalloc.integrations.kubernetes.apiserver.cache import Cache, object_key
from raftalloc.integrations.kubernetes.model.nodes import project_node
from raftalloc.integrations.kubernetes.model.pods import Pod, project_pod
from raftalloc.integrations.kubernetes.placement.occupancy import Occupancy
from raftalloc.integrations.kubernetes.placement.restrictions import RestrictionReader
from raftalloc.integrations.kubernetes.placement.services import Services
from raftalloc.integrations.kubernetes.runtime.controller import run_components
from raftalloc.integrations.kubernetes.scheduling.allocations import AllocationCache
from raftalloc.integrations.kubernetes.workloads.jobs import Jobs

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.integrations.kubernetes.apiserver.api import Api, Object


class View:
    """The nodes and pods of the Kubernetes cluster named `cluster`, and their allocations."""

    def __init__(self, client: Client, api: Api, cluster: str) -> None:
        self.client = client
        self.api = api
        self.cluster = cluster
        self.nodes = Cache(api, NODES, project_node)
        self.pods: Cache[Pod] = Cache(api, PODS, self.project_pod)
        self.occupancy = Occupancy(self.pods)
        self.services = Services(api)
        self.restrictions = RestrictionReader(self)
        self.jobs = Jobs(api, cluster, self.pods)
        self.pins = True
        """Whether the cluster's rules are too old for an allocation to follow its pod."""
        self.allocations = AllocationCache(client, cluster)

    def project_pod(self, body: Object) -> Pod | None:
        return project_pod(body, self.cluster, self.pods.items.get(object_key(body)))

    async def check_rules(self) -> None:
        if self.pins and (await self.client.admin.status()).rules_version >= RULES_3:
            self.pins = False

    @property
    def problem(self) -> str:
        """The reason why a cache may be stale, or ""."""
        return self.nodes.problem or self.pods.problem or self.allocations.follower.problem

    async def synced(self) -> None:
        """Wait until every cache has been filled once."""
        for source in (self.nodes, self.pods, self.jobs, self.services, self.allocations.follower):
            await source.synced.wait()

    async def run(self) -> None:
        await run_components(
            [self.nodes, self.pods, self.jobs, self.services, self.allocations.follower]
        )
