"""The pod that is charged for a shared claim leaves at the moment when another pod joins it."""

from unittest.mock import AsyncMock, Mock

import pytest

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.errors import InvalidRequest
from raftalloc.integrations.kubernetes.caches.view import View
from raftalloc.integrations.kubernetes.model.claims import Claim, DeviceId
from raftalloc.integrations.kubernetes.model.naming import ALLOCATION_ANNOTATION
from raftalloc.integrations.kubernetes.scheduling.claims.charging import ClaimCharger
from tests.integrations.kubernetes.mocks import build_supervisor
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
    created.allocations.read = AsyncMock(return_value=[])
    created.claims.devices.enable()
    claim = Claim((), (DeviceId(devices.NVIDIA, "node", "gpu-0"),))
    created.claims._claims.store("team/shared", claim)
    add_sharer(created, "charged", {ALLOCATION_ANNOTATION: "1"}, nodeName="node")
    add_sharer(created, "joiner", {}, schedulingGates=GATES)
    return created


def test_pod_is_not_ungated_once_the_charged_pod_has_left(view):
    charger = ClaimCharger(view, AsyncMock(), Mock())
    joiner = view.pods.items["team/joiner"]
    view.pods.store("team/charged", None)
    assert not charger.admit(joiner, 2)


def test_pod_that_is_being_ungated_takes_the_charge_over(view, run):
    charger = ClaimCharger(view, AsyncMock(), Mock())
    run(charger.catch_up())  # This finishes the recovery at the start.
    joiner = view.pods.items["team/joiner"]
    grant = Allocation(id=2, agent_id=joiner.agent, node_id="node", resources=joiner.resources)
    view.client.allocator.get.return_value.allocation = grant
    assert charger.admit(joiner, grant.id)
    view.pods.store("team/charged", None)
    run(charger.catch_up())
    (request,) = view.client.allocator.rebind.call_args.args
    assert request.resources["gpu"] == 1000


def test_stale_copy_of_an_allocation_does_not_undo_a_takeover(view, run):
    supervisor = build_supervisor(view)
    charged = view.pods.items["team/charged"]
    current = Allocation(id=1, agent_id=charged.agent, node_id="node", resources=charged.resources)
    stale = Allocation(id=1, agent_id=charged.agent, node_id="other", resources={"cpu": 1000})
    view.client.allocator.get.return_value.allocation = current
    run(supervisor.check(charged, stale))
    assert not view.client.allocator.rebind.called


def test_grants_since_the_end_of_a_claims_allocation_are_unusable_before_the_watch_reports_it(
    view, run
):
    async def scenario():
        charger = ClaimCharger(view, AsyncMock(), Mock())
        await charger.catch_up()
        view.pods.store("team/charged", None)
        add_sharer(view, "a", {ALLOCATION_ANNOTATION: "1"}, nodeName="node")
        add_sharer(view, "b", {ALLOCATION_ANNOTATION: "2"}, nodeName="node")
        grants = [
            Allocation(id=ms, request_id=ms, granted_ms=ms, fencing_token=1, resources={kind: 1})
            for ms, kind in {9: "gpu", 10: "gpu", 11: "cpu"}.items()
        ]
        view.client.allocator.get_many.return_value = [None, Allocation(id=2)]
        view.client.allocator.get.return_value.allocation = Allocation(id=1, ended_ms=10)
        view.allocations.read = AsyncMock(return_value=grants)
        assert not await charger.confirm_grants([(view.pods.items["team/joiner"], grants[1])])
        assert list(map(charger.recovery.is_usable, grants)) == [True, False, True]

    run(scenario())


def test_pod_that_leaves_during_a_refused_takeover_retains_no_allocation(view, run):
    def refuse(_request):
        view.pods.store("team/successor", None)
        raise InvalidRequest("resources", "refused")

    charger = ClaimCharger(view, AsyncMock(), Mock())
    run(charger.catch_up())
    charger.ledger.record_own_allocation(view.pods.items["team/charged"])
    add_sharer(view, "successor", {ALLOCATION_ANNOTATION: "2"}, nodeName="node")
    add_sharer(view, "third", {ALLOCATION_ANNOTATION: "3"}, nodeName="node")
    grant = Allocation(id=2, agent_id=view.pods.items["team/successor"].agent)
    view.client.allocator.get.return_value.allocation = grant
    view.client.allocator.get_many.side_effect = lambda ids: [grant] * len(ids)
    view.client.allocator.rebind.side_effect = refuse
    view.pods.store("team/charged", None)
    run(charger.catch_up())
    assert view.client.allocator.rebind.called
    assert not view.allocations.retained
