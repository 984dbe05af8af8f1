"""`raftalloc kubernetes` between a real control plane and three replicas.

It has only the Kubernetes permissions and the raftalloc role that the Helm chart gives it.
"""

import re
import signal
from pathlib import Path

import pytest

from raftalloc.api.v1.fleet_pb2 import Node
from raftalloc.api.v1.types_pb2 import Allocation
from tests.integrations.kubernetes.site import LIVE, WAITING, cli
from tools.support.certificates import now_s, renew_all
from tools.support.kubernetes.deployment import GATES
from tools.support.kubernetes.plane import container, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_a_job_waits_for_api_quota_and_is_then_bound(site):
    node = site.add_node()
    site.system.add_provider("llm", **{"api_quota.llm": 100_000, "db_connections": 5_000})
    site.add_pod("first", annotations={"api_quota.llm": "80"})
    site.await_node("first")
    site.add_job(
        "report", site.template(annotations={"api_quota.llm": "1/s", "db_connections": "2"})
    )
    (name,) = eventually(lambda: site.pods().keys() - {"first"})
    site.await_event(name, "Queued")
    described = site.plane.run("kubectl", "describe", "pod", "-n", site.namespace, name)
    shortage = "60 requests/min requested, 20 available on llm"
    assert re.search(rf"Queued .* raftalloc +{shortage}.*position 1 ", described), described
    assert site.is_gated(name)

    site.set_phase("first", "Succeeded")
    assert site.await_node(name) == node
    site.await_agreement(1)
    expected = {"cpu": 1000, "cpu.pods": 1000, "api_quota.llm": 60_000, "db_connections": 2000}
    assert dict(site.allocations()[0].resources) == expected
    assert node in site.await_event(name, "Granted")
    site.set_phase(name, "Failed")
    eventually(lambda: name not in dict(site.states()))


def test_a_critical_pod_evicts_a_low_one_when_its_disruption_budget_allows(site):
    node = site.add_node(cpu=4)
    site.add_pod("low", 3, priorityClassName="test-low")
    site.await_node("low")
    site.set_phase("low", "Running")
    budgets = f"apis/policy/v1/namespaces/{site.namespace}/poddisruptionbudgets"
    spec = {"minAvailable": 1, "selector": {"matchLabels": {"app": "test"}}}
    site.plane.create(budgets, {"metadata": {"name": "keep"}, "spec": spec})
    eventually(lambda: site.plane.get(f"{budgets}/keep")["status"].get("currentHealthy"))

    site.add_pod("urgent", 2, priorityClassName="test-critical")
    assert "disruption budget" in site.await_event("low", "EvictionBlocked")
    eventually(lambda: site.logged("Preempting")["low"] > 1)  # The grace period has passed.
    charged = [("low", Allocation.STATE_PREEMPTING), ("urgent", WAITING)]
    assert (site.states(), site.is_deleting("low")) == (charged, False)

    site.plane.delete(f"{budgets}/keep")
    site.await_event("low", "Preempted")
    reasons = [each.get("reason") for each in site.pods()["low"]["status"]["conditions"]]
    assert "EvictionByEvictionAPI" in reasons
    assert (site.states(), site.is_deleting("low"), site.is_gated("urgent")) == (
        charged,
        True,
        True,
    )
    site.remove("low")
    assert site.await_node("urgent") == node
    site.await_states(("urgent", LIVE))


def test_nodes_are_discovered_and_followed(site):
    taints = [
        {"key": "team", "value": "a", "effect": "NoSchedule"},
        {"key": "spot", "effect": "PreferNoSchedule"},
    ]
    labels = {"nvidia.com/gpu.product": "T4", "role": ""}
    name = site.add_node(labels, taints=taints, cpu="7500m", memory="2G", gpu=4, pods=10)
    node, path = site.node(name), f"api/v1/nodes/{name}"
    full = {"cpu": 7500, "memory": 1907, "gpu": 4000, "cpu.pods": 10_000}
    assert (dict(node.capacity), [each.model for each in node.devices]) == (full, ["T4"] * 4)
    assert (node.attributes["role"], dict(node.taints)) == ("", {"team:NoSchedule": "a"})
    assert dict(node.soft_taints) == {"spot:PreferNoSchedule": ""}

    site.add_pod("daemon", 2, gpu=3, schedulingGates=[], nodeName=name)
    less = full | {"cpu": 5500, "gpu": 1000, "cpu.pods": 9_000}
    eventually(lambda: dict(site.node(name).capacity) == less)
    site.add_pod("trainer", gpu=2, tolerations=[{"key": "team", "operator": "Exists"}])
    assert "gpu" in site.await_event("trainer", "Rejected").lower()
    site.set_phase("daemon", "Succeeded")
    assert site.await_node("trainer") == name
    assert dict(site.node(name).capacity) == full

    def ready(status):
        return f"{path}/status", {"status": {"conditions": [{"type": "Ready", "status": status}]}}

    for change, state in (
        ((path, {"spec": {"unschedulable": True}}), Node.STATE_CORDONED),
        ((path, {"spec": {"unschedulable": False}}), Node.STATE_READY),
        (ready("False"), Node.STATE_CORDONED),
        (ready("True"), Node.STATE_READY),
    ):
        site.plane.patch(*change)
        eventually(lambda state=state: site.node(name).state == state)
    eventually(lambda: "raftalloc.io/cordon-reason" not in site.node(name).attributes)

    cli(site.system, f"node cordon {name}")
    cli(site.system, f"node register {name} -a rack=7")
    site.plane.patch(path, {"metadata": {"labels": {"role": "db"}}})
    eventually(lambda: site.node(name).attributes["role"] == "db")
    assert site.node(name).state == Node.STATE_CORDONED, "the operator's cordon stays"
    assert site.node(name).attributes["rack"] == "7"

    site.plane.delete(path)
    assert "NODE_REMOVED" in site.await_event("trainer", "Evicted")
    assert site.node(name) is None


def test_selectors_tolerations_and_the_pod_limit_are_respected(site):
    many = {f"feature-{number}": "yes" for number in range(80)}
    small = site.add_node({"zone": "a"}, pods=1)
    labelled = site.add_node({**many, "zone": "b", "a-long-and-rare-label": "1"}, pods=2)
    tainted = site.add_node({"zone": "c"}, taints=[{"key": "k", "effect": "NoSchedule"}])

    def zones(*names):
        terms = [
            {"matchExpressions": [{"key": "zone", "operator": "In", "values": [n]}]} for n in names
        ]
        required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
        return {"nodeAffinity": required}

    site.add_pod("rare", select={"a-long-and-rare-label": "1"})
    assert site.await_node("rare") == labelled
    for name in ("either-1", "either-2"):
        site.add_pod(name, 0, affinity=zones("a", "b"))
    assert {site.await_node("either-1"), site.await_node("either-2")} == {small, labelled}
    site.add_pod(
        "wrong-effect", tolerations=[{"key": "k", "operator": "Exists", "effect": "NoExecute"}]
    )
    site.add_pod("tolerant", tolerations=[{"operator": "Exists", "effect": "NoSchedule"}])
    assert site.await_node("tolerant") == tainted
    assert site.await_event("wrong-effect", "Queued").startswith("Insufficient pods")
    site.remove("wrong-effect")
    eventually(lambda: len(site.states()) == 4)


def test_a_bad_annotation_affects_only_its_pod(site):
    site.add_node()
    site.system.add_provider("database", query_capacity=9_000)
    bad = {"amount": {"query_capacity": "lots\x85\x1b[2J"}, "key": {"api-qouta": "1"}}
    for name, annotations in bad.items():
        site.add_pod(name, annotations=annotations)
    site.add_pod("unknown", annotations={"api_quota.none": "1"})
    site.add_pod("other-gate", schedulingGates=[*GATES, {"name": "example.com/other"}])
    site.add_pod("good")
    site.await_node("good")
    message = site.await_event("amount", "InvalidAnnotation")
    assert message.startswith("raftalloc.io/query_capacity")
    assert message.isprintable()
    assert "api_quota" in site.await_event("key", "InvalidAnnotation")
    assert "api_quota.none" in site.await_event("unknown", "Rejected")
    assert site.states() == [("good", LIVE)]

    fix = {"metadata": {"annotations": {"raftalloc.io/query_capacity": "3"}}}
    site.plane.patch(f"{site.path}/pods/amount", fix)
    gates = [{"$patch": "delete", "name": "example.com/other"}]
    site.plane.patch(f"{site.path}/pods/other-gate", {"spec": {"schedulingGates": gates}})
    site.await_agreement(3)


def test_a_group_starts_together_and_replaces_a_member(site):
    site.add_node(cpu=4)
    site.add_node(cpu=4)
    site.add_pod("blocker", 4)
    site.await_node("blocker")
    site.add_pod("launcher", 1, group="train", size=3)
    site.add_pod("worker-1", 2, group="train", size=3)
    assert "3 pods" in site.await_event("worker-1", "WaitingForGroup")
    site.add_pod("worker-2", 2, group="train", size=3)
    site.await_event("launcher", "Queued")
    assert site.states() == [("blocker", LIVE), ("train", WAITING)]
    site.remove("worker-2")
    site.await_states(("blocker", LIVE))
    site.add_pod("worker-3", 2, group="train", size=3)
    site.await_states(("blocker", LIVE), ("train", WAITING))
    assert site.placed().keys() == {"blocker"}

    site.remove("blocker")
    site.await_agreement(3)
    eventually(lambda: sorted(a.resources["cpu"] for a in site.allocations()) == [1000, 2000, 2000])
    site.set_phase("worker-1", "Failed")
    site.add_pod("worker-4", 2, group="train", size=3)
    site.await_agreement(3)


def test_the_last_pod_of_a_grouped_job_is_not_left_waiting(site):
    site.add_node()
    site.add_job("pairs", site.template(group="pairs", size=2), parallelism=2, completions=2)
    site.await_agreement(2)
    done, lost = site.placed()
    site.set_phase(done, "Succeeded")
    site.set_phase(lost, "Failed")
    eventually(lambda: site.placed().keys() - {done, lost})
    site.await_agreement(1)


def test_pods_follow_changes_to_their_allocations(site):
    first = site.add_node(cpu=4)
    for name in ("ended", "moved", "grown"):
        site.add_pod(name)
    site.await_agreement(3)
    site.add_node()
    ids = {each.agent_id.split("/")[2]: each.id for each in site.allocations()}
    site.add_pod(
        "copy",
        0,
        annotations={"allocation-id": str(ids["ended"])},
        schedulingGates=[],
        nodeName=first,
    )
    site.await_event("copy", "Unmanaged")
    site.plane.patch(
        f"{site.path}/pods/grown/resize", {"spec": {"containers": [container(cpu="1500m")]}}
    )
    eventually(lambda: any(each.resources["cpu"] == 1500 for each in site.allocations()))

    cli(site.system, f"migrate {ids['moved']} --deadline 1h")
    cli(site.system, f"allocation terminate {ids['ended']} --reason test")
    assert "TERMINATED" in site.await_event("ended", "Evicted")
    assert "must leave" in site.await_event("moved", "Evicted")
    eventually(lambda: site.node(first).capacity["cpu"] == 3000)  # Until the pod is gone.
    site.remove("ended", "moved")
    site.await_states(("grown", LIVE))
    assert not site.is_deleting("copy")


def start_workload(site):
    """Run three pods on a full node, and queue two more."""
    site.add_node(cpu=3)
    for name in ("stays", "deleted", "reused"):
        site.add_pod(name)
    site.await_agreement(3)
    site.add_pod("next")
    site.add_pod("cancelled", 3)
    eventually(lambda: len(site.allocations()) == 5)


def change_workload(site):
    site.remove("deleted", "reused", "cancelled")
    site.add_pod("reused")


def check_workload(site):
    site.await_states(("next", LIVE), ("reused", LIVE), ("stays", LIVE))
    site.await_agreement(3)
    granted = site.logged("Granted")
    assert [granted[name] for name in ("stays", "deleted", "next", "reused")] == [1, 1, 1, 2]


def test_a_killed_controller_catches_up(site):
    start_workload(site)
    site.system.kill_controller()
    change_workload(site)
    site.system.start()
    check_workload(site)


def test_the_controller_outlives_an_api_server_restart(site):
    start_workload(site)
    (controller,) = site.system.controllers
    lists = controller.metric("lists_total", "pods")
    site.plane.kill("kube-apiserver")
    try:
        eventually(lambda: not controller.is_ready())
        controller.process.send_signal(signal.SIGSTOP)  # So that it misses the changes.
    finally:
        site.plane.start("kube-apiserver")
    try:
        change_workload(site)
    finally:
        controller.process.send_signal(signal.SIGCONT)
    check_workload(site)
    assert controller.metric("lists_total", "pods") > lists


def test_controller_moves_to_a_renewed_certificate(site):
    site.add_node(cpu=2)
    site.add_pod("before")
    site.await_agreement(1)
    directory = Path(site.system.cluster.config.tls.directory)
    (old_serial,) = renew_all(directory, expires_s=now_s() + 10**7, pattern="client-kubernetes")
    cli(site.system, f"auth revoke {old_serial}")
    site.add_pod("after")
    site.await_agreement(2)
    assert site.logged("Granted") == {"before": 1, "after": 1}


def test_two_controllers_grant_each_pod_once_through_a_failover_and_a_kill(site):
    system, cluster = site.system, site.system.cluster
    for _ in range(2):
        site.add_node(cpu=20)
    system.start()
    leader = system.run(cluster.wait_leader())
    for number in range(60):
        site.add_pod(
            f"pod-{number}", **({"group": f"group-{number // 4}", "size": 4} if number < 20 else {})
        )
        if number == 30:
            cluster.signal(leader, signal.SIGKILL)
    eventually(lambda: len(site.placed()) == 40)
    site.await_agreement(40)
    site.remove(*list(site.placed())[:20])
    system.controllers.reverse()  # The first one holds the Lease.
    system.kill_controller()
    site.await_agreement(40)
    granted = site.logged("Granted")
    assert granted == {f"group-{n}": 4 for n in range(5)} | {f"pod-{n}": 1 for n in range(20, 60)}
    assert not any(map(site.is_deleting, site.pods()))
    cluster.start(leader)
    assert system.controllers[0].metric("pods", "gated") == 0
