"""GPUs from resource claims, which the real kube-scheduler allocates."""

import csv
import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftalloc.api.v1.quotas_pb2 import GetQuotaUsageRequest
from tests.integrations.kubernetes.gpus import ONE, TWO, URGENT, start
from tests.integrations.kubernetes.jobs import (
    finish,
    label_job,
    queue_job,
    running_jobs,
    set_quota_owner,
    terminating,
)
from tests.integrations.kubernetes.manifests import MOUNT, ZONE, volume
from tests.integrations.kubernetes.site import WAITING, admin_environment, invoke
from tools.support.kubernetes import devices
from tools.support.kubernetes.devices import NVIDIA, gpu, request
from tools.support.kubernetes.plane import container, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

MIG = "nvidia.com/mig-1g.5gb"
OPAQUE_T4 = request(expression=f"device.attributes['{NVIDIA}'].productName.startsWith('T4')")


def usage(site, kind):
    query = GetQuotaUsageRequest(agent_type=site.namespace)
    quota = site.system.run(site.system.client.quotas.get_quota_usage(query)).quota
    return next(each for each in quota.kinds if each.kind == kind)


def test_node_follows_the_newest_generation_of_its_pool(site, gpus):
    node = gpus.add_node("NVIDIA A100", "NVIDIA A100")
    assert site.node(node).attributes["gpu.memory_gb"] == "40"
    cards = [gpu("H100", "80Gi"), gpu(memory="5Gi", type="mig", profile="1g.5gb"), gpu(type="vfio")]
    newer = gpus.add_slice(node, cards, generation=2)
    gpus.await_models(node, "H100", MIG)
    assert site.node(node).attributes["gpu.card_memory_gb"] == "80,5"
    site.plane.delete(newer)
    gpus.await_models(node, "NVIDIA A100", "NVIDIA A100")


def test_card_of_both_a_plugin_and_a_slice_counts_once(site, gpus):
    node = gpus.add_node("A100", "A100", gpu=2)
    assert site.node(node).capacity["gpu"] == 2000


def test_amd_gpu_is_charged(site, gpus):
    driver = "gpu.amd.com"
    gpus.create(devices.CLASSES, devices.class_body(driver, f"device.driver == '{driver}'"))
    gpus.add_slice(site.add_node(), [gpu("MI300X", type="amdgpu")], driver=driver)
    start(site, "train", **gpus.add_template("amd", request(1, driver)))
    assert gpus.used_models() == ["MI300X"]


def test_mig_device_is_charged_as_with_a_plugin(site, gpus):
    gpus.add_slice(site.add_node(), [gpu(), gpu(type="mig", profile="1g.5gb")])
    start(site, "small", **gpus.add_template("mig", request(1, "mig.nvidia.com")))
    eventually(lambda: "cpu.nvidia_com_mig-1g_5gb" in site.allocations()[0].resources)
    assert gpus.used_models() == [MIG]


def test_requests_add_up_once_for_all_containers_and_fill_the_quota(site, gpus):
    gpus.add_node(*["A100"] * 8)
    gpus.limit(4)
    gpus.add_template("three", request(1), request(2))
    containers = [container(name, cpu=1) for name in "ab"]
    for each in containers:
        each["resources"]["claims"] = [{"name": "three"}, {"name": "one"}]
    start(site, "first", containers=containers, **devices.from_template("three", "one"))
    gpus.await_charge(4)
    site.add_pod("second", **ONE)
    assert "used: nvidia.com/gpu=4" in site.await_event("second", "Queued")
    site.remove("first")
    gpus.await_charge(1)


@pytest.mark.parametrize("wanted", [devices.ALL, devices.first_of(9, 3, 1)], ids=["all", "first"])
def test_open_ended_claim_needs_quota_for_the_most_and_pays_for_what_it_gets(site, gpus, wanted):
    gpus.add_node("A100", "A100", "A100")
    gpus.limit(5)
    spec = gpus.add_template("open", wanted)
    start(site, "first", **spec)
    gpus.add_node("T4")
    site.add_pod("second", **spec)
    assert "exceeded quota" in site.await_event("second", "Queued")
    gpus.limit(6)
    gpus.await_charge(4)


@pytest.mark.parametrize("nodes", [["A100", "T4 T4"], ["A100 T4"]], ids=["apart", "together"])
def test_selected_model_is_charged_after_binding(site, gpus, nodes):
    for models in nodes:
        gpus.add_node(*models.split())
    gpus.limit(1, "gpu:t4")
    start(site, "picky", **gpus.add_template("t4", OPAQUE_T4))
    eventually(lambda: gpus.used_models() == ["T4"])
    assert usage(site, "gpu:t4").used == 1000


def test_own_class_is_charged_before_binding_if_it_names_the_driver_and_else_after(site, gpus):
    gpus.add_node("A100", "A100")
    gpus.limit(1)
    gpus.create(devices.CLASSES, devices.class_body("opaque", "device.driver.startsWith('gpu.')"))
    gpus.create(devices.CLASSES, devices.class_body("named", f'device.driver == "{NVIDIA}"'))
    start(site, "first", **gpus.add_template("opaque", request(1, "opaque")))
    gpus.await_charge(1)
    site.add_pod("second", **gpus.add_template("named", request(1, "named")))
    assert "exceeded quota" in site.await_event("second", "Queued")


def test_selector_that_may_match_nothing_evicts_nothing(site, gpus):
    gpus.add_node("A100", "A100")
    gpus.limit(1)
    start(site, "running", **ONE)
    site.add_pod("picky", **URGENT, **gpus.add_template("t4", OPAQUE_T4))
    site.await_event("picky", "Queued")
    site.add_pod("later", **ONE)
    site.await_event("later", "Queued")  # By now, the first has been reviewed for a handover.
    assert not site.logged("Preempting")


def test_claim_of_an_ungated_pod_is_subtracted(site, gpus):
    node = gpus.add_node("A100", "T4")
    start(site, "plain", schedulingGates=[], **gpus.add_template("a100", request(model="A100")))
    gpus.await_models(node, "T4")
    site.remove("plain")
    gpus.await_models(node, "A100", "T4")


def test_admin_access_and_other_devices_are_not_charged(site, gpus):
    driver = "compute-domain.nvidia.com"
    gpus.add_slice(gpus.add_node("A100"), [{}], driver=driver)
    gpus.create(devices.CLASSES, devices.class_body("channel", f"device.driver == '{driver}'"))
    gpus.limit(0)
    labels = {"resource.kubernetes.io/admin-access": "true"}
    site.plane.patch(site.path, {"metadata": {"labels": labels}})
    for name, wanted in {
        "admin": request(adminAccess=True),
        "channel": request(1, "channel"),
    }.items():
        start(site, name, **gpus.add_template(name, wanted))
        site.await_event(name, "ClaimNotCharged")
    assert gpus.charged() == 0


def test_gpu_that_belongs_to_no_node_is_usable_and_charged(site, gpus):
    body = devices.slice_body(site.add_node(), [gpu()])
    body["spec"] |= {"nodeName": None, "allNodes": True}
    gpus.create(devices.SLICES, body)
    start(site, "remote", **ONE)
    site.await_agreement(1)
    eventually(lambda: gpus.charged() == 1)


def test_missing_object_is_awaited_without_a_request(site, gpus):
    gpus.add_node("A100", "A100", "A100")
    queue_job(site, "template", 1, pod=devices.from_template("late"))
    site.add_pod("claim", **devices.from_claim("late"))
    site.add_pod("class", **gpus.add_template("classless", request(1, "late")))
    kinds = {"template": "ResourceClaimTemplate", "claim": "ResourceClaim", "class": "DeviceClass"}

    def is_reported(name):
        events = site.events(name, "WaitingForClaim")
        return any(f"{kinds[name]} late is missing" in each["message"] for each in events)

    eventually(lambda: all(map(is_reported, kinds)))
    assert not site.allocations()
    gpus.add_template("late", request())
    gpus.add_claim("late", request())
    gpus.create(devices.CLASSES, devices.class_body("late", f"device.driver == '{NVIDIA}'"))
    gpus.await_charge(3)


def test_resource_quota_of_a_gpu_class_is_imported(site, gpus):
    gpus.add_node("A100")
    suffix = "deviceclass.resource.k8s.io/devices"
    hard = {f"{NVIDIA}.{suffix}": "3", f"nic.{suffix}": "5"}
    site.create(
        f"{site.path}/resourcequotas", {"metadata": {"name": "gpus"}, "spec": {"hard": hard}}
    )
    set_quota_owner(site, "kubernetes")
    site.await_event(site.namespace, "QuotaImported")
    assert usage(site, "gpu").limit == 3000


def test_job_starts_whole_and_an_urgent_one_preempts_it(site, gpus):
    gpus.add_node("A100", "A100")
    start(site, "first", **ONE)
    queue_job(site, "whole", 2, pod=ONE)
    site.await_event("whole", "Queued")
    assert site.pods().keys() == {"first"}
    finish(site)
    site.await_agreement(2)
    queue_job(site, "urgent", 1, pod=TWO | URGENT)
    eventually(lambda: site.remove(*terminating(site)) or running_jobs(site) == {"urgent"})
    gpus.await_charge(2)


def test_pod_preempts_once_its_volume_works_on_every_node_with_gpus(site, gpus):
    gpus.add_node("A100", labels={ZONE: "a"})
    elsewhere = gpus.add_node("A100", labels={ZONE: "b"})
    start(site, "near", select={ZONE: "a"}, **ONE)
    start(site, "far", priorityClassName="test-low", **ONE)
    for each in volume("a"):
        site.create(*each)
    site.add_pod("urgent", **ONE, **URGENT, **MOUNT)
    site.await_event("urgent", "Queued")
    site.add_pod("later", priorityClassName="test-low", **ONE)
    site.await_event("later", "Queued")
    assert not site.logged("Preempting")
    site.plane.patch(f"api/v1/nodes/{elsewhere}", {"metadata": {"labels": {ZONE: "a"}}})
    eventually(
        lambda: site.remove(*terminating(site)) or site.placed().keys() == {"near", "urgent"}
    )
    site.plane.delete(f"api/v1/persistentvolumes/{site.namespace}")


def test_labelled_job_preempts_by_its_class(site, gpus):
    gpus.add_node("A100")
    start(site, "low", priorityClassName="test-low", **ONE)
    queue_job(site, "labelled", 1, pod=devices.from_template("late"))
    label_job(site, "labelled", "critical")
    gpus.add_template("late", request())
    eventually(lambda: site.remove(*terminating(site)) or running_jobs(site) == {"labelled"})


def test_old_role_counts_no_claim_and_the_new_one_charges_running_pods(site, gpus):
    def restart_with(rules):
        site.system.kill_controller()
        site.plane.patch(f"{roles}/{role['metadata']['name']}", {"rules": rules})
        return site.system.start()

    roles = "apis/rbac.authorization.k8s.io/v1/clusterroles"
    (role,) = site.plane.get(roles, labelSelector="app.kubernetes.io/component=controller")["items"]
    node = gpus.add_node("A100", "A100")
    gpus.limit(1)
    try:
        old = restart_with(
            [each for each in role["rules"] if "resource.k8s.io" not in each["apiGroups"]]
        )
        start(site, "large", **TWO)
        site.await_event("large", "ClaimNotCharged")
        assert not site.node(node).devices
        assert old.log.read_text().count("resourceslices") == 1
    finally:
        restart_with(role["rules"])
    gpus.await_charge(2)
    assert not terminating(site)


def test_open_ended_claim_needs_no_quota_for_a_node_that_it_does_not_tolerate(site, gpus):
    gpus.add_node("A100", "A100", taints=[{"key": "reserved", "effect": "NoSchedule"}])
    gpus.add_node("T4")
    gpus.limit(1)
    site.add_pod("all", **gpus.add_template("all", devices.ALL))
    site.await_node("all")


def test_claimed_gpu_is_in_the_fair_share_the_explanation_and_the_bill(site, gpus, tmp_path):
    gpus.add_node("A100", "A100")
    gpus.limit(1)
    start(site, "a", **ONE)
    site.add_pod("other", **ONE)
    site.await_event("other", "Queued")
    query = GetQuotaUsageRequest(agent_type=site.namespace)
    quota = site.system.run(site.system.client.quotas.get_quota_usage(query)).quota
    assert quota.share_millionths == 500_000
    (waiting,) = (each for each in site.allocations() if each.state == WAITING)
    assert "1 of 1 GPU in use" in invoke(site.system, f"explain {waiting.id}").stdout
    rates = tmp_path / "rates.toml"
    rates.write_text('rates = {gpu = 0, "gpu:a100" = 3600}')
    program = Path(sys.executable).with_name("raftalloc")
    command = [program, "usage", "report", "--csv", "--rates", rates]
    environment = os.environ | admin_environment(site.system)
    report = subprocess.check_output(command, env=environment, text=True)
    rows = (row for row in csv.DictReader(report.splitlines()) if row["group"] == site.namespace)
    assert sum(float(row["cost"] or 0) for row in rows) > 0, report
