"""`nvidia.com/gpu` from a DeviceClass. Its feature gate needs a control plane of its own."""

import pytest

from tools.support.kubernetes import devices
from tools.support.kubernetes.plane import control_plane

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.heavy]


@pytest.fixture(scope="module")
def plane(_programs):
    with control_plane(feature_gates=["DRAExtendedResource"]) as running:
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
