"""Follow the LimitRanges and ResourceQuotas, which decide whether a new pod is created."""

import asyncio
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.apiserver.api import RESOURCE_QUOTAS, Resource
from raftalloc.integrations.kubernetes.apiserver.cache import Cache, NamespaceIndex
from raftalloc.integrations.kubernetes.model import admission

if TYPE_CHECKING:
    from raftalloc.integrations.kubernetes.apiserver.api import Api, Object

_LIMIT_RANGES: Final = Resource("api/v1", "limitranges")


class Admission:
    """The objects that the API server applies to new pods. Any that the role cannot list are left out."""

    def __init__(self, api: Api) -> None:
        self._limit_ranges = NamespaceIndex(
            Cache(api, _LIMIT_RANGES, admission.project_limit_range)
        )
        self.quotas = NamespaceIndex(Cache(api, RESOURCE_QUOTAS, admission.project_resource_quota))
        self._caches = (self._limit_ranges.cache, self.quotas.cache)

    def apply(self, template: Object) -> Object:
        """Return a pod with the defaults of its namespace."""
        spec = template["spec"]
        limit_ranges = self._limit_ranges.of(template["metadata"]["namespace"])
        return {**template, "spec": admission.add_defaults(spec, limit_ranges)}

    async def synced(self) -> None:
        for cache in self._caches:
            await cache.synced.wait()

    async def run(self) -> None:
        consequence = "a Job may be resumed before its needs are known"
        async with asyncio.TaskGroup() as tasks:
            for cache in self._caches:
                tasks.create_task(cache.run_if_permitted(consequence))
