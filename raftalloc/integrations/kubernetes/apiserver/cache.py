"""A local copy of a Kubernetes collection, kept current by listing and watching."""

import asyncio
from contextlib import aclosing
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.apiserver.api import ApiError
from raftalloc.integrations.kubernetes.runtime.workqueue import backoff_seconds
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from raftalloc.integrations.kubernetes.apiserver.api import Api, Object, Resource


_EXPIRED: Final = (HTTPStatus.GONE, HTTPStatus.GATEWAY_TIMEOUT)
"""Routine ends of a watch: its resourceVersion is too old (410) or too new (504) for the server."""
_log = get_logger(__name__)


class Cache[T]:
    """Holds `project(object)` for each object of a resource, in all namespaces.

    Attributes:
        items: The values by "namespace/name", or by name for a cluster-wide resource.
        synced: Set once the first list is complete.
        problem: The reason why the copy may be stale, or "".
        lists: The number of complete lists so far.
        amend: Completes a key's value from other caches, each time it is stored or removed.
    """

    def __init__(
        self,
        api: Api,
        resource: Resource,
        project: Callable[[Object], T | None],
        *,
        labels: str = "",
        fields: str = "",
    ) -> None:
        """`project` keeps the fields of interest, or returns None to ignore the object.

        It must not raise. The selectors are written as for kubectl.
        """
        self._api = api
        self._resource = resource
        self._project = project
        selectors = {"labelSelector": labels, "fieldSelector": fields}
        self._selectors = {name: value for name, value in selectors.items() if value}
        self._listeners: list[Callable[[str, T | None, T | None], None]] = []
        self._version = ""  # The resourceVersion to watch from, or "" if a list is needed.
        self.items: dict[str, T] = {}
        self.synced = asyncio.Event()
        self.problem = f"{resource.plural} are not listed yet"
        self.lists = 0
        self.plural = resource.plural
        self.amend: Callable[[str, T | None], T | None] = lambda _key, value: value

    def subscribe(self, listener: Callable[[str, T | None, T | None], None]) -> None:
        """Call `listener(key, old, new)` after each change of a value. None means absent."""
        self._listeners.append(listener)

    async def run(self) -> None:
        """Follow the collection until cancelled."""
        failures = 0
        while True:
            try:
                if not self._version:
                    await self._list()
                await self._watch()
                failures = 0
                self.problem = ""
            except ApiError as error:
                # After an outage the server may have lost changes, so always list again.
                self._version = ""
                if not self.problem:  # The last attempt succeeded.
                    failures = 0
                failures += 1
                self.problem = f"cannot watch {self._resource.plural}: {error}"
                log = _log.info if error.status in _EXPIRED else _log.warning
                log("watch interrupted", resource=self._resource.plural, error=str(error))
            await asyncio.sleep(backoff_seconds(failures))

    async def run_if_permitted(self, consequence: str) -> None:
        """Like `run`, but stay empty, with a warning, if an older ClusterRole does not allow the list."""
        try:
            await self._list()
        except ApiError as error:
            self._version = ""
            self.synced.set()  # Pod scheduling must not wait for it.
            if error.status == HTTPStatus.FORBIDDEN:
                _log.warning(f"{consequence}; allow list and watch on {self._resource.plural}")
                return
        await self.run()

    async def try_list(self) -> bool:
        """Fill the cache, waiting out any outage. Return False if the resource is absent or forbidden."""
        failures = 0
        while not self.lists:
            try:
                await self._list()
            except ApiError as error:
                if error.status in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
                    return False
                failures += 1
                _log.warning("list failed", resource=self.plural, error=str(error))
                await asyncio.sleep(backoff_seconds(failures))
        return True

    async def _list(self) -> None:
        listed: dict[str, T | None] = {}
        async for page in self._api.list(self._resource.path(), self._selectors):
            listed.update((object_key(body), self._project(body)) for body in page["items"])
            self._version = page["metadata"]["resourceVersion"]
        for key in self.items.keys() - listed.keys():
            self.store(key, None)
        for key, value in listed.items():
            self.store(key, value)
        self.lists += 1
        self.problem = ""
        self.synced.set()

    async def _watch(self) -> None:
        watch = self._api.watch(self._resource.path(), self._selectors, self._version)
        async with aclosing(watch) as events:
            async for kind, body in events:
                self._version = body["metadata"]["resourceVersion"]
                if kind == "DELETED":
                    self.store(object_key(body), None)
                elif kind != "BOOKMARK":
                    self.store(object_key(body), self._project(body))

    def refresh(self, keys: Iterable[str]) -> None:
        """Amend the values of those keys that are present again."""
        for key in list(keys):
            if key in self.items:
                self.store(key, self.items[key])

    def store(self, key: str, new: T | None) -> None:
        """Replace a value, and notify the listeners if it differs."""
        new = self.amend(key, new)
        old = self.items.get(key)
        if new is None:
            self.items.pop(key, None)
        else:
            self.items[key] = new
        if new != old:
            for listener in self._listeners:
                listener(key, old, new)


class NamespaceIndex[T]:
    """The values of a cache by namespace."""

    def __init__(self, cache: Cache[T]) -> None:
        self.cache = cache
        self._by_namespace: dict[str, dict[str, T]] = {}
        cache.subscribe(self._on_change)

    def _on_change(self, key: str, _old: T | None, new: T | None) -> None:
        namespace = key.partition("/")[0]
        if new is not None:
            self._by_namespace.setdefault(namespace, {})[key] = new
            return
        del self._by_namespace[namespace][key]
        if not self._by_namespace[namespace]:
            del self._by_namespace[namespace]

    def of(self, namespace: str) -> Collection[T]:
        return self._by_namespace.get(namespace, {}).values()


def object_key(body: Object) -> str:
    """Return "namespace/name", or the name of a cluster-wide object."""
    metadata = body["metadata"]
    return "/".join(filter(None, (metadata.get("namespace"), metadata["name"])))
