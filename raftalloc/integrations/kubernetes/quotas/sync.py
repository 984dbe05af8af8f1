"""Keep a namespace's ResourceQuotas and its raftalloc quota in step, in one direction.

The namespace's label `raftalloc.io/quota-owner` names the side whose limits count. The other side is
overwritten:

    kubernetes   *import*: the namespace's ResourceQuotas set the limits of its raftalloc quota
    raftalloc    *export*: the quota's limits are *published* as one ResourceQuota

A published ResourceQuota is never read as a source.

Limits are raised by *margins*, for the usage that only the overwritten side counts (see `margins`).
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.stubs.quotas import preview_edit
from raftalloc.core.model.quantities import format_quantity
from raftalloc.errors import Forbidden, InvalidRequest, Rejected
from raftalloc.integrations.kubernetes.apiserver.api import RESOURCE_QUOTAS, Resource
from raftalloc.integrations.kubernetes.apiserver.cache import Cache
from raftalloc.integrations.kubernetes.model.naming import PUBLISHED_NAME
from raftalloc.integrations.kubernetes.quotas import mapping as quota_mapping
from raftalloc.integrations.kubernetes.quotas.margins import Margins, measure_margins
from raftalloc.integrations.kubernetes.runtime.controller import run_components
from raftalloc.integrations.kubernetes.runtime.workqueue import WorkQueue

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftalloc.integrations.kubernetes.apiserver.api import Object
    from raftalloc.integrations.kubernetes.apiserver.events import Recorder
    from raftalloc.integrations.kubernetes.caches.view import View

NAMESPACES: Final = Resource("api/v1", "namespaces")
OWNER: Final = "raftalloc.io/quota-owner"
KUBERNETES: Final = "kubernetes"
RAFTALLOC: Final = "raftalloc"
PUBLISHED_LABELS: Final = {"app.kubernetes.io/managed-by": "raftalloc"}
POLL_SECONDS: Final = 3.0
_ROOT: Final = "root"
_DEFAULT: Final = "default"


@dataclass(frozen=True, slots=True)
class _Namespace:
    uid: str
    owner: str
    is_terminating: bool


@dataclass(frozen=True, slots=True)
class _ResourceQuota:
    uid: str
    hard: Mapping[str, str]
    is_scoped: bool
    is_published: bool


def _project_namespace(body: Object) -> _Namespace:
    metadata = body["metadata"]
    owner = {**metadata.get("annotations", {}), **metadata.get("labels", {})}.get(OWNER, "")
    return _Namespace(metadata["uid"], owner, "deletionTimestamp" in metadata)


def _project_resource_quota(body: Object) -> _ResourceQuota:
    metadata = body["metadata"]
    spec = body.get("spec", {})
    is_labelled = PUBLISHED_LABELS.items() <= metadata.get("labels", {}).items()
    return _ResourceQuota(
        uid=metadata["uid"],
        hard=spec.get("hard", {}),
        is_scoped=bool(spec.get("scopes") or spec.get("scopeSelector", {}).get("matchExpressions")),
        is_published=is_labelled and metadata["name"] == PUBLISHED_NAME,
    )


class QuotaSync:
    """A controller component. A namespace's quota has the namespace's name.

    Namespaces and ResourceQuotas are watched, and a change adds its namespace to `_queue`. The
    raftalloc side is polled: `_poller` refreshes `_tree` and `_margins`, and then adds every namespace
    that has an owner. For each queued namespace, `_reconcile` compares the sides and writes any change.
    """

    def __init__(self, view: View, recorder: Recorder) -> None:
        api = view.api
        self._api = api
        self._view = view
        self._client = view.client
        self._recorder = recorder
        self._margins: Mapping[str, Margins] = {}
        self._namespaces = Cache(api, NAMESPACES, _project_namespace)
        self._resource_quotas = Cache(api, RESOURCE_QUOTAS, _project_resource_quota)
        self._queue = WorkQueue("quotas", self._reconcile, workers=4)
        self._poller = WorkQueue("quota tree", self._poll)
        self._by_namespace: dict[str, dict[str, _ResourceQuota]] = {}
        self._tree: dict[str, quotas_pb2.QuotaUsage] = {}
        """The configured quotas. Empty unless the last poll succeeded."""
        self._namespaces.subscribe(lambda name, _old, _new: self._queue.add(name))
        self._resource_quotas.subscribe(self._on_resource_quota)

    async def run(self) -> None:
        """Work until cancelled."""
        self._poller.add(_ROOT)  # The poller's only key, which each poll schedules again.
        await run_components([self._namespaces, self._resource_quotas, self._queue, self._poller])

    def _on_resource_quota(
        self, key: str, _old: _ResourceQuota | None, new: _ResourceQuota | None
    ) -> None:
        namespace, _, name = key.partition("/")
        siblings = self._by_namespace.setdefault(namespace, {})
        if new is not None:
            siblings[name] = new
        else:
            del siblings[name]
            if not siblings:
                del self._by_namespace[namespace]
        self._queue.add(namespace)

    async def _poll(self, key: str) -> None:
        """Read the quota tree, if any namespace needs it, and check those namespaces again."""
        await self._namespaces.synced.wait()
        tree = {}
        try:
            if any(namespace.owner for namespace in self._namespaces.items.values()):
                self._margins = await measure_margins(self._view)
                response = await self._client.quotas.list_quotas()
                tree = {quota.agent_type: quota for quota in response.quotas}
        finally:
            self._tree = tree
        for name, namespace in self._namespaces.items.items():
            if namespace.owner:
                self._queue.add(name)
        self._poller.add_after(key, POLL_SECONDS)

    async def _reconcile(self, name: str) -> None:
        await self._namespaces.synced.wait()
        await self._resource_quotas.synced.wait()
        namespace = self._namespaces.items.get(name)
        # Deleting a namespace deletes its ResourceQuotas, which must not lift the quota's limits.
        if namespace is None or namespace.is_terminating:
            return
        if namespace.owner not in ("", KUBERNETES, RAFTALLOC):
            problem = f"{OWNER} is {namespace.owner!r:.70}; use {KUBERNETES} or {RAFTALLOC}"
            self._record(name, "InvalidQuotaOwner", problem)
            return
        if namespace.owner != RAFTALLOC:
            await self._publish(name, {})  # Delete any ResourceQuota that was published earlier.
        if not (namespace.owner and self._tree):
            return  # The next successful poll adds a namespace with an owner again.
        if namespace.owner == KUBERNETES:
            await self._import(name)
        else:
            await self._export(name)

    async def _import(self, name: str) -> None:
        """Copy the namespace's ResourceQuotas to its raftalloc quota."""
        if name in (_ROOT, _DEFAULT):
            problem = f"the quota {name} also limits other namespaces and agents"
            self._record(name, "QuotaConflict", f"{problem}; use another namespace or owner")
            return
        sources = {
            source: quota
            for source, quota in self._by_namespace.get(name, {}).items()
            if not quota.is_published
        }
        if scoped := sorted(source for source, quota in sources.items() if quota.is_scoped):
            message = f"only Kubernetes enforces ResourceQuotas with scopes: {', '.join(scoped)}"
            self._record(name, "QuotaScopeIgnored", message)
        hard = [quota.hard for quota in sources.values() if not quota.is_scoped]
        classes = self._view.claims.devices.gpu_classes
        rounding = self._margins.get(name, Margins()).rounding
        limits = quota_mapping.import_limits(hard, rounding, classes)
        if limits == quota_mapping.configured_limits(self._tree.get(name)):
            return
        try:
            definition, existing = await preview_edit(self._client.quotas, name, {})
            if existing is None or existing.implicit:
                # Without a configured quota, the default quota limited these pods. Keep it so.
                definition.parent = _DEFAULT
            quota_mapping.replace_limits(definition, limits)
            await self._client.quotas.apply_quotas(
                quotas_pb2.ApplyQuotasRequest(nodes=[definition])
            )
            request = quotas_pb2.GetQuotaUsageRequest(agent_type=name)
            applied = (await self._client.quotas.get_quota_usage(request)).quota
        except (Rejected, InvalidRequest, Forbidden) as error:
            # A concurrent change needs no event. The work queue retries after any of these errors.
            if not (isinstance(error, Rejected) and error.code == "QUOTA_CHANGED"):
                self._record(name, "QuotaRejected", f"cannot set the quota {name}: {error}")
            raise
        if self._tree:
            self._tree[name] = applied
        stated = quota_mapping.import_limits(hard, gpu_classes=classes)
        message = f"the quota {name} now limits {_describe(stated)}"
        self._record(name, "QuotaImported", message, warning=False)

    async def _export(self, name: str) -> None:
        """Publish the namespace's effective raftalloc limits as a ResourceQuota."""
        if name not in self._tree:
            remedy = f"run `raftalloc quota set {name} cpu=...`"
            self._record(name, "QuotaMissing", f"no quota {name} is configured; {remedy}")
        await self._publish(name, quota_mapping.effective_limits(self._ancestry(name)))

    def _ancestry(self, name: str) -> Iterator[quotas_pb2.QuotaUsage]:
        """Yield the namespace's quota, or the default quota if it has none, and then its ancestors."""
        quota = self._tree.get(name) or self._tree.get(_DEFAULT)
        while quota is not None:
            yield quota
            quota = self._tree.get(quota.parent)

    async def _publish(self, name: str, limits: quota_mapping.Limits) -> None:
        """Make the published ResourceQuota hold `limits`, or delete it if there are none."""
        path = RESOURCE_QUOTAS.path(name, PUBLISHED_NAME)
        current = self._by_namespace.get(name, {}).get(PUBLISHED_NAME)
        # Kubernetes counts gated pods too. Without a margin for them, two incomplete groups could
        # fill the ResourceQuota, and neither could create its remaining pods.
        gated = self._margins.get(name, Margins()).gated
        with_margin = {kind: limit + gated[kind] for kind, limit in limits.items()}
        hard = quota_mapping.export_limits(with_margin)
        if current is not None and not current.is_published:
            if hard:
                problem = f"the ResourceQuota {PUBLISHED_NAME} belongs to another manager"
                self._record(name, "QuotaConflict", f"{problem}; delete it or give it another name")
            return
        if not hard:
            if current is not None:
                await self._api.delete(path, uid=current.uid)
            return
        if current is None:
            metadata = {"name": PUBLISHED_NAME, "labels": PUBLISHED_LABELS}
            body = {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": metadata}
            await self._api.apply(path, {**body, "spec": {"hard": hard}})
        elif quota_mapping.is_same_hard(current.hard, hard):
            return
        else:
            await self._api.patch(path, {"spec": {"hard": {"$patch": "replace", **hard}}})
        message = f"the ResourceQuota {PUBLISHED_NAME} now limits {_describe(limits)}"
        self._record(name, "QuotaPublished", message, warning=False)

    def _record(self, name: str, reason: str, message: str, *, warning: bool = True) -> None:
        if namespace := self._namespaces.items.get(name):
            # With `namespace`, the event shows in `kubectl events -n NAME`.
            reference = {"apiVersion": "v1", "kind": "Namespace", "name": name, "namespace": name}
            self._recorder.record(
                {**reference, "uid": namespace.uid}, reason, message, warning=warning
            )


def _describe(limits: quota_mapping.Limits) -> str:
    amounts = (
        f"{kind}={limit if kind == quota_mapping.ALLOCATIONS else format_quantity(kind, limit)}"
        for kind, limit in sorted(limits.items())
    )
    return ", ".join(amounts) or "nothing"
