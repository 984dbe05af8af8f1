"""Find the pods that a rollout is replacing. Up to version 0.10.0, they act without a Lease.

The Deployment strategy `Recreate` would keep them apart too. But server-side apply cannot switch an existing
Deployment to it, and every rollout would interrupt the external metrics.
"""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.apiserver.api import PODS
from raftalloc.integrations.kubernetes.model.pods import parse_time
from raftalloc.integrations.kubernetes.runtime.workqueue import unix_time

if TYPE_CHECKING:
    from raftalloc.integrations.kubernetes.apiserver.api import Api, Object

_REVISION_LABEL: Final = "pod-template-hash"


async def find_predecessors(api: Api) -> list[str]:
    """Return the older pods of this pod's Deployment that have another template and may still run."""
    own = await api.get(PODS.path(api.namespace, socket.gethostname()))
    revision = own and own["metadata"].get("labels", {}).get(_REVISION_LABEL)
    if not (own and revision):
        return []
    selectors = {
        "labelSelector": f"{_REVISION_LABEL},{_REVISION_LABEL}!={revision}",
        "fieldSelector": "status.phase!=Succeeded,status.phase!=Failed",
    }
    pages = api.list(PODS.path(api.namespace), selectors)
    pods = [pod["metadata"] async for page in pages for pod in page["items"] if _may_run(pod)]
    return [pod["name"] for pod in pods if _precedes(pod, own["metadata"])]


def _may_run(pod: Object) -> bool:
    """Return False for a pod that cannot start. A stuck rollout keeps such a pod indefinitely."""
    containers = pod["status"].get("containerStatuses", ())
    return "nodeName" in pod["spec"] and all("running" in each["state"] for each in containers)


def _precedes(other: Object, own: Object) -> bool:
    # A pod on a dead node stays after its grace period, which ends at `deletionTimestamp`.
    if "deletionTimestamp" in other and parse_time(other["deletionTimestamp"]) < unix_time():
        return False
    is_older = other["creationTimestamp"] < own["creationTimestamp"]
    return is_older and _deployments(other) == _deployments(own)


def _deployments(metadata: Object) -> list[str]:
    """Return the names of a pod's owners without their last part. A ReplicaSet is named DEPLOYMENT-HASH."""
    return [owner["name"].rpartition("-")[0] for owner in metadata.get("ownerReferences", ())]
