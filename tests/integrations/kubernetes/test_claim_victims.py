"""A pod is preempted for claimed GPUs only if every pod that uses them can leave."""

import pytest

from raftalloc.integrations.kubernetes.caches.claims import CLOSED_SECONDS
from tests.integrations.kubernetes.gpus import ONE, URGENT, start
from tests.integrations.kubernetes.jobs import queue_job, terminating
from tests.integrations.kubernetes.sharing import (
    await_retention,
    other_namespace,
    start_with_second_allocation,
)
from tests.integrations.kubernetes.site import PRIORITY_CLASSES
from tools.support.kubernetes.devices import request
from tools.support.kubernetes.plane import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def protect(site, name):
    """Give a pod a disruption budget that forbids its eviction."""
    site.set_phase(name, "Running")
    site.plane.patch(f"{site.path}/pods/{name}", {"metadata": {"labels": {"keep": "yes"}}})
    path = f"apis/policy/v1/namespaces/{site.namespace}/poddisruptionbudgets"
    spec = {"minAvailable": 1, "selector": {"matchLabels": {"keep": "yes"}}}
    site.plane.create(path, {"metadata": {"name": "keep"}, "spec": spec})
    eventually(lambda: site.plane.get(f"{path}/keep")["status"]["currentHealthy"])


@pytest.mark.parametrize("form", ["template", pytest.param("named", marks=pytest.mark.heavy)])
def test_preemption_of_a_second_allocation_evicts_its_pod_before_the_preemptor_starts(
    site, gpus, form
):
    gpus.add_node("A100")
    start_with_second_allocation(site, gpus, form)
    with other_namespace(site, "rival") as rival:
        rival.add_pod("urgent", select={"site": site.namespace}, **ONE, **URGENT)
        site.await_event("b", "Preempted")
        assert rival.is_gated("urgent")
        site.remove("b")
        rival.await_node("urgent")


@pytest.mark.heavy
def test_disruption_budget_turns_preemption_from_a_second_allocation_to_another_victim(site, gpus):
    gpus.add_node("A100", "A100")
    start_with_second_allocation(site, gpus, priorityClassName="test-low")
    protect(site, "b")
    here = {"select": {"site": site.namespace}}
    with other_namespace(site, "victim") as victim, other_namespace(site, "rival") as rival:
        start(victim, "victim", **here, **ONE)
        rival.add_pod("urgent", **here, **ONE, **URGENT)
        eventually(lambda: victim.remove(*terminating(victim)) or rival.placed())
    assert gpus.charged() == 1


@pytest.mark.heavy
@pytest.mark.parametrize("is_reserved", [False, True], ids=["successor-draws", "holder-draws"])
def test_covering_allocation_is_not_evicted_while_a_pod_of_higher_priority_uses_its_gpu(
    site, gpus, is_reserved
):
    gpus.add_node("A100")
    gpus.limit(1)
    shared = gpus.add_claim("shared", request())
    if is_reserved:
        gpus.reserve("cpu=1")
    start(site, "a", priorityClassName="test-low", **shared)
    if not is_reserved:
        gpus.reserve("cpu=1")
    start(site, "b", **shared, **URGENT)
    with other_namespace(site, "rival") as rival:
        rival.add_pod("ordinary", select={"site": site.namespace}, **ONE)
        assert "pod b shares its claim" in site.await_event("a", "EvictionBlocked")
        assert not terminating(site)


@pytest.mark.parametrize("draws", [False, pytest.param(True, marks=pytest.mark.heavy)])
def test_no_sharer_is_evicted_if_a_disruption_budget_protects_another(site, gpus, draws):
    gpus.add_node("A100")
    shared = gpus.add_claim("shared", request())
    start(site, "a", **shared)
    if draws:
        gpus.reserve("cpu=2")
    start(site, "b", **shared)
    start(site, "c", **shared)
    site.remove("a")
    protect(site, "c")
    with other_namespace(site, "rival") as rival:
        rival.add_pod("urgent", select={"site": site.namespace}, **ONE, **URGENT)
        eventually(lambda: site.events("b", "EvictionBlocked") or terminating(site))
        assert not terminating(site)


@pytest.mark.heavy
@pytest.mark.parametrize("claim", [{}, ONE], ids=["without-gpu", "with-free-gpu"])
def test_charged_pod_is_preempted_for_cpu_although_a_budget_protects_a_sharer(site, gpus, claim):
    gpus.add_node("A100", "A100", cpu=4)
    shared = gpus.add_claim("shared", request())
    start(site, "a", cpu=3, **shared)
    start(site, "b", **shared)
    protect(site, "b")
    site.add_pod("urgent", cpu=3, **claim, **URGENT)
    eventually(lambda: site.remove(*terminating(site)) or "urgent" in site.placed())
    assert site.placed().keys() == {"b", "urgent"}
    gpus.await_charge(1 + bool(claim))


@pytest.mark.heavy
def test_preemptor_keeps_its_request_while_the_draws_that_share_a_claim_leave(site, gpus):
    gpus.add_node("A100")
    shared = gpus.add_claim("shared", request())
    start(site, "a", **shared)
    gpus.reserve("cpu=3")
    for name in "bcd":
        start(site, name, **shared)
    site.remove("a")
    await_retention(site, "a")
    with other_namespace(site, "rival") as rival:
        rival.add_pod("urgent", select={"site": site.namespace}, **ONE, **URGENT)
        eventually(lambda: site.remove(*terminating(site)) or rival.placed())
        assert not site.placed()
        assert rival.logged("Granted")["urgent"] == 1


@pytest.mark.parametrize(
    ("kind", "size"),
    [
        ("replicaset", 2),
        pytest.param("replicaset", 1, marks=pytest.mark.heavy),
        pytest.param("job", 3, marks=pytest.mark.heavy),
    ],
)
def test_replacements_do_not_keep_a_claim_from_its_preemptor(site, gpus, kind, size):
    gpus.add_node("A100")
    shared = gpus.add_claim("shared", request())
    if kind == "job":
        queue_job(site, "train", size, pod=shared)
    else:
        spec = {"replicas": size, "selector": {"matchLabels": {"app": "test"}}}
        body = {"metadata": {"name": "web"}, "spec": spec | {"template": site.template(**shared)}}
        site.plane.create(f"apis/apps/v1/namespaces/{site.namespace}/replicasets", body)
    site.await_agreement(size)
    evicted = set()

    def has_preempted():
        site.remove(*evicted & terminating(site))  # A pod takes one round to terminate.
        evicted.update(terminating(site))
        return rival.placed() or len(evicted) > size

    with other_namespace(site, "rival") as rival:
        rival.add_pod("urgent", select={"site": site.namespace}, **ONE, **URGENT)
        eventually(has_preempted, interval=0.5)
        assert len(evicted) == size
    eventually(lambda: len(site.placed()) == size)


@pytest.mark.parametrize("lacking", ["card", pytest.param("quota", marks=pytest.mark.heavy)])
def test_pods_of_a_shared_claim_are_evicted_together(site, gpus, lacking):
    gpus.add_node(*["A100"] * (1 if lacking == "card" else 2))
    gpus.limit(2 if lacking == "card" else 1)
    shared = gpus.add_claim("shared", request())
    sharers = {f"sharer-{number}" for number in range(4)}
    for name in sharers:
        start(site, name, **shared)
    site.add_pod("urgent", **ONE, **URGENT)
    eventually(lambda: terminating(site) == sharers)
    site.remove(*sharers)
    site.await_node("urgent")


@pytest.mark.heavy
def test_preemptor_outranks_a_sharer_within_one_of_raftallocs_priorities(site, gpus):
    for value in (100, 200, 300):
        gpus.create(PRIORITY_CLASSES, {"metadata": {"name": f"test-{value}"}, "value": value})
    gpus.add_node("A100")
    gpus.reserve("cpu=1")
    shared = gpus.add_claim("shared", request())
    start(site, "a", priorityClassName="test-100", **shared)
    start(site, "b", priorityClassName="test-200", **shared)
    with other_namespace(site, "rival") as rival:
        here = {"site": site.namespace}
        rival.add_pod("urgent", select=here, priorityClassName="test-300", **ONE)
        eventually(lambda: site.remove(*terminating(site)) or rival.placed())
        assert not site.placed()


@pytest.mark.heavy
def test_gang_with_roles_evicts_no_sharer_if_a_budget_protects_another(site, gpus):
    gpus.add_node("A100")
    shared = gpus.add_claim("shared", request())
    start(site, "a", **shared)
    start(site, "b", **shared)
    protect(site, "b")
    with other_namespace(site, "rival") as rival:
        member = {"group": "pair", "size": 2, "select": {"site": site.namespace}, **URGENT}
        rival.add_pod("driver", **member)
        rival.add_pod("worker", **member, **ONE)
        eventually(lambda: site.events("a", "EvictionBlocked") or terminating(site))
        assert not terminating(site)


@pytest.mark.heavy
@pytest.mark.parametrize("fate", ["deleted", "started-elsewhere"])
def test_claim_opens_again_once_its_preemptor_no_longer_waits(site, gpus, fate):
    gpus.add_node("A100")
    shared = gpus.add_claim("shared", request())
    start(site, "a", **shared)
    with other_namespace(site, "rival") as rival:
        rival.add_pod("urgent", select={"site": site.namespace}, **ONE, **URGENT)
        site.await_event("a", "Preempted")
        site.add_pod("replacement", **shared)
        site.await_event("replacement", "WaitingForClaim")
        if fate == "deleted":
            rival.remove("urgent")
        else:
            gpus.add_node("A100")
        eventually(lambda: "replacement" in site.placed(), CLOSED_SECONDS / 2)
