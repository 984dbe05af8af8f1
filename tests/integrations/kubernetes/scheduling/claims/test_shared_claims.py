"""A ResourceClaim that several pods name is charged once, however its pods and their allocations end."""

import pytest

from tests.integrations.kubernetes.gpus import ONE, URGENT, start
from tests.integrations.kubernetes.jobs import queue_job, terminating
from tests.integrations.kubernetes.sharing import (
    assert_other_keeps_its_place_behind,
    assert_other_waits_for,
    await_retention,
    combine,
    draw_agents,
    other_namespace,
    share_at_the_limit,
    start_from_a_reservation,
    terminate,
)
from tests.integrations.kubernetes.site import LIVE, WAITING
from tools.support.kubernetes.devices import request
from tools.support.kubernetes.plane import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_shared_claim_is_charged_once_until_its_last_pod_ends(site, gpus):
    gpus.add_node("A100")
    gpus.add_node("A100")
    gpus.limit(1)
    shared = gpus.add_claim("shared", request())
    for name in "abc":
        site.add_pod(name, **shared)
    site.await_agreement(3)
    site.add_pod("other", **ONE)
    site.await_event("other", "Queued")
    for name, left in {"a": 2, "b": 1}.items():
        site.remove(name)
        site.await_agreement(left)
        gpus.await_charge(1)
    assert not site.logged("Granted")["other"]
    site.remove("c")
    site.await_node("other")


def test_job_needs_quota_for_its_shared_claim_once(site, gpus):
    gpus.add_node("A100")
    gpus.limit(1)
    queue_job(site, "train", 3, pod=gpus.add_claim("shared", request()))
    site.await_agreement(3)
    gpus.await_charge(1)


@pytest.mark.heavy
def test_charged_pod_that_ends_during_a_restart_frees_no_quota(site, gpus):
    share_at_the_limit(site, gpus, "a", "b")
    site.system.kill_controller()
    site.remove("a")
    site.system.start()
    eventually(lambda: "a" not in dict(site.states()) and gpus.charged())
    assert not site.logged("Granted")["other"]


def test_charged_pod_that_is_stuck_terminating_frees_no_quota(site, gpus):
    share_at_the_limit(site, gpus, "a", "b")
    site.plane.delete(f"{site.path}/pods/a", gracePeriodSeconds=1)
    site.await_event("a", "Abandoned")
    assert not site.logged("Granted")["other"]


@pytest.mark.heavy
def test_pod_needs_quota_for_the_claim_of_one_that_is_stuck_terminating(site, gpus):
    shared = share_at_the_limit(site, gpus, "a")
    site.plane.delete(f"{site.path}/pods/a", gracePeriodSeconds=1)
    site.await_node("other")
    site.add_pod("b", **shared)
    eventually(lambda: site.events("b", "Queued") or not site.is_gated("b"))
    assert site.is_gated("b")
    site.remove("other")
    site.await_node("b")


def test_preemption_for_quota_waits_for_every_pod_of_a_shared_claim(site, gpus):
    share_at_the_limit(site, gpus, "a", "b")
    site.add_pod("urgent", **ONE, **URGENT)
    eventually(lambda: site.remove(*terminating(site)) or "urgent" in site.placed())
    assert site.placed().keys() == {"urgent"}


@pytest.mark.heavy
def test_end_of_one_duration_frees_no_quota_of_a_shared_claim(site, gpus):
    gpus.add_node("A100", "A100")
    gpus.limit(1)
    shared = gpus.add_claim("shared", request())
    start(site, "a", annotations={"duration": "10s"}, **shared)
    start(site, "b", **shared)
    site.add_pod("other", **ONE)
    site.await_event("a", "Evicted")
    assert not site.logged("Granted")["other"]


def test_termination_of_each_charged_pod_in_turn_admits_nothing(site, gpus):
    share_at_the_limit(site, gpus, "a", "b", "c")
    terminate(site, "a")
    site.await_event("a", "Evicted")
    terminate(site, "b")
    assert_other_waits_for(site, gpus, "c")


def test_end_of_the_duration_of_a_charged_pod_admits_nothing(site, gpus):
    gpus.add_node("A100", "A100")
    gpus.limit(1)
    shared = gpus.add_claim("shared", request())
    start(site, "b", **shared)
    site.add_pod("other", **ONE)
    site.await_event("other", "Queued")
    site.add_pod("a", annotations={"duration": "3s"}, **URGENT, **shared)  # The highest rank pays.
    site.await_event("a", "Evicted")
    assert_other_waits_for(site, gpus, "b")


@pytest.mark.parametrize("removed", ["", pytest.param("a", marks=pytest.mark.heavy)])
def test_termination_of_a_charged_pod_during_a_restart_admits_nothing(site, gpus, removed):
    share_at_the_limit(site, gpus, "a", "b")
    site.system.kill_controller()
    terminate(site, "a")
    site.remove(*removed)
    site.system.start()
    assert_other_waits_for(site, gpus, "b")


@pytest.mark.heavy
def test_termination_of_a_charged_pod_admits_no_job(site, gpus):
    share_at_the_limit(site, gpus, "a", "b")
    site.remove("other")
    queue_job(site, "train", 1, pod=ONE)
    site.await_event("train", "Queued")
    terminate(site, "a")
    eventually(lambda: [state for _, state in site.states()] == [LIVE, WAITING])
    assert site.placed().keys() == {"a", "b"}
    site.remove("b")
    eventually(lambda: site.placed().keys() - {"a"})


def test_termination_of_the_last_charged_pod_frees_the_quota_and_a_new_pod_needs_it(site, gpus):
    shared = share_at_the_limit(site, gpus, "a")
    terminate(site, "a")
    site.await_node("other")
    assert site.logged("Granted")["other"] == 1
    site.add_pod("b", **shared)
    eventually(lambda: site.events("b", "Queued") or not site.is_gated("b"))
    assert site.is_gated("b")


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.heavy)])
def test_gpu_stays_charged_for_a_successor_that_draws_from_a_reservation(site, gpus, restarts):
    start_from_a_reservation(site, gpus, "b", **share_at_the_limit(site, gpus, "a"))
    if restarts:
        site.system.kill_controller()
    site.remove("a")
    if restarts:
        site.system.start()
        site.await_states(("b", LIVE), ("b", LIVE), ("other", WAITING))  # One is its second.
    else:
        await_retention(site, "a")
    assert_other_keeps_its_place_behind(site, gpus, "b")


@pytest.mark.parametrize(
    "cards", [pytest.param(1, marks=pytest.mark.heavy), 2], ids=["full-node", "free-card"]
)
def test_charged_pod_keeps_a_reserved_gpu_for_a_successor_outside_the_reservation(
    site, gpus, cards
):
    gpus.add_node(*["A100"] * cards)
    gpus.limit(1)
    gpus.reserve("gpu=1")
    shared = gpus.add_claim("shared", request())
    start(site, "a", **shared)
    start(site, "b", **shared)
    assert draw_agents(site) == ["a"]
    site.add_pod("other", **ONE)
    site.await_event("other", "Queued")
    site.remove("a")
    await_retention(site, "a")
    assert_other_keeps_its_place_behind(site, gpus, "b")


@pytest.mark.heavy
def test_running_charged_pod_keeps_the_gpu_for_a_successor_of_higher_priority(site, gpus):
    shared = share_at_the_limit(site, gpus, "a")
    start_from_a_reservation(site, gpus, "b", **shared, **URGENT)
    site.remove("a")
    await_retention(site, "a")
    assert_other_keeps_its_place_behind(site, gpus, "b")


@pytest.mark.heavy
@pytest.mark.parametrize("is_removed", [False, True], ids=["running", "retained"])
def test_termination_of_the_covering_allocation_for_a_draw_admits_nothing(site, gpus, is_removed):
    start_from_a_reservation(site, gpus, "b", **share_at_the_limit(site, gpus, "a"))
    if is_removed:
        site.remove("a")
        await_retention(site, "a")
    terminate(site, "a")
    assert_other_waits_for(site, gpus, "b")


@pytest.mark.heavy
def test_job_starts_while_its_last_run_holds_the_gpu_of_a_shared_claim(site, gpus):
    gpus.add_node("A100", "A100")
    gpus.limit(1)
    shared = gpus.add_claim("shared", request())
    queue_job(site, "train", 1, pod=shared, completions=2)
    (first,) = eventually(site.placed)
    start_from_a_reservation(site, gpus, "b", **shared)
    site.set_phase(first, "Succeeded")
    eventually(lambda: site.placed().keys() - {first, "b"})
    gpus.await_charge(1)


@pytest.mark.heavy
def test_covering_allocation_is_released_when_the_last_pod_is_stuck_terminating(site, gpus):
    start_from_a_reservation(site, gpus, "b", **share_at_the_limit(site, gpus, "a"))
    site.remove("a")
    await_retention(site, "a")
    site.plane.delete(f"{site.path}/pods/b", gracePeriodSeconds=1)
    site.await_node("other")


@pytest.mark.heavy
def test_covering_allocation_keeps_only_its_own_claim_for_a_pod_that_shares_two(site, gpus):
    gpus.add_node("A100", "A100", "A100")
    gpus.limit(3)
    first, second = (gpus.add_claim(name, request()) for name in ("first", "second"))
    start(site, "a", **combine(first, ONE))
    start(site, "b", **second)
    start_from_a_reservation(site, gpus, "c", **combine(first, second))
    site.remove("a")
    await_retention(site, "a")
    gpus.await_charge(2)


@pytest.mark.heavy
@pytest.mark.parametrize("is_preempted", [False, True], ids=["terminated", "preempted"])
def test_backlog_does_not_take_the_quota_of_a_covering_allocation_from_a_running_pod(
    site, gpus, is_preempted
):
    gpus.add_node("A100", "A100")
    gpus.limit(1)
    shared = gpus.add_claim("shared", request())
    start(site, "a", priorityClassName="test-low" if is_preempted else "", **shared)
    start_from_a_reservation(site, gpus, "b", **shared, **URGENT)
    site.remove("a")
    await_retention(site, "a")
    for name in "xy":
        site.add_pod(name, priorityClassName="test-non-preempting", **ONE)
        site.await_event(name, "Queued")
    site.add_pod("z", **ONE)
    if not is_preempted:
        site.await_event("z", "Queued")
        terminate(site, "a")
    expected = [("b", LIVE), ("b", LIVE), *((name, WAITING) for name in "xyz")]
    eventually(lambda: site.states() == expected or site.is_deleting("b"))
    assert not site.is_deleting("b")
    gpus.await_charge(1)


@pytest.mark.heavy
def test_backlog_of_another_namespace_does_not_take_the_gpu_from_a_running_pod(site, gpus):
    gpus.add_node("A100")
    shared = gpus.add_claim("shared", request())
    start(site, "a", **shared)
    start_from_a_reservation(site, gpus, "b", **shared)
    site.remove("a")
    await_retention(site, "a")
    with other_namespace(site, "rival") as rival:
        for number in range(50):
            rival.add_pod(f"pod-{number}", select={"site": site.namespace}, **ONE)
        eventually(lambda: len(rival.allocations()) == 50)
        terminate(site, "a")
        eventually(lambda: gpus.charged() or site.is_deleting("b"))
        assert not site.is_deleting("b")
        eventually(lambda: [state for _, state in rival.states()] == [WAITING] * 50)


@pytest.mark.heavy
def test_pod_without_its_annotation_is_neither_a_covering_allocation_nor_in_the_way(site, gpus):
    gpus.add_node("A100", "A100", "A100")
    gpus.limit(2)
    shared = gpus.add_claim("shared", request())
    start(site, "edited", **ONE)
    start(site, "a", **shared)
    start_from_a_reservation(site, gpus, "b", **shared)
    site.remove("a")
    await_retention(site, "a")
    site.add_pod("other", **ONE)
    site.await_event("other", "Queued")
    site.system.kill_controller()
    annotations = {"raftalloc.io/allocation-id": None}
    site.plane.patch(f"{site.path}/pods/edited", {"metadata": {"annotations": annotations}})
    terminate(site, "a")
    site.system.start()
    site.await_event("edited", "AnnotationRestored")
    site.await_states(("b", LIVE), ("b", LIVE), ("edited", LIVE), ("other", WAITING))
    gpus.await_charge(2)
