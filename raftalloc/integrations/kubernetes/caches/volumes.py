"""Follow the PersistentVolumeClaims, without which kube-scheduler gives a pod no node."""

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.integrations.kubernetes.apiserver.api import ApiError, Resource
from raftalloc.integrations.kubernetes.apiserver.cache import Cache
from raftalloc.integrations.kubernetes.model.node_filter import parse_selector

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from raftalloc.integrations.kubernetes.apiserver.api import Api, Object
    from raftalloc.integrations.kubernetes.model.nodes import Node
    from raftalloc.integrations.kubernetes.model.pods import Pod

_CLAIMS: Final = Resource("api/v1", "persistentvolumeclaims")
_VOLUMES: Final = Resource("api/v1", "persistentvolumes")
_CLASSES: Final = Resource("apis/storage.k8s.io/v1", "storageclasses")
_OLD_CLASS_ANNOTATION: Final = "volume.beta.kubernetes.io/storage-class"


class _Claim(NamedTuple):
    is_bound: bool
    storage_class: str
    volume: str


def project_claim(body: Object) -> _Claim | None:
    metadata = body["metadata"]
    if "deletionTimestamp" in metadata:
        return None
    annotated_class = metadata.get("annotations", {}).get(_OLD_CLASS_ANNOTATION)
    is_bound = body.get("status", {}).get("phase") == "Bound"
    storage_class = annotated_class or body["spec"].get("storageClassName", "")
    return _Claim(is_bound, storage_class, body["spec"].get("volumeName", ""))


def _awaits_consumer(body: Object) -> bool:
    return body.get("volumeBindingMode") == "WaitForFirstConsumer"


class Volumes:
    """The claims, and for each StorageClass whether it binds a claim only once a pod uses it."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self.claims = Cache(api, _CLAIMS, project_claim)
        self.classes = Cache(api, _CLASSES, _awaits_consumer)

    def find_problem(self, pods: Iterable[Pod]) -> str:
        """Describe the first claim that gated pods cannot use, or return "" if none is known."""
        if not (self.claims.lists and self.classes.lists):
            return ""
        for pod in pods:
            for name in pod.gated.volume_claims if pod.gated else ():
                claim = self.claims.items.get(f"{pod.namespace}/{name}")
                if claim is None:
                    return f"PersistentVolumeClaim {name} is missing or being deleted; create it"
                if not (claim.is_bound or self.classes.items.get(claim.storage_class)):
                    return f"PersistentVolumeClaim {name} is not bound; see its events"
        return ""

    async def is_usable_on(self, key: str, nodes: Collection[Node]) -> bool:
        """Return whether a claim is known to have a volume that any pod can use on all these nodes."""
        claim = self.claims.items.get(key)
        if not (claim and claim.is_bound and claim.volume):
            return False
        try:
            volume = await self._api.get(_VOLUMES.path(name=claim.volume))
        except ApiError:
            return False
        if volume is None or "ReadWriteOncePod" in volume["spec"].get("accessModes", ()):
            return False
        required = volume["spec"].get("nodeAffinity", {}).get("required", {})
        selector = parse_selector({}, required.get("nodeSelectorTerms", ()))
        return all(selector.matches(node.labels) for node in nodes)

    async def synced(self) -> None:
        await self.claims.synced.wait()
        await self.classes.synced.wait()

    async def run(self) -> None:
        consequence = "a pod whose volume is missing may take quota"
        async with asyncio.TaskGroup() as tasks:
            for cache in (self.claims, self.classes):
                tasks.create_task(cache.run_if_permitted(consequence))
