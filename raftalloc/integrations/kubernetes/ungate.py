"""Hand waiting pods and Jobs back to Kubernetes, once no controller runs.

Pods and Job templates lose the controller's scheduling gate, and the Jobs that were suspended for
raftalloc are resumed. `find_waiting` plans the changes, and `apply_changes` makes them.
"""

import asyncio
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.apiserver.api import JOBS, PODS, ApiError, Resource
from raftalloc.integrations.kubernetes.model import naming
from raftalloc.integrations.kubernetes.model.jobs import true_conditions

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.integrations.kubernetes.apiserver.api import Api, Object

_WITHOUT_GATE: Final = {"spec": {"schedulingGates": [{"$patch": "delete", "name": naming.GATE}]}}
_OTHER_WORKLOADS: Final = (
    *(Resource("apis/apps/v1", plural) for plural in ("deployments", "statefulsets", "daemonsets")),
    Resource("apis/batch/v1", "cronjobs"),
)


@dataclass(frozen=True, slots=True)
class Change:
    """The patches for one object, as (path, body) in order."""

    name: str
    action: str
    patches: list[tuple[str, Object]]


@dataclass(slots=True)
class Plan:
    """The changes, and the workloads whose templates will create further waiting pods or Jobs."""

    changes: list[Change] = field(default_factory=list)
    remaining: list[str] = field(default_factory=list)


async def find_waiting(api: Api, namespace: str) -> Plan:
    """Search one namespace, or all if it is empty. Raises `ApiError`."""
    plan = Plan()
    async for name, path, pod in _list(api, PODS, namespace, fieldSelector="spec.nodeName="):
        if _has_gate(pod):
            plan.changes.append(Change(name, "ungate", [(path, _WITHOUT_GATE)]))
    async for name, path, job in _list(api, JOBS, namespace):
        _plan_job(plan, name, path, job)
    for resource in _OTHER_WORKLOADS:
        async for name, _, body in _list(api, resource, namespace):
            workload = body["spec"].get("jobTemplate", body)  # A CronJob wraps a Job.
            if _has_gate(workload["spec"]["template"]) or _is_queued(workload):
                plan.remaining.append(name)
    return plan


async def apply_changes(api: Api, changes: list[Change]) -> list[str]:
    """Try every change, and return the error of each, or ""."""

    async def apply(change: Change) -> str:
        try:
            for path, body in change.patches:
                await api.patch(path, body)
        except ApiError as error:
            return "" if error.status == HTTPStatus.NOT_FOUND else str(error)
        return ""

    return await asyncio.gather(*map(apply, changes))


def _plan_job(plan: Plan, name: str, path: str, job: Object) -> None:
    status = job.get("status", {})
    is_queued = _is_queued(job)
    conditions = true_conditions(status)
    if conditions & {"Complete", "Failed"}:
        return
    patches: list[tuple[str, Object]] = []
    if _has_gate(job["spec"]["template"]):
        # A template can change only while its Job is suspended and has no start time.
        if not job["spec"].get("suspend"):
            plan.remaining.append(name)
            return
        if "startTime" in status:
            patches.append((f"{path}/status", {"status": {"startTime": None}}))
        patches.append((path, {"spec": {"template": _WITHOUT_GATE}}))
    if is_queued:
        metadata = {"annotations": {naming.QUEUED_ANNOTATION: None}}
        patches.append((path, {"metadata": metadata, "spec": {"suspend": False}}))
    if patches:
        plan.changes.append(Change(name, "resume" if is_queued else "ungate", patches))


def _is_queued(job: Object) -> bool:
    """Return whether a Job is suspended for raftalloc, and not by its owner."""
    metadata = job.get("metadata", {})
    if not job["spec"].get("suspend"):
        return False
    if naming.QUEUE_LABEL in metadata.get("labels", {}):
        return naming.has_queue_label(metadata)
    return naming.QUEUED_ANNOTATION in metadata.get("annotations", {})


def _has_gate(pod: Object) -> bool:
    return {"name": naming.GATE} in pod["spec"].get("schedulingGates", ())


async def _list(
    api: Api, resource: Resource, namespace: str, **selectors: str
) -> AsyncIterator[tuple[str, str, Object]]:
    """Yield each object's display name, path and body."""
    async for page in api.list(resource.path(namespace), selectors):
        for body in page["items"]:
            own_namespace = body["metadata"]["namespace"]
            name = body["metadata"]["name"]
            singular = resource.plural.removesuffix("s")
            yield f"{singular}/{own_namespace}/{name}", resource.path(own_namespace, name), body
