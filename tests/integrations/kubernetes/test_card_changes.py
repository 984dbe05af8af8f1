"""GPUs that are tainted, withdrawn or shareable."""

import pytest

from tests.integrations.kubernetes.gpus import ONE, URGENT, start
from tests.integrations.kubernetes.jobs import queue_job, terminating
from tests.integrations.kubernetes.site import WAITING
from tools.support.kubernetes import devices
from tools.support.kubernetes.devices import gpu, request
from tools.support.kubernetes.plane import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]


def waiting(site):
    return [name for name, state in site.states() if state == WAITING]


@pytest.mark.parametrize("source", ["slice", "plugin"])
def test_cards_in_use_keep_their_model_while_the_node_reports_none(site, gpus, source):
    def add_node():
        if source == "slice":
            return gpus.add_node("H100", "H100", "H100")
        return site.add_node(labels={"nvidia.com/gpu.product": "H100"}, gpu=3)

    def report(count):
        if source == "plugin":
            amounts = {"nvidia.com/gpu": str(count)}
            site.plane.patch(f"api/v1/nodes/{node}/status", {"status": {"allocatable": amounts}})
        elif count:
            gpus.add_slice(node, [gpu("H100")] * count)
        else:
            site.plane.delete(f"{devices.SLICES}/{node}-{devices.NVIDIA}-1")
        is_offered = bool(count)
        eventually(lambda: any("gpu" in key for key in raftalloc_attributes()) == is_offered)

    def raftalloc_attributes():
        return [key for key in site.node(node).attributes if key.startswith("raftalloc.io/")]

    spec = ONE if source == "slice" else {"gpu": 1}
    node = add_node()
    for name in ("gone", "first", "second"):
        start(site, name, **spec)
    site.remove("gone")  # The others do not have the lowest device numbers.
    site.await_agreement(2)
    gpus.limit(2, "gpu:h100")
    add_node()
    site.add_pod("third", **spec)
    site.await_event("third", "Queued")

    report(0)
    assert waiting(site) == ["third"]
    assert gpus.used_models() == ["H100", "H100"]
    report(3)
    assert waiting(site) == ["third"]
    report(0)
    site.remove("first", "second")
    assert site.await_node("third") != node
    gpus.await_models(node)


def test_card_that_leaves_its_slice_stays_only_while_its_pod_runs(site, gpus):
    node = gpus.add_node("H100")
    start(site, "first", **ONE)
    body = devices.slice_body(node, [gpu("H100")], generation=2)
    body["spec"]["devices"][0]["name"] = "healthy"
    gpus.create(devices.SLICES, body)
    gpus.await_models(node, "H100", "H100")
    start(site, "second", **ONE)
    site.add_pod("third", **ONE)
    site.await_event("third", "Queued")
    site.remove("first")
    eventually(lambda: len(site.allocations()) == 2)
    gpus.await_models(node, "H100")
    assert waiting(site) == ["third"]


def test_shareable_card_affects_only_the_pods_that_may_use_it(site, gpus):
    gpus.add_node("A100", "A100", labels={"sort": "ordinary"})
    other = site.add_node()
    gpus.add_slice(other, [gpu("L4"), gpu("L4", type="dynamic")])
    gpus.await_models(other, "L4")
    ordinary = {"select": {"sort": "ordinary"}, **ONE}
    start(site, "first", **ordinary)
    queue_job(site, "whole", 2, pod=ordinary)
    site.await_event("whole", "Queued")
    assert site.pods().keys() == {"first"}
    site.add_pod("urgent", **gpus.add_template("pair", request(2, model="A100")), **URGENT)
    assert eventually(lambda: terminating(site)) == {"first"}
