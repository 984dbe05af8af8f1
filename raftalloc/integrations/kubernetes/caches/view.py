"""The connections and caches that node discovery and pod scheduling share."""

from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.integrations.kubernetes.apiserver.api import NODES, PODS
from raftalloc.integrations.kubernetes.apiserver.cache import Cache, object_key
from raftalloc.integrations.kubernetes.caches.allocations import AllocationCache
from raftalloc.integrations.kubernetes.caches.claims import Claims
from raftalloc.integrations.kubernetes.caches.jobs import Jobs
from raftalloc.integrations.kubernetes.caches.occupancy import Occupancy
from raftalloc.integrations.kubernetes.caches.restrictions import RestrictionReader
from raftalloc.integrations.kubernetes.caches.services import Services
from raftalloc.integrations.kubernetes.caches.volumes import Volumes
from raftalloc.integrations.kubernetes.model.nodes import project_node
from raftalloc.integrations.kubernetes.model.pods import Pod, project_pod
from raftalloc.integrations.kubernetes.runtime.controller import run_components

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
        self.claims = Claims(api, self.nodes, self.pods)
        self.occupancy = Occupancy(self.pods)
        self.services = Services(api)
        self.volumes = Volumes(api)
        self.allocations = AllocationCache(client, cluster)
        self.restrictions = RestrictionReader(
            client, cluster, self.nodes, self.occupancy, self.allocations
        )
        self.jobs = Jobs(api, cluster, self.pods, self.claims)
        self._reassigned: dict[str, int] = {}
        """The allocation IDs that replace those recorded on pods, by pod UID."""
        self.pods.subscribe(self._on_pod)

    def project_pod(self, body: Object) -> Pod | None:
        pod = project_pod(body, self.cluster, self.pods.items.get(object_key(body)))
        if pod and pod.uid in self._reassigned:
            return replace(pod, allocation_id=self._reassigned[pod.uid])
        return pod

    def reassign(self, pod: Pod, allocation_id: int) -> None:
        """Give a pod an allocation of its own agent, since a member's record of the lost one is immutable."""
        current = self.pods.items.get(pod.key)
        if current and current.uid == pod.uid:
            self._reassigned[pod.uid] = allocation_id
            self.pods.store(pod.key, replace(current, allocation_id=allocation_id))

    def _on_pod(self, _key: str, old: Pod | None, new: Pod | None) -> None:
        if old and (new is None or new.uid != old.uid):
            self._reassigned.pop(old.uid, None)

    @property
    def problem(self) -> str:
        """The reason why the nodes, pods or allocations may be stale, or "".

        It does not cover `jobs`, `claims`, `services` and `volumes`.
        """
        return self.nodes.problem or self.pods.problem or self.allocations.follower.problem

    async def synced(self) -> None:
        """Wait until every cache has been filled once."""
        for source in (self.nodes, self.pods, self.jobs, self.services, self.allocations.follower):
            await source.synced.wait()
        await self.volumes.synced()
        await self.claims.synced.wait()

    async def run(self) -> None:
        follower = self.allocations.follower
        await run_components(
            [self.nodes, self.pods, self.jobs, self.services, self.volumes, self.claims, follower]
        )
