"""Find the pods that belong to a Service, since kube-scheduler spreads those by default."""

from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.apiserver.api import Resource
from raftalloc.integrations.kubernetes.apiserver.cache import Cache, NamespaceIndex
from raftalloc.integrations.kubernetes.model.placement_rules import project_service

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.integrations.kubernetes.apiserver.api import Api

_SERVICES: Final = Resource("api/v1", "services")


class Services:
    """The selectors of all Services, or of none if an older ClusterRole does not allow the list."""

    def __init__(self, api: Api) -> None:
        self._selectors = NamespaceIndex(Cache(api, _SERVICES, project_service))
        self.synced = self._selectors.cache.synced

    def selects(self, namespace: str, labels: Mapping[str, str]) -> bool:
        selectors = self._selectors.of(namespace)
        return any(selector.matches(namespace, labels) for selector in selectors)

    async def run(self) -> None:
        await self._selectors.cache.run_if_permitted("a Service's pods may not be spread")
