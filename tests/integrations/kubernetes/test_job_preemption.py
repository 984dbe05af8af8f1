"""A Job evicts only for accepted pods and by its PriorityClass, on a real control plane."""

import pytest

from raftalloc.api.v1.types_pb2 import PRIORITY_MEDIUM
from raftalloc.integrations.kubernetes.model import naming
from tests.integrations.kubernetes.jobs import (
    await_resource_quota,
    finish,
    has_condition,
    job_path,
    label_job,
    queue_job,
    running_jobs,
    set_quota_owner,
    terminating,
)
from tests.integrations.kubernetes.manifests import spread, waiting_status
from tests.integrations.kubernetes.site import LIVE, WAITING, cli
from tools.support.kubernetes.plane import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.heavy]

URGENT = {"priorityClassName": "test-critical"}
MISTYPED = {"serviceAccountName": "mistyped", **URGENT}


@pytest.fixture
def full_site(site):
    """A site whose only node is filled by the pod `healthy`."""
    site.add_node(cpu=1)
    site.add_pod("healthy")
    site.await_node("healthy")
    return site


def await_replacement(site, job):
    site.remove(*eventually(lambda: terminating(site)))
    eventually(lambda: running_jobs(site) == {job})


def restart_controller(site):
    site.system.kill_controller()
    site.system.start()


def test_job_preempts_only_once_its_pod_is_accepted(full_site):
    site = full_site
    queue_job(site, "urgent", 1, pod=MISTYPED)
    site.await_event("urgent", "FailedCreate")
    assert site.states() == [("healthy", LIVE)]
    site.plane.create(f"{site.path}/serviceaccounts", {"metadata": {"name": "mistyped"}})
    await_replacement(site, "urgent")


def test_job_that_is_refused_after_a_wait_and_a_restart_spares_its_victim(full_site):
    site = full_site
    cli(site.system, "queue set --min-run 1h")
    try:
        queue_job(site, "urgent", 1, pod=URGENT)
        site.await_event("urgent", "Waiting")
        eventually(lambda: len(site.pods()) == 1)
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        site.plane.patch(site.path, {"metadata": {"labels": labels}})
        site.system.kill_controller()
    finally:
        cli(site.system, "queue set --min-run 0s")
    site.system.start()
    site.await_event("urgent", "WaitingForPods")
    assert site.logged("Spared") == {"healthy": 1}
    assert not terminating(site)


def test_job_with_a_deadline_preempts_under_a_full_published_quota(full_site):
    site = full_site
    cli(site.system, f"quota set {site.namespace} cpu=1")
    set_quota_owner(site, "raftalloc")
    await_resource_quota(site, "raftalloc")
    queue_job(site, "urgent", 1, pod=URGENT, activeDeadlineSeconds=600)
    site.await_event("healthy", "Preempted")
    site.await_event("urgent", "Waiting")
    eventually(lambda: has_condition(site, "urgent", "Suspended") and len(site.pods()) == 1)
    await_replacement(site, "urgent")


@pytest.mark.parametrize(
    ("pods", "restarts"), [("0", False), ("1", True)], ids=["forbidden", "full"]
)
def test_job_preempts_only_once_its_resource_quota_has_room(full_site, pods, restarts):
    site = full_site
    path = f"{site.path}/resourcequotas"
    site.plane.create(path, {"metadata": {"name": "limit"}, "spec": {"hard": {"pods": pods}}})
    await_resource_quota(site, "limit")
    queue_job(site, "urgent", 1, pod=URGENT)
    site.await_event("urgent", "WaitingForResourceQuota")
    eventually(lambda: [state for _, state in site.states()] == [LIVE, WAITING])
    assert not site.logged("Preempting")
    if restarts:
        site.system.kill_controller()
    site.plane.delete(f"{path}/limit")
    if restarts:
        site.system.start()
    await_replacement(site, "urgent")


def test_job_that_fails_to_start_returns_its_quota_and_does_not_preempt_again(site):
    site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=1")
    queue_job(site, "healthy", 1)
    site.await_agreement(1)
    queue_job(site, "urgent", 1, pod={**URGENT, **spread("test", "mistyped")})
    await_replacement(site, "healthy")
    annotations = site.plane.get(job_path(site, "urgent"))["metadata"]["annotations"]
    assert naming.FAILED_START_ANNOTATION in annotations
    restart_controller(site)
    site.await_event("urgent", "NotPreempting")
    site.add_pod("later")
    site.await_event("later", "Queued")
    assert [state for _, state in site.states()] == [LIVE, WAITING, WAITING]


@pytest.mark.parametrize("order", [("healthy", "broken"), ("broken", "healthy")], ids="-".join)
def test_job_without_its_image_gives_way_and_does_not_preempt_afterwards(site, order):
    site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=1")
    for name in order:
        queue_job(site, name, 1, pod=URGENT if name == "broken" else {})
        eventually(site.placed)
    eventually(lambda: site.remove(*terminating(site)) or running_jobs(site) == {"broken"})
    reported = set()

    def has_given_way():
        # If its back-off ends before the healthy Job is queued again, the broken one gets a new pod.
        for pod in site.placed().keys() - reported:
            reported.add(pod)
            if pod.startswith("broken"):
                status = waiting_status("ImagePullBackOff")
                site.plane.patch(f"{site.path}/pods/{pod}/status", {"status": status})
        site.remove(*terminating(site))
        return running_jobs(site) == {"healthy"}

    eventually(has_given_way)
    assert "could not pull its image" in site.await_event("broken", "Requeued")
    preemptions = site.logged("Preempting")
    site.await_event("broken", "NotPreempting")
    eventually(lambda: [state for _, state in site.states()] == [WAITING, LIVE])
    assert site.logged("Preempting") == preemptions


def test_label_does_not_protect_the_quota_of_a_job_that_never_waited(site):
    site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=1")
    site.system.kill_controller()
    queue_job(site, "labelled", 1)
    label_job(site, "labelled", "critical")
    site.system.start()
    site.await_agreement(1)
    queue_job(site, "urgent", 1, pod=URGENT)
    await_replacement(site, "urgent")


@pytest.mark.parametrize("label", ["critical", "low"])
def test_label_orders_the_queue_without_preempting(full_site, label):
    site = full_site
    for name in ("older", "younger"):
        queue_job(site, name, 1)
        site.await_event(name, "Queued")
    label_job(site, "older" if label == "low" else "younger", label)
    eventually(lambda: len({each.priority for each in site.allocations()}) == 2)
    site.remove("healthy")
    assert eventually(lambda: running_jobs(site)) == {"younger"}
    finish(site)
    eventually(lambda: running_jobs(site) == {"older"})
    assert [each.priority for each in site.allocations()] == [PRIORITY_MEDIUM]
    assert not site.logged("Preempting")
