"""The controller's writes to pods. Each has a precondition, so a stale cache cannot do harm.

The *gate* is the scheduling gate that hides a pod from kube-scheduler until it has an allocation.
"""

from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.apiserver.api import PODS, ApiError
from raftalloc.integrations.kubernetes.model import naming

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.apiserver.api import Api, Object
    from raftalloc.integrations.kubernetes.model.pods import Pod

_CHANGED: Final = (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT)
_FINISHED: Final = ("Succeeded", "Failed")


async def ungate(api: Api, pod: Pod, allocation: Allocation, affinity: Object) -> bool:
    """Set a pod's node affinity and remove the gate. Return False if the pod changed."""
    spec: Object = {"schedulingGates": [{"$patch": "delete", "name": naming.GATE}]}
    if affinity:
        spec["affinity"] = {"nodeAffinity": affinity}
    metadata = {"resourceVersion": pod.version, "annotations": _annotations(allocation)}
    patch = {"metadata": metadata, "spec": spec}
    return await unless_changed(api.patch(PODS.path(pod.namespace, pod.name), patch))


async def annotate(api: Api, pod: Pod, allocation: Allocation) -> bool:
    """Name a pod's allocation again. The UID cannot change, so it acts as the precondition."""
    patch = {"metadata": {"uid": pod.uid, "annotations": _annotations(allocation)}}
    return await unless_changed(api.patch(PODS.path(pod.namespace, pod.name), patch))


def _annotations(allocation: Allocation) -> dict[str, str]:
    return {
        naming.ALLOCATION_ANNOTATION: str(allocation.id),
        naming.TOKEN_ANNOTATION: str(allocation.fencing_token),
    }


async def evict(api: Api, pod: Pod, *, dry_run: bool = False) -> bool:
    """Evict a pod. Return False if it is gone; raise `ApiError` if a disruption budget objects."""
    eviction = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": pod.name},
        "deleteOptions": {"preconditions": {"uid": pod.uid}, "dryRun": ["All"] if dry_run else []},
    }
    return await unless_changed(
        api.create(PODS.path(pod.namespace, pod.name, "eviction"), eviction)
    )


async def evict_untracked(api: Api, pod: Pod) -> bool:
    """Like `evict`, but not as a failure of the pod's Job. If the pod stays, its result still counts."""
    # The finalizer must go first, because the Job counts a pod as soon as it terminates.
    if not (await evict(api, pod, dry_run=True) and await untrack(api, pod)):
        return False
    try:
        return await evict(api, pod)
    except ApiError:
        await track(api, pod)
        raise


async def read(api: Api, pod: Pod) -> Object | None:
    """Return a pod's current object, or None if it is gone."""
    body = await api.get(PODS.path(pod.namespace, pod.name))
    return body if body and body["metadata"]["uid"] == pod.uid else None


async def untrack(api: Api, pod: Pod) -> bool:
    """Keep a pod's end from counting as a failure of its Job, as Kubernetes does on a suspension.

    Return False if the pod has finished, so that its result must count, or is gone.
    """
    while (body := await read(api, pod)) and body["status"]["phase"] not in _FINISHED:
        if naming.JOB_FINALIZER not in body["metadata"].get("finalizers", ()):
            return True
        removal = {"$deleteFromPrimitiveList/finalizers": [naming.JOB_FINALIZER]}
        if await _patch_tracking(api, body, removal, mark="true"):
            return True
    return False


async def track(api: Api, pod: Pod) -> None:
    """Undo `untrack`, unless the pod is being deleted or its Job has already counted it."""
    while (body := await read(api, pod)) and "deletionTimestamp" not in body["metadata"]:
        is_marked = naming.UNTRACKED_ANNOTATION in body["metadata"].get("annotations", {})
        if body["status"]["phase"] in _FINISHED and not is_marked:
            return
        if await _patch_tracking(api, body, {"finalizers": [naming.JOB_FINALIZER]}, mark=None):
            return


async def _patch_tracking(api: Api, body: Object, change: Object, mark: str | None) -> bool:
    current = body["metadata"]
    metadata = {
        "resourceVersion": current["resourceVersion"],
        "annotations": {naming.UNTRACKED_ANNOTATION: mark},
        **change,
    }
    path = PODS.path(current["namespace"], current["name"])
    return await unless_changed(api.patch(path, {"metadata": metadata}))


async def unless_changed(write: Awaitable[object]) -> bool:
    """Await a write. Return False if its object has changed or is gone."""
    try:
        await write
    except ApiError as error:
        if error.status not in _CHANGED:
            raise
        return False
    return True
