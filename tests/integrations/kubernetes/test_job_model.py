"""Which Jobs are queued, and the pods that they are expected to create."""

import pytest

from raftalloc.integrations.kubernetes.model import naming
from raftalloc.integrations.kubernetes.model.admission import (
    ContainerDefaults,
    add_defaults,
    measure_quota_usage,
    project_resource_quota,
)
from raftalloc.integrations.kubernetes.model.jobs import project_job
from raftalloc.integrations.kubernetes.placement.demand import build_demand
from raftalloc.integrations.kubernetes.workloads.gangs import form_gang
from tools.support.kubernetes.plane import container

LABELLED = {"labels": {naming.QUEUE_LABEL: "true"}}


def job(metadata=LABELLED, status=None, pod=None, group="train", labels=None, size="", **spec):
    names = {"namespace": "team", "name": "train", "uid": "0123456789"}
    template = {
        "metadata": {
            "labels": {naming.GROUP_LABEL: group, **(labels or {})} if group else {},
            "annotations": {naming.GROUP_SIZE_ANNOTATION: size} if size else {},
        },
        "spec": {"schedulingGates": [{"name": naming.GATE}], "containers": [], **(pod or {})},
    }
    body = {
        "metadata": {**names, "resourceVersion": "1", "creationTimestamp": "", **metadata},
        "spec": {"template": template, **spec},
        "status": status or {},
    }
    return project_job(body, "test")


def owned_by(kind):
    return {"ownerReferences": [{"kind": kind, "uid": "owner", "controller": True}]}


@pytest.mark.parametrize(
    ("metadata", "suspend", "is_queued"),
    [
        (LABELLED, True, True),
        ({"labels": {naming.QUEUE_LABEL: "false"}}, False, False),
        ({}, False, True),
        ({}, True, False),
        ({"annotations": {naming.QUEUED_ANNOTATION: "not a time"}}, True, True),
        (owned_by("CronJob"), False, True),
        (owned_by("JobSet"), False, False),
    ],
)
def test_a_job_that_another_party_suspends_is_left_alone(metadata, suspend, is_queued):
    assert (job(metadata, suspend=suspend) is not None) == is_queued


@pytest.mark.parametrize(
    ("spec", "status", "wanted"),
    [
        ({}, {"failed": 1}, 4),
        ({}, {"succeeded": 1}, 0),
        ({"completions": 2}, {}, 2),
        ({"completions": 9}, {"succeeded": 5, "uncountedTerminatedPods": {"succeeded": ["a"]}}, 3),
        ({"completions": 6}, {"succeeded": 1, "failedIndexes": "0,2-4"}, 1),
    ],
)
def test_a_job_asks_only_for_its_remaining_pods(spec, status, wanted):
    assert job(status=status, parallelism=4, **spec).wanted == wanted


@pytest.mark.parametrize(("shapes", "roles"), [(33, 33), (34, 1)])
def test_too_many_shapes_share_a_role(shapes, roles):
    pods = [job(pod={"containers": [container(cpu=n + 1)]}).pod for n in range(shapes)]
    assert len(build_demand(pods).roles) == roles


def test_members_with_different_tolerations_form_a_gang():
    pods = [job(parallelism=2, pod={"tolerations": [{"key": key}]}).pod for key in "ab"]
    assert form_gang(pods, []).pods == pods


@pytest.mark.parametrize(
    ("min_size", "completions", "group", "minimum"),
    [
        (None, 40, "", 1),
        (None, 4, "", 0),
        (None, None, "", 0),
        (None, 40, "named", 0),
        ("2", 4, "", 2),
        ("4", 40, "", 0),
        ("9", 40, "", 0),
    ],
)
def test_minimum_defaults_to_one_if_the_pods_run_in_waves(min_size, completions, group, minimum):
    annotations = {naming.MIN_SIZE_ANNOTATION: min_size} if min_size else {}
    metadata = LABELLED | {"annotations": annotations}
    assert job(metadata, group=group, parallelism=4, completions=completions).minimum == minimum


@pytest.mark.parametrize(("min_size", "group"), [("0", ""), ("-1", ""), ("", ""), ("2", "named")])
def test_unusable_minimum_is_reported(min_size, group):
    metadata = LABELLED | {"annotations": {naming.MIN_SIZE_ANNOTATION: min_size}}
    assert naming.MIN_SIZE_ANNOTATION in job(metadata, group=group, parallelism=4).pod.problem


@pytest.mark.parametrize(
    ("template", "is_own"),
    [
        ({"group": "other-1234abcd", "labels": {naming.OWN_GROUP_LABEL: "other-1234abcd"}}, True),
        ({"group": "edited", "labels": {naming.OWN_GROUP_LABEL: "other-1234abcd"}}, False),
        ({"group": "train-20250101", "size": "5"}, False),
    ],
    ids=["marked", "edited", "shared"],
)
def test_copy_of_a_job_does_not_take_the_generated_group_for_a_named_one(template, is_own):
    assert job(parallelism=4, completions=8, **template).minimum == is_own


@pytest.mark.parametrize(
    ("suspend", "group", "size"), [(False, "train-1234abcd", 2), (True, "train-01234567", 4)]
)
def test_generated_group_is_replaced_once_the_template_can_change(suspend, group, size):
    mark = {naming.OWN_GROUP_LABEL: "train-1234abcd"}
    pod = job(group="train-1234abcd", labels=mark, size="2", parallelism=4, suspend=suspend).pod
    assert (naming.parse_agent(pod.group).name, pod.group_size) == (group, size)


@pytest.mark.parametrize(
    ("fields", "may_back_off"),
    [({}, False), ({"status": {"failed": 1}}, True), ({"podFailurePolicy": {"rules": []}}, True)],
)
def test_back_off_is_expected_after_any_failure_that_the_status_may_omit(fields, may_back_off):
    assert job(**fields).may_back_off == may_back_off


def test_quota_usage_includes_defaults():
    defaults = ContainerDefaults({"cpu": "1", "memory": "1k"}, {"memory": "2k"})
    containers = [{"name": "a", "resources": {"limits": {"cpu": "3"}}}, {"name": "b"}]
    spec = add_defaults({"containers": containers}, [defaults])
    amounts = measure_quota_usage(spec).amounts
    assert amounts["requests.cpu"] == 4_000
    assert amounts["limits.cpu"] == 3_000
    assert amounts["memory"] == 2_000_000
    assert amounts["limits.memory"] == 4_000_000
    assert amounts["limits.ephemeral-storage"] == 0


@pytest.mark.parametrize(
    ("priority_class", "counts"), [("high", True), ("low", False), ("", False)]
)
def test_scoped_resource_quota_counts_only_its_pods(priority_class, counts):
    selector = {"scopeName": "PriorityClass", "operator": "In", "values": ["high"]}
    spec = {"scopes": ["NotTerminating"], "scopeSelector": {"matchExpressions": [selector]}}
    quota = project_resource_quota({"metadata": {"name": "q"}, "spec": spec})
    pod = add_defaults({"containers": [], "priorityClassName": priority_class})
    assert measure_quota_usage(pod).counts_against(quota) == counts
