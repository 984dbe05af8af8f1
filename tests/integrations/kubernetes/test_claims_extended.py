"""`nvidia.com/gpu` from a DeviceClass, and device taints. Their feature gates need a control plane of their own."""

import pytest

from tests.integrations.kubernetes.gpus import ONE, start
from tools.support.kubernetes import devices
from tools.support.kubernetes.plane import control_plane

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.heavy]


@pytest.fixture(scope="module")
def plane(_programs):
    with control_plane(feature_gates=["DRAExtendedResource", "DRADeviceTaints"]) as running:
        yield running


def test_extended_resource_of_a_class_counts_once(site, gpus):
    change = {"spec": {"extendedResourceName": "nvidia.com/gpu"}}
    site.plane.patch(f"{devices.CLASSES}/{devices.NVIDIA}", change)
    gpus.add_node("A100", "A100", "A100")
    gpus.limit(2)
    site.add_pod("first", gpu=2)
    site.await_node("first")
    site.add_pod("second", gpu=1)
    assert "used: nvidia.com/gpu=2" in site.await_event("second", "Queued")
    gpus.await_charge(2)


def test_tainted_card_counts_only_while_its_pod_runs(site, gpus):
    node = gpus.add_node("H100")
    start(site, "first", **ONE)
    tainted = devices.gpu("H100") | {"taints": [{"key": "xid", "effect": "NoSchedule"}]}
    cards = devices.slice_body(node, [tainted, devices.gpu("L4"), tainted])["spec"]["devices"]
    site.plane.patch(f"{devices.SLICES}/{node}-{devices.NVIDIA}-1", {"spec": {"devices": cards}})
    gpus.await_models(node, "H100", "L4")
    assert gpus.used_models() == ["H100"]
    start(site, "second", **ONE)
    site.remove("first")
    gpus.await_models(node, "L4")
