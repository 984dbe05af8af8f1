"""raftalloc's policy and accounting, while kube-scheduler chooses the nodes."""

import signal

import pytest

from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.integrations.kubernetes.model.naming import ALLOCATION_ANNOTATION, GROUP_LABEL
from tests.integrations.kubernetes.manifests import spread
from tests.integrations.kubernetes.site import LIVE, WAITING, cli
from tools.support.kubernetes.plane import container, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SPREAD = spread("test", "zone", "ScheduleAnyway")


def listening(cpu):
    return [container(cpu=cpu) | {"ports": [{"containerPort": 80, "hostPort": 80}]}]


def allocation(site, name):
    return next(each for each in site.allocations() if each.agent_id.split("/")[2] == name)


def test_an_unschedulable_pod_keeps_its_quota_and_frees_its_node(site):
    node = site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=15")
    site.add_pod("first", containers=listening(1))
    site.await_node("first")
    site.add_pod("second", containers=listening(7))
    assert "ports" in site.await_event("second", "NotBound")
    before = allocation(site, "second")
    assert before.node_id == UNPLACED
    for line in ("node list", "status", "allocation list"):
        cli(site.system, line)
    site.add_pod("other", 7)
    assert site.await_node("other") == node
    site.add_pod("excess")
    assert f"exceeded quota: {site.namespace}, requested: cpu=" in site.await_event(
        "excess", "Queued"
    )

    added = site.add_node()
    site.await_agreement(3)
    after = allocation(site, "second")
    assert (after.id, after.fencing_token, after.node_id) == (
        before.id,
        before.fencing_token,
        added,
    )
    assert site.node(UNPLACED) is None


def test_spread_pods_respect_pools_cordons_reservations_and_other_clients(site):
    names = "free", "dedicated", "cordoned", "reserved", "shared"
    nodes = {name: site.add_node({"zone": name, "pool": name}) for name in names}
    for line in (
        "quota set others cpu=100",
        "pool create dedicated --dedicated-to others",
        f"node cordon {nodes['cordoned']}",
        "reservation create audit cpu=8 --type others -c zone=reserved --start +5m --duration 1h",
        "submit cpu=6 --agent others_2 -c zone=shared --duration 1h",
    ):
        cli(site.system, line)
    for number in range(11):
        site.add_pod(f"pod-{number}", **SPREAD)
    site.await_agreement(10)
    assert sorted(site.placed().values()) == [nodes["free"]] * 8 + [nodes["shared"]] * 2
    assert not any(map(site.is_deleting, site.pods()))
    assert [each.state for each in site.system.allocations("others")] == [LIVE]


def test_spread_pods_stay_within_a_quota_by_gpu_model(site):
    models = {"a": "NVIDIA-A100-SXM4-80GB", "b": "Tesla-T4"}
    a100, t4 = (
        site.add_node({"zone": zone, "nvidia.com/gpu.product": model}, gpu=4)
        for zone, model in models.items()
    )
    cli(site.system, f"quota set {site.namespace} gpu:a100=1")
    for number in range(4):
        site.add_pod(f"pod-{number}", gpu=1, **SPREAD)
    site.await_agreement(4)
    assert list(site.placed().values()) == [t4] * 4
    site.add_pod("fifth", gpu=1)
    assert site.await_node("fifth") == a100
    site.add_pod("sixth", gpu=1)
    assert "gpu:a100" in site.await_event("sixth", "Queued")


def test_pods_wait_for_a_custom_kind(site):
    site.add_node()
    cli(site.system, "node register licences --provider matlab=1")
    site.add_pod("first", annotations={"custom.matlab": "1"})
    site.await_node("first")
    site.add_pod("second", annotations={"custom.matlab": "1"})
    assert "matlab" in site.await_event("second", "Queued")
    site.remove("first")
    site.await_node("second")


def test_a_queue_label_that_charges_nothing_is_reported(site):
    site.add_node()
    cli(site.system, "quota set agents gpu=1")
    template = site.template()
    template["spec"]["restartPolicy"] = "Never"
    metadata = {"name": "train", "labels": {"raftalloc.io/queue": "agents"}}
    job = {"metadata": metadata, "spec": {"template": template, "suspend": True}}
    site.plane.create(f"apis/batch/v1/namespaces/{site.namespace}/jobs", job)
    assert f"charged to {site.namespace}" in site.await_event("train", "QueueIsNotQuota")


def test_a_late_node_assignment_does_not_displace_another_client(site):
    site.add_node({"pool": "late"})
    site.add_pod("first", containers=listening(1))
    site.await_node("first")
    site.add_pod("late", containers=listening(4))
    site.await_event("late", "NotBound")
    cli(site.system, "submit cpu=6 --agent outside_1 -c pool=late --duration 1h")
    site.remove("first")
    assert "cannot follow" in site.await_event("late", "Evicted")
    assert [each.state for each in site.system.allocations("outside")] == [LIVE]


def test_a_victim_that_is_stuck_terminating_is_replaced(site):
    for name in ("older", "stuck"):
        site.add_node()
        site.add_pod(name, 8)
        site.await_node(name)
    site.plane.delete(f"{site.path}/pods/stuck", gracePeriodSeconds=1)
    site.add_pod("urgent", 8, priorityClassName="test-critical")
    site.await_event("older", "Preempted")
    site.remove("older")
    site.await_node("urgent")


def test_a_constrained_pod_preempts_for_quota(site):
    site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=2")
    site.add_pod("low", 2)
    site.await_node("low")
    site.add_pod("urgent", containers=listening(2), priorityClassName="test-critical")
    site.await_event("low", "Preempted")
    assert site.is_gated("urgent")
    site.remove("low")
    site.await_agreement(1)


def test_edits_and_resizes_do_not_escape_the_quota(site):
    site.add_node(cpu=16)
    cli(site.system, f"quota set {site.namespace} cpu=3")
    site.add_pod("single")
    site.add_pod("member", group="group", size=1)
    site.await_agreement(2)
    site.system.kill_controller()
    edit = {"annotations": {ALLOCATION_ANNOTATION: None}, "labels": {GROUP_LABEL: None}}
    for name in ("single", "member"):
        site.plane.patch(f"{site.path}/pods/{name}", {"metadata": edit})
    site.plane.patch(
        f"{site.path}/pods/single/resize", {"spec": {"containers": [container(cpu=6)]}}
    )
    site.system.start()
    site.await_event("single", "AnnotationRestored")
    eventually(lambda: allocation(site, "single").resources["cpu"] == 6000)
    site.add_pod("next")
    assert f"exceeded quota: {site.namespace}, requested: cpu=" in site.await_event(
        "next", "Queued"
    )
    assert site.states() == [("group", LIVE), ("next", WAITING), ("single", LIVE)]


def test_a_resize_into_another_clients_capacity_evicts_only_once_applied(site):
    def report(cpu):
        statuses = [{"name": "main", "resources": container(cpu=cpu)["resources"]}]
        site.plane.patch(
            f"{site.path}/pods/grown/status", {"status": {"containerStatuses": statuses}}
        )

    site.add_node({"pool": "resize"})
    site.add_pod("grown", 2)
    site.add_pod("neighbour", 4)
    site.await_agreement(2)
    report(cpu=2)
    cli(site.system, "submit cpu=1 --agent bystander_1 -c pool=resize --duration 1h")
    site.plane.patch(f"{site.path}/pods/grown/resize", {"spec": {"containers": [container(cpu=6)]}})
    site.await_event("grown", "ResizeRejected")
    assert not site.is_deleting("grown")
    assert not site.events("grown", "Overcommitted")
    report(cpu=6)
    assert "cannot follow" in site.await_event("grown", "Evicted")


@pytest.mark.parametrize("resource", ["nvidia.com/gpu", "example.com/fpga"])
def test_a_resource_without_a_device_plugin_is_named(site, resource):
    site.add_node()
    site.add_pod("train", containers=[container(**{resource: 1})])
    message = site.await_event("train", "Rejected")
    assert f"no node advertises {resource}; a device plugin is needed" in message
    assert "DRA" in message
    node = site.add_node(**{resource: 1})
    assert site.await_node("train") == node


def test_mig_devices_count_as_gpus_and_a_missing_gate_is_reported(site):
    mig = {"nvidia.com/mig-1g.5gb": 4}
    site.add_node(**mig)
    cli(site.system, f"quota set {site.namespace} gpu=0")
    site.add_pod("sliced", containers=[container(**mig)])
    site.add_pod("ungated", annotations={"api_quota": "5"}, schedulingGates=[])
    assert "quota" in site.await_event("sliced", "Rejected")
    assert "raftalloc.io/allocation" in site.await_event("ungated", "MissingGate")


def test_pods_within_quota_and_headroom_become_unschedulable(site):
    site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=20 gpu=0")
    burst = {"select": {"pool": "burst"}}
    site.add_pod("a-member", 6, group="group", size=1, **burst)
    site.add_pod("a-over-quota", gpu=1, **burst)
    site.add_pod("b", containers=[container(cpu=2, **{"example.com/new": 1})], **burst)
    for name in "cd":
        site.add_pod(name, 2, **burst)
    site.await_event("d", "Rejected")
    assert all(map(site.is_gated, site.pods()))

    site.system.kill_controller()
    site.system.start("--headroom", "cpu=5")
    eventually(lambda: sum(bool(site.events(name, "FailedScheduling")) for name in "bcd") == 2)
    assert [each.node_id for each in site.allocations()] == [UNPLACED] * 2
    assert sum(map(site.is_gated, site.pods())) == 3
    site.add_node({"pool": "burst"}, cpu=16, **{"example.com/new": 1})
    site.await_agreement(4)
    site.system.kill_controller()
    site.system.start()


@pytest.mark.heavy
def test_a_short_quota_holds_through_a_controller_kill_and_a_failover(site):
    system, cluster, finished = site.system, site.system.cluster, []
    for zone in "abc":
        site.add_node({"zone": zone})
    cli(system, f"quota set {site.namespace} cpu=4")
    for number in range(20):
        site.add_pod(f"pod-{number}", **({"containers": listening(1)} if number % 3 else SPREAD))

    def running():
        # Only this test ends pods, so an excess would last until it is seen here.
        pods = site.pods()
        assert sum("schedulingGates" not in pod["spec"] for pod in pods.values()) <= 4
        return sorted(site.placed(pods))

    leader = system.run(cluster.wait_leader())
    while len(finished) < 20:
        finished.append(eventually(running)[0])
        site.remove(finished[-1])
        if len(finished) == 5:
            system.kill_controller()
            system.start()
        elif len(finished) == 10:
            leader = system.run(cluster.wait_leader())
            cluster.signal(leader, signal.SIGKILL)
    assert site.logged("Granted") == dict.fromkeys(finished, 1)
    cluster.start(leader)
