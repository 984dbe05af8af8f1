"""Find the pods that belong to a Service, since kube-scheduler spreads those by default."""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.apiserver.api import ApiError, Resource
from raftalloc.integrations.kubernetes.apiserver.cache import Cache
from raftalloc.integrations.kubernetes.model.placement_rules import PodSelector, project_service
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.integrations.kubernetes.apiserver.api import Api

_SERVICES: Final = Resource("api/v1", "services")
_log = get_logger(__name__)


class Services:
    """The selectors of all Services, or of none if an older ClusterRole does not allow the list."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._cache = Cache(api, _SERVICES, project_service)
        self._by_namespace: dict[str, dict[str, PodSelector]] = {}
        self.synced = self._cache.synced
        self._cache.subscribe(self._on_service)

    def _on_service(self, key: str, _old: PodSelector | None, new: PodSelector | None) -> None:
        namespace = key.partition("/")[0]
        if new:
            self._by_namespace.setdefault(namespace, {})[key] = new
        else:
            del self._by_namespace[namespace][key]
            if not self._by_namespace[namespace]:
                del self._by_namespace[namespace]

    def selects(self, namespace: str, labels: Mapping[str, str]) -> bool:
        selectors = self._by_namespace.get(namespace, {}).values()
        return any(selector.matches(namespace, labels) for selector in selectors)

    async def run(self) -> None:
        try:
            # Probe the permission first. Pod scheduling must not wait for a list that is denied.
            await self._api.get(_SERVICES.path("kube-system"))
        except ApiError as error:
            self.synced.set()
            if error.status == HTTPStatus.FORBIDDEN:
                _log.warning("a Service's pods may not be spread; allow list and watch on services")
                return
        await self._cache.run()
