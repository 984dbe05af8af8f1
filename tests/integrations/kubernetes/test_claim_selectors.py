"""A claim that names a product or a MIG profile works like a node selector."""

import pytest

from raftalloc.integrations.kubernetes.model.devices import find_named_card, project_class
from raftalloc.integrations.kubernetes.model.selectors import read_equalities
from tests.integrations.kubernetes.gpus import ONE, URGENT, start
from tests.integrations.kubernetes.jobs import finish, queue_job, terminating
from tools.support.kubernetes import devices
from tools.support.kubernetes.devices import NVIDIA, gpu, has_attribute, mig, request
from tools.support.kubernetes.plane import eventually

H100 = has_attribute("productName", "NVIDIA H100")
IS_NVIDIA = f"device.driver == '{NVIDIA}'"
MIG_CLASS = "mig.nvidia.com"


def on_a_cluster(test):
    return pytest.mark.cluster(pytest.mark.slow(test))


@pytest.mark.parametrize(
    ("device_type", "expression", "model"),
    [
        ("gpu", H100, "NVIDIA H100"),
        ("gpu", f"({IS_NVIDIA}) &&\n  ({H100})\n".replace("'", '"'), "NVIDIA H100"),
        ("mig", has_attribute("profile", "1g.5gb+me"), "nvidia.com/mig-1g.5gb.me"),
        ("mig", H100, None),
        ("gpu", has_attribute("profile", "1g.5gb"), None),
        ("gpu", f"!({H100})", None),
        ("gpu", f"!({IS_NVIDIA} && {H100})", None),
        ("gpu", f"{H100} || {has_attribute('productName', 'L4')}", None),
        ("gpu", f"{H100} && {has_attribute('productName', 'L4')}", None),
        ("gpu", f"{H100} && {has_attribute('brand', 'Nvidia')}", None),
        ("gpu", f"({IS_NVIDIA} && {H100}) == false", None),
        ("gpu", H100.replace("==", "!="), None),
        ("gpu", H100.replace(NVIDIA, "example.com"), None),
        ("gpu", has_attribute("productName", r"NVIDIA\x20H100"), None),
    ],
)
def test_only_equalities_name_a_model(device_type, expression, model):
    equalities = read_equalities([{"cel": {"expression": expression}}])
    card = find_named_card(project_class(devices.nvidia_class(device_type)), equalities)
    assert (card and card.model) == model


@on_a_cluster
@pytest.mark.parametrize("layout", ["apart", pytest.param("together", marks=pytest.mark.heavy)])
def test_pods_wait_for_their_model_without_quota_and_an_urgent_one_takes_it(site, gpus, layout):
    for models in [["H100"], ["L4"] * 4] if layout == "apart" else [["L4", "H100", "L4", "L4"]]:
        gpus.add_node(*models)
    gpus.limit(3)
    h100 = gpus.add_template("h100", request(model="H100"))
    start(site, "first", **h100)
    for name in ("second", "third"):
        site.add_pod(name, **h100)
        site.await_event(name, "Queued")
    start(site, "small", **gpus.add_template("l4", request(model="L4")))
    gpus.await_charge(2)
    site.add_pod("urgent", **h100, **URGENT)
    assert eventually(lambda: terminating(site)) == {"first"}
    site.remove("first")
    eventually(lambda: site.placed().keys() == {"small", "urgent"})


@on_a_cluster
@pytest.mark.parametrize("place", ["claim", pytest.param("class", marks=pytest.mark.heavy)])
def test_named_model_keeps_its_limit(site, gpus, place):
    gpus.add_node("NVIDIA H100", "NVIDIA H100")
    gpus.add_node("NVIDIA L4")
    gpus.limit(1, "gpu:h100")
    gpus.create(devices.CLASSES, devices.class_body("h100", f"{IS_NVIDIA} && {H100}"))
    wanted = request(model="NVIDIA H100") if place == "claim" else request(1, "h100")
    spec = gpus.add_template("h100", wanted)
    start(site, "first", **spec)
    site.add_pod("second", **spec)
    assert "exceeded quota" in site.await_event("second", "Queued")


@on_a_cluster
def test_job_waits_whole_for_its_mig_profile(site, gpus):
    node = site.add_node()
    gpus.add_slice(node, map(mig, ["3g.20gb"] * 2 + ["1g.5gb"] * 2))
    eventually(lambda: len(site.node(node).devices) == 4)
    spec = gpus.add_template("large", request(1, MIG_CLASS, profile="3g.20gb"))
    start(site, "first", **spec)
    queue_job(site, "whole", 2, pod=spec)
    site.await_event("whole", "Queued")
    assert site.pods().keys() == {"first"}
    finish(site)
    site.await_agreement(2)
    assert gpus.used_models() == ["nvidia.com/mig-3g.20gb"] * 2


@on_a_cluster
def test_profile_of_one_request_does_not_restrict_another(site, gpus):
    node = site.add_node()
    gpus.add_slice(node, map(mig, ["1g.5gb", "3g.20gb"]))
    eventually(lambda: len(site.node(node).devices) == 2)
    requests = request(1, MIG_CLASS, profile="1g.5gb"), request(1, MIG_CLASS)
    start(site, "both", **gpus.add_template("both", *requests))
    assert gpus.used_models() == ["nvidia.com/mig-1g.5gb", "nvidia.com/mig-3g.20gb"]


@on_a_cluster
def test_pod_preempts_only_on_the_model_of_exactly_its_name(site, gpus):
    gpus.add_node("H200 NVL")
    start(site, "longer", priorityClassName="test-low", **ONE)
    gpus.add_node("H200")
    h200 = gpus.add_template("h200", request(model="H200"))
    start(site, "exact", **h200)
    site.add_pod("urgent", **h200, **URGENT)
    assert eventually(lambda: terminating(site)) == {"exact"}


@on_a_cluster
def test_mistyped_model_is_reported_and_blocks_nothing(site, gpus):
    node = site.add_node()
    gpus.add_slice(node, [gpu("H100"), mig("1g.5gb")])
    eventually(lambda: site.node(node).devices)
    gpus.limit(1)
    for name, wanted, text in [
        ("model", request(model="h100"), "productName == 'h100'; its values are H100"),
        ("profile", request(1, MIG_CLASS, profile="1g.5GB"), "'1g.5GB'; its values are 1g.5gb"),
        ("size", request(1, MIG_CLASS, profile="9g"), "profile == '9g'"),
    ]:
        site.add_pod(name, **gpus.add_template(name, wanted), **URGENT)
        assert text in site.await_event(name, "Rejected")
    start(site, "ordinary", **ONE)


@on_a_cluster
def test_product_is_found_under_the_device_plugins_spelling(site, gpus):
    node = site.add_node(labels={"nvidia.com/gpu.product": "NVIDIA-H100"}, gpu=1)
    gpus.add_slice(node, [gpu("NVIDIA H100")])
    start(site, "train", **gpus.add_template("h100", request(model="NVIDIA H100")))
    assert gpus.used_models() == ["NVIDIA-H100"]


@on_a_cluster
@pytest.mark.heavy
def test_autoscaler_can_add_the_first_node_of_a_model(site, gpus):
    gpus.add_node("L4")
    site.system.kill_controller()
    site.system.start("--headroom", "gpu=1")
    try:
        site.add_pod("train", **gpus.add_template("h100", request(model="H100")))
        eventually(lambda: not site.is_gated("train"))
        gpus.add_node("H100")
        site.await_agreement(1)
        assert gpus.used_models() == ["H100"]
    finally:
        site.system.kill_controller()
        site.system.start()


@on_a_cluster
def test_enormous_count_is_reported(site, gpus):
    gpus.add_node("A100")
    for name, model in {"any": "", "named": "A100"}.items():
        huge = request(2**63 - 1, model=model)
        site.add_pod(name, **gpus.add_template(name, huge, huge))
        site.await_event(name, "Rejected")
