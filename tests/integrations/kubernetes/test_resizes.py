"""Resizes in place, before and after the kubelet applies them."""

from unittest.mock import AsyncMock

import pytest

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.errors import InvalidRequest
from raftalloc.integrations.kubernetes.caches.view import View
from raftalloc.integrations.kubernetes.model.naming import ALLOCATION_ANNOTATION
from raftalloc.integrations.kubernetes.model.pod_requests import actual_requests, effective_requests
from raftalloc.integrations.kubernetes.scheduling import supervisor
from raftalloc.integrations.kubernetes.writes import pod_actions
from tests.integrations.kubernetes.mocks import build_supervisor
from tools.support.kubernetes.plane import container


def cores(count):
    return {"resources": {"requests": {"cpu": str(count)}}}


def pending(reason):
    return {"conditions": [{"type": "PodResizePending", "reason": reason}]}


def applied(cpu):
    return {"containerStatuses": [container(cpu=cpu)]}


@pytest.mark.parametrize(
    ("desired", "status", "effective"),
    [(6, pending("Infeasible"), 2), (6, pending("Deferred"), 6), (6, {}, 6), (1, {}, 2)],
)
def test_a_pod_level_resize_counts_like_that_of_a_container(desired, status, effective):
    spec = {"containers": [container()], **cores(desired)}
    assert effective_requests(spec, status | cores(2)) == {"cpu": 1000 * effective}
    assert actual_requests(spec, status | cores(2)) == {"cpu": 2000}


@pytest.mark.parametrize(
    ("status", "charged_node", "charged_cpu", "is_evicted"),
    [
        ({}, "node", 2000, False),
        (applied(2), "node", 2000, False),
        (applied(2) | pending("Deferred"), "node", 2000, False),
        (applied(3) | pending("Deferred"), "node", 3000, False),
        (applied(3) | pending("Deferred"), "other", 3000, False),
        (applied(4) | pending("Deferred"), "node", 2000, True),
        (applied(6), "node", 2000, True),
        ({}, "other", 2000, True),
    ],
)
def test_only_an_applied_resize_evicts(
    run, monkeypatch, status, charged_node, charged_cpu, is_evicted
):
    """A pod with 2 cores asks for 6, and can have 3."""

    def charge(request):
        if request.resources["cpu"] > 3000:
            raise InvalidRequest("cpu", "does not fit", "request less")
        allocation.resources.update(request.resources)

    monkeypatch.setattr(supervisor, "REJECTION_SECONDS", 0)
    monkeypatch.setattr(pod_actions, "evict", AsyncMock())
    view = View(AsyncMock(), AsyncMock(), "test")
    view.client.allocator.resize.side_effect = view.client.allocator.rebind.side_effect = charge
    metadata = {"namespace": "team", "name": "pod", "uid": "pod", "creationTimestamp": ""}
    metadata["annotations"] = {ALLOCATION_ANNOTATION: "1"}
    spec = {"nodeName": "node", "containers": [container(cpu=6)]}
    pod = view.project_pod({"metadata": metadata, "spec": spec, "status": status})
    allocation = Allocation(id=1, node_id=charged_node, resources=pod.resources | {"cpu": 2000})
    checker = build_supervisor(view)
    run(checker.check(pod, allocation))
    assert pod_actions.evict.called == is_evicted
    assert allocation.resources["cpu"] == charged_cpu
