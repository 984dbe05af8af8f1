"""A Job's minimum size, and what it needs before it is resumed, on a real control plane."""

import pytest

from tests.integrations.kubernetes.jobs import (
    await_resource_quota,
    finish,
    has_condition,
    job_path,
    queue_job,
    running_jobs,
    set_quota_owner,
    terminating,
)
from tests.integrations.kubernetes.site import cli
from tools.support.kubernetes.plane import container, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]

POLICIES = "apis/admissionregistration.k8s.io/v1beta1/mutatingadmissionpolicies"
POLICY_BINDINGS = "apis/admissionregistration.k8s.io/v1beta1/mutatingadmissionpolicybindings"


def is_suspended(site, name):
    return site.plane.get(job_path(site, name))["spec"]["suspend"]


def test_job_larger_than_its_quota_runs_in_part(site):
    site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=4")
    queue_job(site, "sweep", 6, annotations={"raftalloc.io/min-size": "2"})
    site.await_agreement(4)
    finish(site)
    site.await_agreement(2)
    finish(site)
    eventually(lambda: has_condition(site, "sweep", "Complete"))
    assert len(site.pods()) == 6


def test_preemption_takes_single_pods_down_to_the_minimum_without_failing_the_job(site):
    site.add_node(cpu=3)
    queue_job(site, "sweep", 3, annotations={"raftalloc.io/min-size": "2"}, backoffLimit=0)
    site.await_agreement(3)
    site.add_pod("first", priorityClassName="test-critical")
    (victim,) = eventually(lambda: terminating(site))
    assert site.await_event(victim, "Preempted") == "Preempted for pod first"
    site.remove(victim)
    site.await_node("first")
    assert not is_suspended(site, "sweep")

    site.add_pod("second", priorityClassName="test-critical")
    eventually(lambda: has_condition(site, "sweep", "Suspended"))
    assert "failed" not in site.plane.get(job_path(site, "sweep"))["status"]


def test_rigid_job_replaces_the_member_of_a_deleted_node(site):
    for _ in range(3):
        site.add_node(cpu=1)
    queue_job(site, "train", 2, backoffLimit=0)
    site.await_agreement(2)
    (lost, node), (survivor, _) = site.placed().items()
    site.plane.delete(f"api/v1/nodes/{node}")
    assert eventually(lambda: terminating(site)) == {lost}
    site.remove(lost)
    site.await_agreement(2)
    assert survivor in site.placed()
    assert "failed" not in site.plane.get(job_path(site, "train"))["status"]


@pytest.mark.parametrize("key", ["requests.cpu", "limits.cpu"])
def test_job_stays_suspended_until_the_resource_quota_has_room(site, key):
    site.add_node()
    body = {"metadata": {"name": "limit"}, "spec": {"hard": {key: "4"}}}
    site.plane.create(f"{site.path}/resourcequotas", body)
    await_resource_quota(site, "limit")
    set_quota_owner(site, "kubernetes")

    def sized(cpu):
        return {"containers": [container() | {"resources": {"limits": {"cpu": cpu}}}]}

    site.add_pod("unmanaged", schedulingGates=[], **sized("2"))
    queue_job(site, "large", 3, pod=sized("1"), activeDeadlineSeconds=600)
    assert site.await_event("large", "WaitingForResourceQuota") == (
        f"exceeded ResourceQuota: limit, requested: {key}=3, used: {key}=2, limited: {key}=4"
    )
    queue_job(site, "small", 2, pod=sized("1"))
    eventually(lambda: len(site.placed()) == 3)
    assert "startTime" not in site.plane.get(job_path(site, "large"))["status"]
    finish(site)
    site.await_agreement(3)
    assert running_jobs(site) == {"large"}


def add_default_memory(site, _request):
    limits = [{"type": "Container", "defaultRequest": {"memory": "1Gi"}}]
    body = {"metadata": {"name": "defaults"}, "spec": {"limits": limits}}
    site.plane.create(f"{site.path}/limitranges", body)


def inject_memory(site, request):
    """Change the pods as a webhook would, which the controller cannot foresee."""
    patch = (
        '[JSONPatch{op: "add", path: "/spec/containers/0/resources/requests/memory", value: "1Gi"}]'
    )
    rule = {
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["CREATE"],
        "resources": ["pods"],
    }
    namespace = {"matchLabels": {"kubernetes.io/metadata.name": site.namespace}}
    policy = {
        "reinvocationPolicy": "Never",
        "matchConstraints": {"namespaceSelector": namespace, "resourceRules": [rule]},
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": patch}}],
    }
    for path, spec in ((POLICIES, policy), (POLICY_BINDINGS, {"policyName": site.namespace})):
        site.plane.create(path, {"metadata": {"name": site.namespace}, "spec": spec})
        request.addfinalizer(lambda path=path: site.plane.delete(f"{path}/{site.namespace}"))
    probe = site.template() | {"metadata": {"name": "probe"}}
    eventually(
        lambda: "1Gi" in site.plane.http.post(f"{site.path}/pods?dryRun=All", json=probe).text
    )


@pytest.mark.parametrize("enlarge", [add_default_memory, inject_memory])
def test_job_whose_pods_are_enlarged_keeps_its_turn(site, enlarge, request):
    site.add_node()
    cli(site.system, f"quota set {site.namespace} cpu=2")
    enlarge(site, request)
    site.add_pod("blocker", 2)
    site.await_node("blocker")
    queue_job(site, "first", 2)
    site.await_event("first", "Queued")
    queue_job(site, "second", 2, pod={"containers": [container(cpu=1, memory="1Gi")]})
    site.await_event("second", "Queued")
    site.remove("blocker")
    site.await_agreement(2)
    assert running_jobs(site) == {"first"}


def test_events_name_a_mistyped_selector_and_size(site):
    site.add_node({"disk": "ssd"})
    site.add_pod("typo", select={"disk": "sdd"})
    queue_job(site, "sized", 2, annotations={"raftalloc.io/min-size": "half"})
    assert "node selector disk=sdd; its values are ssd" in site.await_event("typo", "Rejected")
    assert "min-size" in site.await_event("sized", "InvalidAnnotation")
