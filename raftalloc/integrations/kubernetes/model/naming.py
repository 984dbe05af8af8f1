"""The names that tie Kubernetes objects to allocations and nodes.

The controller stores nothing else, and rebuilds its view from these names after a restart. All
allocations for one Kubernetes cluster share a workflow ID. An agent ID identifies a pod or a group:

    pod/NAMESPACE/NAME/UID
    group/NAMESPACE/GROUP/CLUSTER
"""

import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftalloc.core.model.fleet import node_layers

if TYPE_CHECKING:
    from collections.abc import Mapping

DOMAIN: Final = "raftalloc.io/"
GATE: Final = f"{DOMAIN}allocation"
GROUP_LABEL: Final = f"{DOMAIN}group"
OWN_GROUP_LABEL: Final = f"{DOMAIN}own-group"
"""Repeats a group label that the controller chose, which a copy of the Job must not inherit."""
GROUP_SIZE_ANNOTATION: Final = f"{DOMAIN}group-size"
MIN_SIZE_ANNOTATION: Final = f"{DOMAIN}min-size"
QUEUE_LABEL: Final = f"{DOMAIN}queue"
PRIORITY_LABEL: Final = f"{DOMAIN}priority"
DURATION_ANNOTATION: Final = f"{DOMAIN}duration"
UNTRACKED_ANNOTATION: Final = f"{DOMAIN}untracked"
"""Marks a pod whose `JOB_FINALIZER` the controller has removed."""
JOB_FINALIZER: Final = "batch.kubernetes.io/job-tracking"
LABELLED_ANNOTATION: Final = f"{DOMAIN}had-priority"
"""On a Job that has waited with the priority label."""
FAILED_START_ANNOTATION: Final = f"{DOMAIN}failed-start"
"""On a Job that does not preempt, because it lacked an image or failed to start after a preemption."""
QUEUED_ANNOTATION: Final = f"{DOMAIN}queued-after"
ALLOCATION_ANNOTATION: Final = f"{DOMAIN}allocation-id"
TOKEN_ANNOTATION: Final = f"{DOMAIN}fencing-token"
PUBLISHED_NAME: Final = "raftalloc"
"""The chart's role allows changes only to a ResourceQuota of this name."""

CLUSTER_ATTRIBUTE: Final = node_layers.CLUSTER_ATTRIBUTE
NAME_ATTRIBUTE: Final = f"{DOMAIN}node"
GPU_ATTRIBUTE: Final = f"{DOMAIN}gpu-resource"
CORDON_ATTRIBUTE: Final = node_layers.CORDON_ATTRIBUTE
"""Marks a cordon as the controller's, so that it never lifts an operator's."""

POD_NAME_MAX: Final = 140
"""A longer pod name is cut short in the agent ID, which is limited to 256 bytes."""
_AGENT: Final = re.compile(r"(pod|group)/([a-z0-9-]+)/([A-Za-z0-9][\w.-]*)/([\w-]+)", re.ASCII)
CHART_CLASS: Final = re.compile(r"services\..+\.raftalloc\.io")
"""The name of the PriorityClass that a release of the chart creates for its own pods."""


class Subject(NamedTuple):
    """The parts of an agent ID. `uid` is the pod's UID, or the cluster's name for a group."""

    kind: str
    namespace: str
    name: str
    uid: str

    @property
    def is_group(self) -> bool:
        return self.kind == "group"


def has_queue_label(metadata: Mapping[str, Any]) -> bool:
    """Return whether an object asks to be queued."""
    return bool(metadata.get("labels", {}).get(QUEUE_LABEL, "false").lower() != "false")


def cluster_name(system_namespace_uid: str) -> str:
    """Name a Kubernetes cluster after the UID of kube-system, which lasts as long as it does."""
    return f"kubernetes-{system_namespace_uid[:8]}"


def driver_attribute(driver: str) -> str:
    """Return the attribute of the nodes on which a driver publishes GPUs."""
    return f"{DOMAIN}{driver}"


def pod_agent(namespace: str, name: str, uid: str) -> str:
    return f"pod/{namespace}/{name[:POD_NAME_MAX]}/{uid}"


def second_allocation_agent(namespace: str, name: str, uid: str) -> str:
    """Return the agent for the GPUs that a pod's own allocation cannot hold. It matches no pod."""
    return pod_agent(namespace, name, f"{uid}-gpus")


def group_agent(namespace: str, group: str, cluster: str) -> str:
    return f"group/{namespace}/{group}/{cluster}"


def parse_agent(agent_id: str) -> Subject | None:
    """Return the pod or group that an agent ID names, or None if it has another form."""
    match = _AGENT.fullmatch(agent_id)
    return Subject(*match.groups()) if match else None
