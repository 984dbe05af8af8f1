"""Every pod of a queued Job obeys the queue, and Kubernetes decides the rest, on a real control plane."""

import time

import pytest

from raftalloc.api.v1.types_pb2 import PRIORITY_HIGH, PRIORITY_MEDIUM
from raftalloc.integrations.kubernetes.model import naming
from tests.integrations.kubernetes.jobs import (
    GPU_TAINT,
    add_budget,
    finish,
    has_condition,
    job_path,
    job_status,
    label_job,
    queue_job,
    running_jobs,
    terminating,
)
from tests.integrations.kubernetes.manifests import MOUNT, ZONE, volume
from tests.integrations.kubernetes.site import WAITING, Site, cli
from tools.support.kubernetes.plane import container, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

URGENT = {"priorityClassName": "test-critical"}


def tokens(site):
    annotations = (pod["metadata"].get("annotations", {}) for pod in site.pods().values())
    return [
        each[naming.TOKEN_ANNOTATION] for each in annotations if naming.TOKEN_ANNOTATION in each
    ]


def await_wait(site, name):
    """Wait until a pod or Job is told that it cannot start."""
    eventually(lambda: site.events(name, "Queued") or site.events(name, "Rejected"))


def start_all(site, count):
    site.await_agreement(count)
    names = sorted(site.placed())
    for name in names:
        site.set_phase(name, "Running")
    return names


@pytest.mark.parametrize(
    "restriction",
    ["quota set {quota} cpu=0", "quota set {quota} --budget cpu=1s/day", "node cordon {node}"],
    ids=["quota", "budget", "cordon"],
)
def test_next_pod_of_a_sweep_obeys(site, restriction):
    node = site.add_node()
    cli(site.system, f"quota set {site.namespace} --budget cpu=100h/day,refuse")
    queue_job(site, "sweep", 2, completions=20, pod={"cpu": 4})
    first, second = start_all(site, 2)
    time.sleep(0.2)  # The two pods spend more than a CPU second.
    cli(site.system, restriction.format(quota=site.namespace, node=node))
    site.set_phase(first, "Succeeded")
    (successor,) = eventually(lambda: site.pods().keys() - {first, second})
    await_wait(site, successor)
    site.set_phase(second, "Succeeded")
    # A rejected Job is suspended, whereas pods in the queue keep their turns.
    eventually(
        lambda: (
            has_condition(site, "sweep", "Suspended")
            or [state for _, state in site.states()] == [WAITING] * 2
        )
    )
    assert len(tokens(site)) == 2


def test_sweep_yields_to_a_higher_priority_and_has_a_token_for_each_pod(site):
    site.add_node(cpu=2)
    queue_job(site, "sweep", 2, completions=4)
    first, _ = start_all(site, 2)
    queue_job(site, "patient", 1, pod={"priorityClassName": "test-non-preempting"})
    site.await_event("patient", "Queued")
    site.set_phase(first, "Succeeded")
    eventually(lambda: running_jobs(site) == {"sweep", "patient"})
    eventually(lambda: finish(site) or has_condition(site, "sweep", "Complete"))
    assert len(set(tokens(site))) == 5


def test_sweep_shares_its_node_with_another_namespace(site):
    other = Site(site.plane, site.system, site.plane.add_namespace(f"{site.namespace}-other"))
    site.add_node(cpu=2)
    queue_job(site, "sweep", 2, completions=20)
    first, _ = start_all(site, 2)
    try:
        queue_job(other, "sweep", 2, completions=20, pod={"select": {"site": site.namespace}})
        other.await_event("sweep", "Queued")
        site.set_phase(first, "Succeeded")
        other.await_agreement(1)
        site.await_agreement(1)
    finally:
        site.plane.delete(job_path(other), propagationPolicy="Background")
        eventually(lambda: other.remove(*other.pods()) or not other.allocations())
        site.plane.delete(other.path)


def test_sweep_without_the_gate_loses_only_the_pod_that_has_no_grant(site):
    site.add_node()
    queue_job(site, "sweep", 2, completions=9, suspend=False)
    first, survivor = start_all(site, 2)
    cli(site.system, f"quota set {site.namespace} cpu=1")
    site.set_phase(first, "Succeeded")
    assert survivor not in eventually(lambda: terminating(site))
    assert not site.plane.get(job_path(site, "sweep"))["spec"]["suspend"]
    cli(site.system, f"quota set {site.namespace} cpu=0")
    site.set_phase(survivor, "Succeeded")
    eventually(lambda: site.events("sweep", "Waiting") or site.events("sweep", "Requeued"))
    assert "failed" not in job_status(site, "sweep")


def test_queued_pod_keeps_its_turn_when_the_last_running_pod_of_its_sweep_ends(site):
    site.add_node(cpu=1)
    queue_job(site, "sweep", 2, completions=3)
    (first,) = start_all(site, 1)
    (second,) = eventually(lambda: site.pods().keys() - {first})
    site.await_event(second, "Queued")
    site.add_pod("later")
    site.await_event("later", "Queued")
    site.set_phase(first, "Succeeded")
    assert eventually(site.placed).keys() == {second}


def test_job_with_an_added_toleration_waits_suspended_and_keeps_its_deadline(site):
    site.add_node(gpu=1, taints=[GPU_TAINT])
    site.add_pod("blocker", gpu=1)
    site.await_node("blocker")
    queue_job(site, "train", 1, pod={"gpu": 1}, activeDeadlineSeconds=600)
    assert site.await_event("train", "Queued").startswith("Insufficient nvidia.com/gpu")
    eventually(lambda: has_condition(site, "train", "Suspended") and len(site.pods()) == 1)
    # As after a long wait. Kubernetes checks the deadline before it resets this time.
    site.plane.patch(f"{job_path(site, 'train')}/status", {"status": {"startTime": None}})
    long_ago = {"status": {"startTime": "2020-01-01T00:00:00Z"}}
    site.plane.patch(f"{job_path(site, 'train')}/status", long_ago)
    site.remove("blocker")
    eventually(lambda: running_jobs(site) == {"train"})
    assert not site.events("train", "Rejected")


def test_recreated_sweep_stays_elastic(site):
    site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=2")
    queue_job(site, "sweep", 4, completions=8)
    site.await_agreement(2)
    spec = site.plane.get(job_path(site, "sweep"))["spec"]
    site.plane.delete(job_path(site, "sweep"), propagationPolicy="Background")
    eventually(lambda: site.remove(*site.pods()) or not site.pods())
    del spec["selector"]
    labels = spec["template"]["metadata"]["labels"]
    spec["template"]["metadata"]["labels"] = {
        key: value for key, value in labels.items() if not key.endswith(("uid", "job-name"))
    }
    metadata = {"name": "copy", "labels": {naming.QUEUE_LABEL: "true"}}
    site.plane.create(job_path(site), {"metadata": metadata, "spec": spec})
    site.await_agreement(2)


def test_label_changes_the_priority_of_a_waiting_job(site):
    def request():
        (pending,) = (each for each in site.allocations() if each.state == WAITING)
        return pending.id, pending.priority

    site.add_node(cpu=1)
    site.add_pod("blocker", **URGENT)
    site.await_node("blocker")
    queue_job(site, "train", 1)
    site.await_event("train", "Queued")
    request_id, _ = request()
    label_job(site, "train", "high")
    eventually(lambda: request() == (request_id, PRIORITY_HIGH))
    label_job(site, "train", "highest")
    assert "critical" in site.await_event("train", "InvalidLabel")
    eventually(lambda: request() == (request_id, PRIORITY_MEDIUM))


def test_queue_label_on_a_deployment_or_a_pod_is_reported(site):
    template = site.template(schedulingGates=[])
    spec = {"replicas": 0, "selector": {"matchLabels": {"app": "test"}}, "template": template}
    metadata = {"name": "web", "labels": {naming.QUEUE_LABEL: "true"}}
    path = f"apis/apps/v1/namespaces/{site.namespace}/deployments"
    site.plane.create(path, {"metadata": metadata, "spec": spec})
    site.plane.create(f"{site.path}/pods", template | {"metadata": metadata | {"name": "bare"}})
    assert naming.GATE in site.await_event("web", "MissingGate")
    assert naming.GATE in site.await_event("bare", "MissingGate")


def test_annotation_replaces_the_default_duration_and_an_overrun_is_a_failure(site):
    site.add_node()
    cli(site.system, f"quota set {site.namespace} --default-duration 1h")
    site.add_pod("long", annotations={"duration": "9h"})
    site.await_node("long")
    (allocation,) = site.allocations()
    assert allocation.ends_ms - allocation.granted_ms == 9 * 3_600_000
    queue_job(site, "short", 1, pod={"annotations": {"duration": "5s"}})
    eventually(lambda: site.placed().keys() - {"long"})
    cli(site.system, f"quota set {site.namespace} --default-duration 5s")
    queue_job(site, "default", 1)
    eventually(lambda: job_status(site, "short").get("failed"))
    eventually(lambda: job_status(site, "default").get("failed"))


def test_pod_on_a_dead_node_keeps_only_its_provider_resources(site):
    dead = site.add_node()
    site.system.add_provider("dead-database", **{"db_connections.dead": 5_000})
    cli(site.system, f"quota set {site.namespace} cpu=1")
    site.add_pod("lost", annotations={"db_connections.dead": "2"})
    site.await_node("lost")
    other = site.add_node()
    conditions = [{"type": "Ready", "status": "Unknown"}]
    site.plane.patch(f"api/v1/nodes/{dead}/status", {"status": {"conditions": conditions}})
    site.plane.delete(f"{site.path}/pods/lost", gracePeriodSeconds=1)
    site.add_pod("replacement")
    assert site.await_node("replacement") == other
    (lost,) = (each for each in site.allocations() if "/lost/" in each.agent_id)
    assert dict(lost.resources) == {"cpu.pods": 1, "db_connections.dead": 2_000}


@pytest.mark.parametrize(("minimum", "cpu"), [("3", 1), ("1", 2)], ids=["rigid", "elastic"])
def test_no_victim_leaves_unless_the_budget_allows_all(site, minimum, cpu):
    site.add_node(cpu=3)
    annotations = {naming.MIN_SIZE_ANNOTATION: minimum}
    queue_job(site, "train", 3, annotations=annotations, completionMode="Indexed")
    names = start_all(site, 3)
    add_budget(site, "train", minimum=2, allowed=1)
    site.add_pod("urgent", cpu, **URGENT)
    events = eventually(
        lambda: [each for name in names for each in site.events(name, "EvictionBlocked")]
    )
    assert "the disruption budget keep allows 1" in events[0]["message"]
    assert not terminating(site)
    # After one success, a single victim would do, and the budget's lagging status would let it go.
    budget = f"apis/policy/v1/namespaces/{site.namespace}/poddisruptionbudgets/keep"
    site.plane.patch(budget, {"spec": {"minAvailable": 3}})
    eventually(lambda: site.plane.get(budget)["status"]["disruptionsAllowed"] == 0)
    for name in names:
        site.set_phase(name, "Succeeded")
    eventually(lambda: has_condition(site, "train", "Complete"))
    assert len(site.pods()) == 4


@pytest.mark.heavy
@pytest.mark.parametrize("has_other_zone", [False, True])
def test_preemptor_with_a_volume_does_not_fail_its_victim(site, request, has_other_zone):
    # A claim that is created right after its volume may take 15 seconds to bind.
    zonal_volume, volume_claim = volume("a")
    site.create(*zonal_volume)
    request.addfinalizer(lambda: site.plane.delete(f"api/v1/persistentvolumes/{site.namespace}"))
    site.add_node({ZONE: "a"}, cpu=9)
    queue_job(site, "train", 3, pod={"cpu": 3, "select": {ZONE: "a"}})
    names = start_all(site, 3)
    if has_other_zone:  # raftalloc grants this node, and kube-scheduler preempts on the other.
        site.add_node({ZONE: "b"})
    site.create(*volume_claim)
    claim = f"{site.path}/persistentvolumeclaims/data"
    eventually(lambda: site.plane.get(claim)["status"]["phase"] == "Bound")
    queue_job(site, "urgent", 1, pod={"cpu": 6, **URGENT, **MOUNT})
    site.await_event("train", "Preempted")
    eventually(lambda: terminating(site) == set(names))
    site.remove(*names)
    eventually(lambda: running_jobs(site) == {"urgent"})
    finish(site)
    site.await_agreement(3)
    assert "failed" not in job_status(site, "train")


def test_pods_that_kube_scheduler_spares_are_counted_once(site):
    site.add_node(cpu=4)
    queue_job(site, "sweep", 3, annotations={naming.MIN_SIZE_ANNOTATION: "1"})
    names = start_all(site, 3)
    ports = [{"containerPort": 80, "hostPort": 80}]
    site.add_pod("urgent", containers=[container(cpu=1) | {"ports": ports}], **URGENT)
    site.await_node("urgent")
    for name in names:
        site.set_phase(name, "Succeeded")
    eventually(lambda: has_condition(site, "sweep", "Complete"))
    assert job_status(site, "sweep")["succeeded"] == 3


@pytest.mark.heavy
def test_survivors_outlast_the_back_off_for_ignored_failures(site):
    site.add_node()
    rule = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}
    queue_job(site, "train", 3, podFailurePolicy={"rules": [rule]})
    survivor, *lost = start_all(site, 3)
    status = {"phase": "Failed", "conditions": [{"type": "DisruptionTarget", "status": "True"}]}
    for name in lost:  # Two failures delay the replacements by 20 seconds.
        site.plane.patch(f"{site.path}/pods/{name}/status", {"status": status})
    site.await_agreement(3)
    assert survivor in site.placed()
    assert not terminating(site)


def test_sweep_holds_nothing_during_its_back_off(site):
    site.add_node()
    queue_job(site, "sweep", 3, completions=9, backoffLimit=9)
    for name in start_all(site, 3):
        site.set_phase(name, "Failed")
    eventually(lambda: job_status(site, "sweep").get("failed") == 3 and not site.allocations())
    assert len(site.pods()) == 3


def test_job_that_never_becomes_ready_is_reported_and_requeued(site):
    site.add_node()
    queue_job(site, "healthy", 1)
    (healthy,) = start_all(site, 1)
    queue_job(site, "stuck", 2)
    assert "is not ready" in site.await_event("stuck", "NotReady")
    assert not terminating(site)
    site.system.kill_controller()
    try:
        site.system.start("--ready-timeout", "1s")
        assert "was not ready within 1s" in site.await_event("stuck", "Requeued")
        eventually(lambda: len(terminating(site)) == 2)
        assert not site.is_deleting(healthy)
    finally:
        site.system.kill_controller()
        site.system.start()
