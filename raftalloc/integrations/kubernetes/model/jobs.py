"""The fields of a Job that the controller keeps, and the pods that it will create.

The controller treats a Job's pods as a *group*: pods that are granted together. It can request their
resources before they exist, from the pod template, and keep the Job suspended until the grant.

A Job's *minimum* is the fewest pods with which it may run. If that is below its parallelism, the Job
is *elastic*: it starts with the pods that fit, and outlives the loss of some. Otherwise it is *rigid*.
"""

from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import types_pb2
from raftalloc.integrations.kubernetes.model import naming
from raftalloc.integrations.kubernetes.model.admission import CONTAINER_LISTS, add_defaults
from raftalloc.integrations.kubernetes.model.pods import (
    GROUP_SIZE_MAX,
    Pod,
    parse_time,
    parse_whole_number,
    project_pod,
)
from raftalloc.values.keywords import find_keyword
from raftalloc.values.text import quote

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.integrations.kubernetes.apiserver.api import Object

_ENDING: Final = ("Complete", "Failed", "FailureTarget", "SuccessCriteriaMet")
_CONTAINER_FIELDS: Final = ("name", "resources", "restartPolicy", "ports")
_METADATA_FIELDS: Final = ("namespace", "name", "uid", "creationTimestamp", "resourceVersion")
PRIORITIES: Final = {
    "low": types_pb2.PRIORITY_LOW,
    "medium": types_pb2.PRIORITY_MEDIUM,
    "high": types_pb2.PRIORITY_HIGH,
    "critical": types_pb2.PRIORITY_CRITICAL,
}
"""The values of the priority label."""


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
        template: The object that `pod` was projected from, without any defaults.
        queue: The value of its queue label, or "".
        priority_label: The value of its priority label, or None.
        was_labelled: Whether a pending request of the Job has ever had that label's priority.
        has_failed_start: Whether it has preempted, and then failed to start.
        membership: The labels and annotation that put a pod in that group.
        is_prepared: Whether the template has a group label and the scheduling gate.
        has_own_group: Whether the group consists of this Job alone.
        has_deadline: Whether it has `activeDeadlineSeconds`.
        may_wait_gated: Whether it has neither the queue label nor a deadline, so its pods can wait
            behind their scheduling gate without the Job being suspended.
        wanted: The number of pods that it should run now.
        minimum: The fewest pods with which it may run, if it is elastic. Otherwise 0.
        finished: The successes and permanently failed indexes, which need no further pod.
        completed_indexes: The indexes that have succeeded, as in "1,3-5".
        has_ended_pods: Whether its status counts a success or a failure.
        may_back_off: Whether the Job controller may be delaying its next pod after a failure.
        awaits_termination: Whether a terminating pod is replaced only once it has ended.
        has_stopped: Whether the Job controller has acted on the suspension.
        has_start_time: Whether the Job controller has tried to create pods since the last resumption.
        has_active_pods: Whether its status counts a pending, running or terminating pod.
        queued_after: The Unix time before which it is not requested again.
    """

    pod: ExpectedPod
    template: Object
    version: str
    priority_class: str
    queue: str
    priority_label: str | None
    was_labelled: bool
    has_failed_start: bool
    membership: Object
    is_prepared: bool
    has_own_group: bool
    has_deadline: bool
    may_wait_gated: bool
    wanted: int
    minimum: int
    finished: int
    completions: int | None
    completed_indexes: str
    has_ended_pods: bool
    may_back_off: bool
    awaits_termination: bool
    is_suspended: bool
    has_stopped: bool
    has_start_time: bool
    has_active_pods: bool
    queued_after: float

    @property
    def priority(self) -> types_pb2.Priority.ValueType:
        """The priority that its label sets, or else 0."""
        name = find_keyword(self.priority_label, PRIORITIES)
        return PRIORITIES[name] if name else types_pb2.PRIORITY_UNSPECIFIED

    @property
    def has_created_nothing(self) -> bool:
        """Whether its pods were refused by the API server, or are delayed by a back-off."""
        return self.has_start_time and not (self.is_suspended or self.has_active_pods)

    def has_completed(self, index: str) -> bool:
        number = parse_whole_number(index)
        return any(number in span for span in _parse_indexes(self.completed_indexes))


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
    has_own_group = not group or _is_generated_group(body, group)
    membership = _find_membership(body, wanted, has_own_group=has_own_group)
    has_queue_label = naming.QUEUE_LABEL in metadata.get("labels", {})
    has_deadline = "activeDeadlineSeconds" in spec
    has_failed = bool(
        status.get("failed") or status.get("uncountedTerminatedPods", {}).get("failed")
    )
    template = _build_template(body, membership)
    pod = project_template({**template, "spec": add_defaults(template["spec"])}, cluster)
    minimum, problem = _find_minimum(body, has_own_group=has_own_group)
    if pod_spec.get("nodeName"):
        problem = "nodeName bypasses scheduling; use a nodeSelector"
    return Job(
        pod=replace(pod, problem=problem or pod.problem),
        template=template,
        version=metadata["resourceVersion"],
        priority_class=pod_spec.get("priorityClassName", ""),
        queue=metadata.get("labels", {}).get(naming.QUEUE_LABEL, ""),
        priority_label=metadata.get("labels", {}).get(naming.PRIORITY_LABEL),
        was_labelled=naming.LABELLED_ANNOTATION in metadata.get("annotations", {}),
        has_failed_start=naming.FAILED_START_ANNOTATION in metadata.get("annotations", {}),
        membership=membership,
        is_prepared=is_prepared,
        has_own_group=has_own_group,
        has_deadline=has_deadline,
        may_wait_gated=not (has_queue_label or has_deadline),
        wanted=wanted,
        minimum=minimum,
        finished=finished,
        completions=completions,
        completed_indexes=status.get("completedIndexes", ""),
        has_ended_pods=has_failed or bool(finished),
        # The status omits the failures that a policy ignores, but they cause a back-off too.
        may_back_off=has_failed or "podFailurePolicy" in spec,
        awaits_termination=spec.get("podReplacementPolicy") == "Failed",
        is_suspended=spec.get("suspend", False),
        has_stopped="Suspended" in conditions and not status.get("active"),
        has_start_time="startTime" in status,
        has_active_pods=bool(status.get("active") or status.get("terminating")),
        queued_after=parse_time(metadata.get("annotations", {}).get(naming.QUEUED_ANNOTATION, "")),
    )


def _is_generated_group(body: Object, group: str) -> bool:
    """Return whether the controller put a group in a Job's template, or in one that it was copied from."""
    labels = body["spec"]["template"]["metadata"]["labels"]
    return group in (_own_group(body["metadata"]), labels.get(naming.OWN_GROUP_LABEL))


def _own_group(metadata: Object) -> str:
    return f"{metadata['name'][:54]}-{metadata['uid'][:8]}"  # A label has at most 63 characters.


def _find_membership(body: Object, wanted: int, *, has_own_group: bool) -> Object:
    template_metadata = body["spec"]["template"].get("metadata", {})
    group = template_metadata.get("labels", {}).get(naming.GROUP_LABEL)
    size_text = template_metadata.get("annotations", {}).get(naming.GROUP_SIZE_ANNOTATION)
    if group and has_own_group and body["spec"].get("suspend"):
        group = size_text = None  # They are from an earlier start, and the next one replaces them.
    labels = {naming.GROUP_LABEL: group or _own_group(body["metadata"])}
    if has_own_group:
        labels[naming.OWN_GROUP_LABEL] = labels[naming.GROUP_LABEL]
    annotations = {naming.GROUP_SIZE_ANNOTATION: size_text or str(wanted or 1)}
    return {"labels": labels, "annotations": annotations}


def _find_minimum(body: Object, *, has_own_group: bool) -> tuple[int, str]:
    """Return `Job.minimum`, and the error in its annotation or ""."""
    key = naming.MIN_SIZE_ANNOTATION
    spec = body["spec"]
    parallelism = spec.get("parallelism", 1)
    text = body["metadata"].get("annotations", {}).get(key)
    if text is None:
        # Pods that cannot all run at once cannot depend on each other.
        runs_in_waves = (spec.get("completions") or 0) > parallelism
        minimum = 1 if runs_in_waves and has_own_group else parallelism
    elif not has_own_group:
        return 0, f"{key}: does not apply to a Job in a named group; remove it or the group label"
    elif not (minimum := parse_whole_number(text)):
        return 0, f"{key}: {quote(text)} is not a valid size; use a number of pods, from 1"
    return (minimum if minimum < parallelism else 0), ""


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
    if naming.QUEUE_LABEL in metadata.get("labels", {}):
        return naming.has_queue_label(metadata)
    if body["spec"].get("suspend"):
        return is_prepared and naming.QUEUED_ANNOTATION in metadata.get("annotations", {})
    owners = [owner for owner in metadata.get("ownerReferences", ()) if owner.get("controller")]
    return is_prepared and all(owner["kind"] == "CronJob" for owner in owners)


def _parse_indexes(text: str) -> list[range]:
    """Parse a list such as "1,3-5"."""
    spans = (span.partition("-") for span in text.split(",") if span)
    return [range(int(first), int(last or first) + 1) for first, _, last in spans]


def _count_finished(status: Object) -> int:
    """Count the successes, and the indexes that failed permanently."""
    count: int = status.get("succeeded", 0)
    count += sum(map(len, _parse_indexes(status.get("failedIndexes", ""))))
    return count + len(status.get("uncountedTerminatedPods", {}).get("succeeded", ()))


def _build_template(body: Object, membership: Object) -> Object:
    """Build the gated group member that the Job's template would create, without unused fields."""
    template = body["spec"]["template"]
    template_metadata = template.get("metadata", {})
    # Keep the Job's name and UID, but use the template's labels and annotations, plus the group's.
    metadata = {
        **{key: body["metadata"][key] for key in _METADATA_FIELDS},
        **{key: template_metadata.get(key, {}) | added for key, added in membership.items()},
        "ownerReferences": [{"kind": "Job", "uid": body["metadata"]["uid"], "controller": True}],
    }
    spec = {**template["spec"], "schedulingGates": [{"name": naming.GATE}], "nodeName": ""}
    for key in CONTAINER_LISTS:
        spec[key] = [
            {name: container[name] for name in _CONTAINER_FIELDS if name in container}
            for container in spec.get(key, ())
        ]
    return {"metadata": metadata, "spec": spec}


def project_template(template: Object, cluster: str) -> ExpectedPod:
    """Project `Job.template`, once it has the defaults that a pod would get."""
    pod = project_pod(template, cluster)
    assert pod is not None, "a gated pod is always kept"
    return ExpectedPod(**{field.name: getattr(pod, field.name) for field in fields(pod)})
