"""The payer of a shared claim leaves at the moment when another pod joins it."""

from collections import Counter
from unittest.mock import AsyncMock, Mock

import pytest

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.integrations.kubernetes.caches.view import View
from raftalloc.integrations.kubernetes.model.claims import Claim, DeviceId
from raftalloc.integrations.kubernetes.model.naming import ALLOCATION_ANNOTATION
from raftalloc.integrations.kubernetes.scheduling.claim_growth import ClaimGrowth
from raftalloc.integrations.kubernetes.scheduling.supervisor import Supervisor
from tools.support.kubernetes import devices
from tools.support.kubernetes.deployment import GATES
from tools.support.kubernetes.plane import container


def add_sharer(view, name, annotations, **spec):
    metadata = {"namespace": "team", "name": name, "uid": name, "annotations": annotations}
    metadata |= {"creationTimestamp": "", "resourceVersion": "1"}
    spec |= {"containers": [container(cpu=1)], **devices.from_claim("shared")}
    view.pods.store(f"team/{name}", view.project_pod({"metadata": metadata, "spec": spec}))


@pytest.fixture
def view():
    created = View(AsyncMock(), AsyncMock(), "test")
    created.pins_pods = False
    created.claims.devices.enable()
    claim = Claim((), (DeviceId(devices.NVIDIA, "node", "gpu-0"),))
    created.claims._claims.store("team/shared", claim)
    add_sharer(created, "payer", {ALLOCATION_ANNOTATION: "1"}, nodeName="node")
    add_sharer(created, "joiner", {}, schedulingGates=GATES)
    return created


def test_pod_is_not_ungated_once_its_payer_has_left(view):
    growth = ClaimGrowth(view, AsyncMock())
    joiner = view.pods.items["team/joiner"]
    view.pods.store("team/payer", None)
    assert not growth.admit(joiner, 2)


def test_pod_that_is_being_ungated_takes_the_charge_over(view, run):
    growth = ClaimGrowth(view, AsyncMock())
    joiner = view.pods.items["team/joiner"]
    grant = Allocation(id=2, agent_id=joiner.agent, node_id="node", resources=joiner.resources)
    view.client.allocator.get.return_value.allocation = grant
    assert growth.admit(joiner, grant.id)
    view.pods.store("team/payer", None)
    run(growth.catch_up())
    (request,) = view.client.allocator.rebind.call_args.args
    assert request.resources["gpu"] == 1000


def test_stale_copy_of_an_allocation_does_not_undo_a_takeover(view, run):
    supervisor = Supervisor(
        view, Mock(), Counter(), Mock(), preemptors=Mock(), update_node=AsyncMock()
    )
    payer = view.pods.items["team/payer"]
    current = Allocation(id=1, agent_id=payer.agent, node_id="node", resources=payer.resources)
    stale = Allocation(id=1, agent_id=payer.agent, node_id="other", resources={"cpu": 1000})
    view.client.allocator.get.return_value.allocation = current
    run(supervisor.check(payer, stale))
    assert not view.client.allocator.rebind.called
