"""The controller's writes to Jobs and their pods. Each returns False if the object had changed."""

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from raftalloc.integrations.kubernetes.apiserver.api import JOBS, PODS
from raftalloc.integrations.kubernetes.model import naming
from raftalloc.integrations.kubernetes.writes.pod_actions import read, unless_changed

if TYPE_CHECKING:
    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.apiserver.api import Api, Object
    from raftalloc.integrations.kubernetes.model.jobs import Job
    from raftalloc.integrations.kubernetes.model.pods import Pod


async def suspend(api: Api, job: Job, queued_after: float, *, has_failed_start: bool) -> bool:
    """Suspend a Job. Kubernetes deletes its pods without counting them as failed.

    `queued_after` is the Unix time before which it is not requested again.
    """
    stamp = datetime.fromtimestamp(int(queued_after), UTC).isoformat()
    annotations = {naming.QUEUED_ANNOTATION: stamp}
    if has_failed_start:
        annotations[naming.FAILED_START_ANNOTATION] = "true"
    return await _patch(api, job, annotations, {"suspend": True})


async def resume(api: Api, job: Job) -> bool:
    """Resume a Job, whose pods will then be gated members of its group.

    If its start time must be cleared first, this call does only that and returns False. Until then the
    template is immutable, and `activeDeadlineSeconds` would count the time spent in the queue.
    """
    if job.has_start_time:
        path = JOBS.path(job.pod.namespace, job.pod.name, "status")
        patch = {"metadata": {"resourceVersion": job.version}, "status": {"startTime": None}}
        await unless_changed(api.patch(path, patch))
        return False
    gates = {"schedulingGates": [{"name": naming.GATE}]}
    spec = {"suspend": False, "template": {"metadata": job.membership, "spec": gates}}
    return await _patch(api, job, {naming.QUEUED_ANNOTATION: None}, spec)


async def mark_labelled(api: Api, job: Job) -> bool:
    """Record that a request has the priority of the Job's label, so that its removal is never missed."""
    return await _patch(api, job, {naming.LABELLED_ANNOTATION: "true"}, spec={})


async def clear_failed_start(api: Api, job: Job) -> bool:
    return await _patch(api, job, {naming.FAILED_START_ANNOTATION: None}, spec={})


async def adopt(api: Api, job: Job, pod: Pod, allocation: Allocation | None = None) -> bool:
    """Add a pod to its Job's group. One that never had the gate also gets an allocation."""
    annotations = dict(job.membership["annotations"])
    if allocation:
        annotations[naming.ALLOCATION_ANNOTATION] = str(allocation.id)
        annotations[naming.TOKEN_ANNOTATION] = str(allocation.fencing_token)
    body = await read(api, pod)  # A bound pod's version is not cached.
    if body is None:
        return False
    current = body["metadata"]
    if allocation and naming.ALLOCATION_ANNOTATION in current.get("annotations", {}):
        return False  # It has been adopted meanwhile.
    changes = {"annotations": annotations, "resourceVersion": current["resourceVersion"]}
    path = PODS.path(pod.namespace, pod.name)
    return await unless_changed(api.patch(path, {"metadata": job.membership | changes}))


async def _patch(api: Api, job: Job, annotations: Object, spec: Object) -> bool:
    patch = {"metadata": {"resourceVersion": job.version, "annotations": annotations}, "spec": spec}
    return await unless_changed(api.patch(JOBS.path(job.pod.namespace, job.pod.name), patch))
