"""Which Jobs are queued, and the pods that they are expected to create."""

import pytest

from raftalloc.integrations.kubernetes.model import naming
from raftalloc.integrations.kubernetes.model.jobs import project_job
from raftalloc.integrations.kubernetes.placement.demand import build_demand
from raftalloc.integrations.kubernetes.workloads.gangs import form_gang
from tools.support.kubernetes.plane import container

LABELLED = {"labels": {naming.QUEUE_LABEL: "true"}}


def job(metadata=LABELLED, status=None, pod=None, **spec):
    names = {"namespace": "team", "name": "train", "uid": "0123456789"}
    template = {
        "metadata": {"labels": {naming.GROUP_LABEL: "train"}},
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
    assert len(build_demand(pods, has_roles=True).roles) == roles


def test_members_with_different_tolerations_need_new_rules():
    pods = [job(parallelism=2, pod={"tolerations": [{"key": key}]}).pod for key in "ab"]
    assert form_gang(pods, []).pods == pods
    assert "raise-rules" in form_gang(pods, [], may_differ=False).obstacle
