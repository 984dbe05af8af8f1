"""The fields of a Job that the controller keeps, and the pods that it will create.

The controller treats a Job's pods as a *group*: pods that are granted together. It can request their
resources before they exist, from the pod template, and keep the Job suspended until the grant.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, fields, replace
from datetime import datetime
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.model import naming
from raftalloc.integrations.kubernetes.model.pods import GROUP_SIZE_MAX, Pod, project_pod

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.integrations.kubernetes.apiserver.api import Object

_ENDING: Final = ("Complete", "Failed", "FailureTarget", "SuccessCriteriaMet")
_FIRST_RETRY_SECONDS: Final = 10
_RETRY_MAX_SECONDS: Final = 600


@dataclass(frozen=True, slots=True)
class ExpectedPod(Pod):
    """Stands for a pod that a Job has yet to create. It has the Job's name and UID."""

    @property
    def reference(self) -> Object:
        names = {"namespace": self.namespace, "name": self.name, "uid": self.uid}
        return {"apiVersion": "batch/v1", "kind": "Job", **names}


@dataclass(frozen=True, slots=True)
class Job:
    """An unfinished Job that the controller may suspend and resume.

    Attributes:
        pod: Its pod template as a gated member of its group. `priority_class` is not applied yet.
        queue: The value of its queue label, or "".
        membership: The label and annotation that put a pod in that group.
        is_prepared: Whether the template has a group label and the scheduling gate.
        has_own_group: Whether the group consists of this Job alone.
        may_wait_gated: Whether it has neither the queue label nor a deadline, so its pods can wait
            behind their scheduling gate without the Job being suspended.
        wanted: The number of pods that it should run now.
        finished: The successes and permanently failed indexes, which need no further pod.
        retry_seconds: The Job controller's longest delay before it replaces a failed pod.
        awaits_termination: Whether a terminating pod is replaced only once it has ended.
        has_stopped: Whether the Job controller has acted on the suspension.
        queued_after: The Unix time before which it is not requested again.
    """

    pod: ExpectedPod
    version: str
    priority_class: str
    queue: str
    membership: Object
    is_prepared: bool
    has_own_group: bool
    may_wait_gated: bool
    wanted: int
    finished: int
    completions: int | None
    retry_seconds: int
    awaits_termination: bool
    is_suspended: bool
    has_stopped: bool
    has_start_time: bool
    queued_after: float


def count_wanted(job: Job, members: Iterable[Pod]) -> int:
    """Return `Job.wanted`, allowing for successes that the Job's status does not show yet."""
    succeeded = sum(pod.has_succeeded and pod.owner == job.pod.uid for pod in members)
    if not succeeded:
        return job.wanted
    return min(job.wanted, (job.completions or 0) - succeeded)


def project_job(body: Object, cluster: str) -> Job | None:
    """Return a Job's fields, or None if it has ended or is not the controller's to suspend."""
    metadata = body["metadata"]
    spec = body["spec"]
    status = body.get("status", {})
    pod_spec = spec["template"]["spec"]
    pod_metadata = spec["template"].get("metadata", {})
    conditions = true_conditions(status)
    group = pod_metadata.get("labels", {}).get(naming.GROUP_LABEL)
    is_prepared = bool(group) and {"name": naming.GATE} in pod_spec.get("schedulingGates", ())
    has_ended = "deletionTimestamp" in metadata or conditions.intersection(_ENDING)
    if has_ended or not _is_queued(body, is_prepared=is_prepared):
        return None
    finished = _count_finished(status)
    completions = spec.get("completions")
    wanted = min(spec.get("parallelism", 1), GROUP_SIZE_MAX)
    if completions is not None:
        wanted = max(0, min(wanted, completions - finished))
    elif finished:
        wanted = 0  # A Job without `completions` starts no pod after its first success.
    # The group's name if the template has none. A label value has at most 63 characters.
    own_group = f"{metadata['name'][:54]}-{metadata['uid'][:8]}"
    size_text = pod_metadata.get("annotations", {}).get(naming.GROUP_SIZE_ANNOTATION)
    membership = {
        "labels": {naming.GROUP_LABEL: group or own_group},
        "annotations": {naming.GROUP_SIZE_ANNOTATION: size_text or str(wanted or 1)},
    }
    has_queue_label = naming.QUEUE_LABEL in metadata.get("labels", {})
    # The Job controller doubles its delay with each failure after the first.
    doublings = min(max(status.get("failed", 0) - 1, 0), 10)
    return Job(
        pod=_project_template(body, membership, cluster),
        version=metadata["resourceVersion"],
        priority_class=pod_spec.get("priorityClassName", ""),
        queue=metadata.get("labels", {}).get(naming.QUEUE_LABEL, ""),
        membership=membership,
        is_prepared=is_prepared,
        has_own_group=(group or own_group) == own_group,
        may_wait_gated=not (has_queue_label or "activeDeadlineSeconds" in spec),
        wanted=wanted,
        finished=finished,
        completions=completions,
        retry_seconds=min(_FIRST_RETRY_SECONDS << doublings, _RETRY_MAX_SECONDS),
        awaits_termination=spec.get("podReplacementPolicy") == "Failed",
        is_suspended=spec.get("suspend", False),
        has_stopped="Suspended" in conditions and not status.get("active"),
        has_start_time="startTime" in status,
        queued_after=_parse_time(metadata.get("annotations", {}).get(naming.QUEUED_ANNOTATION, "")),
    )


def true_conditions(status: Object) -> set[str]:
    """Return the types of the conditions in an object's status that hold."""
    conditions = status.get("conditions", ())
    return {condition["type"] for condition in conditions if condition["status"] == "True"}


def _is_queued(body: Object, *, is_prepared: bool) -> bool:
    """Return whether the controller may suspend and resume a Job.

    The queue label decides. Without it, the pod template must have a group and the gate
    (`is_prepared`). In addition, a suspended Job must have `QUEUED_ANNOTATION`, which shows that this
    controller suspended it, and any other Job must have no controlling owner but a CronJob.
    """
    metadata = body["metadata"]
    if (label := metadata.get("labels", {}).get(naming.QUEUE_LABEL)) is not None:
        return bool(label.lower() != "false")
    if body["spec"].get("suspend"):
        return is_prepared and naming.QUEUED_ANNOTATION in metadata.get("annotations", {})
    owners = [owner for owner in metadata.get("ownerReferences", ()) if owner.get("controller")]
    return is_prepared and all(owner["kind"] == "CronJob" for owner in owners)


def _count_finished(status: Object) -> int:
    """Count the successes, and the indexes that failed permanently, which are listed as "1,3-5"."""
    count: int = status.get("succeeded", 0)
    for span in filter(None, status.get("failedIndexes", "").split(",")):
        first, _, last = span.partition("-")
        count += int(last or first) - int(first) + 1
    return count + len(status.get("uncountedTerminatedPods", {}).get("succeeded", ()))


def _parse_time(text: str) -> float:
    with suppress(ValueError, OverflowError):
        return datetime.fromisoformat(text).timestamp()
    return 0.0


def _project_template(body: Object, membership: Object, cluster: str) -> ExpectedPod:
    """Build the gated group member that the Job's template would create."""
    template = body["spec"]["template"]
    metadata = body["metadata"]
    template_metadata = template.get("metadata", {})
    # Keep the Job's name and UID, but use the template's labels and annotations, plus the group's.
    metadata = {
        **metadata,
        **{key: template_metadata.get(key, {}) | added for key, added in membership.items()},
        "ownerReferences": [{"kind": "Job", "uid": metadata["uid"], "controller": True}],
    }
    spec = {**template["spec"], "schedulingGates": [{"name": naming.GATE}]}
    for key in ("containers", "initContainers"):
        spec[key] = [_default_requests(container) for container in spec.get(key, ())]
    node = spec.pop("nodeName", "")
    pod = project_pod({"metadata": metadata, "spec": spec}, cluster)
    assert pod is not None, "a gated pod is always kept"
    if node:
        pod = replace(pod, problem="nodeName bypasses scheduling; use a nodeSelector")
    return ExpectedPod(**{field.name: getattr(pod, field.name) for field in fields(pod)})


def _default_requests(container: Object) -> Object:
    """Default the requests to the limits. The API server does that for pods, but not templates."""
    resources = container.get("resources", {})
    requests = resources.get("limits", {}) | resources.get("requests", {})
    return {**container, "resources": {"requests": requests}}
