"""Jobs and pod groups on a real control plane."""

import asyncio
from contextlib import aclosing
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftalloc.integrations.kubernetes.apiserver.api import Api
from raftalloc.integrations.kubernetes.caches.view import View
from tests.doc_examples import code_blocks
from tests.integrations.kubernetes.jobs import (
    add_budget,
    await_resource_quota,
    finish,
    has_condition,
    job_path,
    queue_job,
    running_jobs,
    set_quota_owner,
    terminating,
)
from tests.integrations.kubernetes.site import LIVE, WAITING, cli
from tools.support.kubernetes.plane import container, eventually
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]

GUIDE = Path(__file__).parents[3] / "docs/guides/kubernetes.md"
URGENT = {"priorityClassName": "test-critical"}
PORT = [container(cpu=1) | {"ports": [{"containerPort": 80, "hostPort": 80}]}]


def group_job(site, name, count, cpu=1, **spec):
    template = site.template(cpu, group=name, size=count)
    site.add_job(name, template, parallelism=count, completions=count, **spec)


def group_replicas(site, name, count, **pod):
    template = site.template(group=name, size=count, **pod)
    spec = {"replicas": count, "selector": {"matchLabels": {"raftalloc.io/group": name}}}
    body = {"metadata": {"name": name}, "spec": spec | {"template": template}}
    site.plane.create(f"apis/apps/v1/namespaces/{site.namespace}/replicasets", body)


def test_the_second_job_of_the_guide_waits_for_the_first(site):
    def create_job():
        arguments = ["-n", site.namespace, "create", "-f", "-", "-o", "jsonpath={.metadata.name}"]
        return site.plane.run("kubectl", *arguments, stdin=code_blocks(GUIDE, "yaml")[0])

    site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=2")
    first = create_job()
    eventually(lambda: len(site.placed()) == 2)
    second = create_job()
    cause = f"exceeded quota: {site.namespace}, requested: cpu=2, used: cpu=2, limited: cpu=2"
    assert site.await_event(second, "Queued").startswith(cause)
    assert [name for name in site.pods() if not name.startswith(first)] == []

    finish(site)
    eventually(lambda: [name.startswith(second) for name in site.placed()] == [True, True])


@pytest.mark.parametrize("is_tainted", [False, True])
def test_a_launcher_starts_with_its_gpu_workers(site, is_tainted):
    taints = [{"key": "gpu", "effect": "NoSchedule"}] * is_tainted
    nodes = {site.add_node(gpu=8, taints=taints) for _ in range(2)}
    if is_tainted:
        site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=9 gpu=16")
    tolerations = [{"key": "gpu", "operator": "Exists"}] * is_tainted
    workers = site.template(4, gpu=8, group="train", size=3, tolerations=tolerations)
    site.add_job("workers", workers, parallelism=2)
    site.add_pod("launcher", group="train", size=3)
    site.await_agreement(3)
    assert {node for name, node in site.placed().items() if name != "launcher"} == nodes


@pytest.mark.parametrize("add_job", [queue_job, group_job])
def test_preemption_suspends_a_job_without_failing_it(site, add_job):
    site.add_node(cpu=3)
    add_job(site, "train", 3, backoffLimit=0)
    site.await_agreement(3)
    first = set(site.placed())
    queue_job(site, "urgent", 1, pod=URGENT)
    assert site.await_event("train", "Preempted") == "Preempted for Job urgent"
    eventually(lambda: terminating(site) == first)
    (preemptor,) = site.pods().keys() - first
    assert site.is_gated(preemptor)
    site.remove(*first)
    site.await_agreement(1)
    finish(site)
    site.await_agreement(3)
    finish(site)
    eventually(lambda: has_condition(site, "train", "Complete"))
    assert "failed" not in site.plane.get(job_path(site, "train"))["status"]
    site.await_states()


def test_a_disruption_budget_keeps_a_job_running(site):
    site.add_node(cpu=1)
    queue_job(site, "train", 1)
    site.await_agreement(1)
    (name,) = site.placed()
    site.set_phase(name, "Running")
    add_budget(site, "train", minimum=1, allowed=0)
    site.add_pod("urgent", **URGENT)
    site.await_event(name, "EvictionBlocked")
    assert not site.plane.get(job_path(site, "train"))["spec"]["suspend"]


def test_a_waiting_job_is_suspended_so_its_deadline_starts_afresh(site):
    site.add_node(cpu=2)
    site.add_pod("blocker")
    site.await_node("blocker")
    group_job(site, "held", 1, suspend=True)
    group_job(site, "train", 2, activeDeadlineSeconds=600)
    eventually(lambda: has_condition(site, "train", "Suspended") and len(site.pods()) == 1)
    site.await_states(("blocker", LIVE), ("train", WAITING))
    site.remove("blocker")
    site.await_agreement(2)
    path = job_path(site, "train")
    created = site.plane.get(path)["metadata"]["creationTimestamp"]
    eventually(lambda: site.plane.get(path)["status"]["startTime"] > created)
    assert has_condition(site, "held", "Suspended")  # Its owner suspended it.


def test_a_job_that_is_created_unsuspended_is_adopted_or_queued(site):
    site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=2")
    queue_job(site, "first", 2, suspend=False, completions=3)
    site.await_agreement(2)
    done, survivor = site.placed()
    site.set_phase(done, "Succeeded")
    site.await_agreement(2)
    assert survivor in site.placed()
    assert len(site.pods()) == 3
    queue_job(site, "second", 2, suspend=False)
    assert "exceeded quota" in site.await_event("second", "Queued")
    eventually(lambda: has_condition(site, "second", "Suspended"))
    eventually(lambda: site.remove(*terminating(site)) or len(site.pods()) == 3)
    finish(site)
    site.await_agreement(2)
    assert running_jobs(site) == {"second"}


def test_a_job_is_charged_for_what_admission_adds_to_its_pods(site):
    site.add_node()
    limits = [{"type": "Container", "defaultRequest": {"memory": "1Gi"}}]
    body = {"metadata": {"name": "defaults"}, "spec": {"limits": limits}}
    site.plane.create(f"{site.path}/limitranges", body)
    only_limits = container() | {"resources": {"limits": {"cpu": "2"}}}
    queue_job(site, "train", 2, pod={"containers": [only_limits]})
    site.await_agreement(2)
    amounts = {(each.resources["cpu"], each.resources["memory"]) for each in site.allocations()}
    assert amounts == {(2000, 1024)}


def test_a_job_that_cannot_start_says_why(site):
    site.add_node(cpu=2)
    queue_job(site, "large", 3)
    queue_job(site, "typo", 1, pod={"annotations": {"api_qouta": "1"}})
    assert "too large" in site.await_event("large", "Rejected")
    assert "api_quota" in site.await_event("typo", "InvalidAnnotation")
    site.plane.patch(job_path(site, "large"), {"spec": {"parallelism": 2}})
    site.await_agreement(2)


def test_jobs_run_in_turn_under_a_published_quota(site):
    site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=4")
    set_quota_owner(site, "raftalloc")
    await_resource_quota(site, "raftalloc")
    for name in "ab":
        group_job(site, name, 4)
    turns = []
    for _ in "ab":
        site.await_agreement(4)
        turns += {name[0] for name in site.placed()}
        finish(site)
    assert sorted(turns) == ["a", "b"]


def test_gated_pods_do_not_use_up_a_published_quota(site):
    site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=2")
    for name in "ab":
        site.add_pod(name, group=name, size=2)
    set_quota_owner(site, "raftalloc")
    await_resource_quota(site, "raftalloc")
    path = f"{site.path}/resourcequotas/raftalloc"
    eventually(lambda: site.plane.get(path)["status"]["hard"] == {"requests.cpu": "4"})
    body = site.template(group="a", size=2)
    body["metadata"]["name"] = "last"
    eventually(lambda: site.plane.http.post(f"{site.path}/pods", json=body).is_success)
    site.await_agreement(2)


def test_an_imported_quota_admits_all_pods_that_kubernetes_does(site):
    site.add_node()
    body = {"metadata": {"name": "limit"}, "spec": {"hard": {"requests.memory": "4G"}}}
    site.plane.create(f"{site.path}/resourcequotas", body)
    await_resource_quota(site, "limit")
    set_quota_owner(site, "kubernetes")
    site.await_event(site.namespace, "QuotaImported")
    pod = {"containers": [container(memory="1G")]}
    for name in "ab":
        site.add_pod(name, **pod)
    queue_job(site, "rest", 2, pod=pod)
    site.await_agreement(4)


def test_a_group_restarts_while_its_pods_linger_on_a_dead_node(site):
    dead = site.add_node()
    group_replicas(site, "train", 2)
    site.await_agreement(2)
    other, conditions = site.add_node(), [{"type": "Ready", "status": "False"}]
    site.plane.patch(f"api/v1/nodes/{dead}", {"spec": {"unschedulable": True}})
    site.plane.patch(f"api/v1/nodes/{dead}/status", {"status": {"conditions": conditions}})
    site.plane.delete(f"{site.path}/pods")
    site.await_agreement(4)
    assert sorted(site.placed().values()) == [dead, dead, other, other]


def test_a_replacement_takes_the_place_of_a_failed_member(site):
    site.add_node(), site.add_node()
    group_job(site, "train", 2, cpu=8)
    site.await_agreement(2)
    site.add_pod("rival", 8)
    site.await_event("rival", "Queued")
    failed, survivor = site.placed()
    site.set_phase(failed, "Failed")
    site.await_agreement(2)
    assert survivor in site.placed()
    assert site.is_gated("rival")


@pytest.mark.parametrize("is_job", [True, False])
def test_a_group_that_binds_in_part_is_requeued_whole(site, is_job):
    site.add_node()
    if is_job:
        queue_job(site, "train", 2, pod={"containers": PORT})
    else:
        group_replicas(site, "train", 2, containers=PORT)
    (bound,) = eventually(site.placed)
    assert "ports" in site.await_event("train" if is_job else bound, "Requeued")
    site.add_node()
    eventually(lambda: site.is_deleting(bound))
    eventually(lambda: site.remove(*terminating(site)) or len(site.placed()) == 2)
    site.await_agreement(2)


def test_a_group_whose_replacement_fits_nowhere_is_requeued(site):
    site.add_node(cpu=1), site.add_node(cpu=1)
    group_replicas(site, "train", 2)
    site.await_agreement(2)
    (lost, node), (survivor, _) = site.placed().items()
    site.plane.patch(f"api/v1/nodes/{node}", {"spec": {"unschedulable": True}})
    site.remove(lost)
    site.await_event(survivor, "Requeued")
    assert site.is_deleting(survivor)


def test_jobs_stay_within_a_short_quota_through_controller_kills(site):
    site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=3")
    for name in "abc":
        queue_job(site, name, 2)

    def running():
        jobs = [name[0] for name in site.placed()]
        assert len(set(jobs)) <= 1
        return len(jobs) == 2 and jobs[0]

    turns = []
    for turn in range(3):
        eventually(lambda: any(each.state == LIVE for each in site.allocations()))
        if turn < 2:
            site.system.kill_controller()
            site.system.start()
        turns.append(eventually(running))
        finish(site)
    assert sorted(turns) == list("abc")
    assert len(site.pods()) == 6
    site.await_states()


def test_missing_permissions_do_not_hold_up_the_start(plane, namespace):
    async def start():
        async with aclosing(Api(plane.service_account_kubeconfig(namespace, "default"))) as api:
            jobs = View(Mock(), api, "test").jobs
            task = asyncio.create_task(jobs.run())
            await asyncio.wait_for(jobs.synced.wait(), WAIT_TIMEOUT_S)
            assert (task.done(), jobs.cache.lists) == (False, 0)
            task.cancel()

    asyncio.run(start())
