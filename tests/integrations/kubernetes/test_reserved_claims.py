"""A shared claim goes on using the reserved GPUs with which its first pod started."""

import pytest

from raftalloc.api.v1.fleet_pb2 import Node
from tests.integrations.kubernetes.gpus import ONE, URGENT, start
from tests.integrations.kubernetes.jobs import terminating
from tests.integrations.kubernetes.sharing import (
    await_retention,
    combine,
    find_supplement,
    restart,
    terminate,
)
from tests.integrations.kubernetes.site import LIVE, WAITING
from tools.support.kubernetes.devices import request
from tools.support.kubernetes.plane import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def share_a_reserved_gpu(site, gpus, *, cards=2, **successor):
    """Start `a` on a reserved GPU, which fills the quota, and `b` beside it. Queue `other`."""
    node = gpus.add_node(*["A100"] * cards)
    gpus.limit(1)
    gpus.reserve("gpu=1")
    shared = gpus.add_claim("shared", request())
    start(site, "a", **shared)
    start(site, "b", **shared, **successor)
    site.add_pod("other", **ONE)
    site.await_event("other", "Queued")
    return node


def assert_supplement_draws(site):
    assert eventually(lambda: find_supplement(site)).reservation_id
    site.await_states(("b", LIVE), ("b", LIVE), ("other", WAITING))
    assert site.is_gated("other")
    assert not site.is_deleting("b")
    site.remove("b")
    site.await_node("other")


@pytest.mark.parametrize("cards", [2, pytest.param(1, marks=pytest.mark.heavy)])
def test_gpu_of_a_holder_that_is_lost_during_a_restart_is_drawn_again(site, gpus, cards):
    share_a_reserved_gpu(site, gpus, cards=cards)
    site.system.kill_controller()
    terminate(site, "a")
    site.remove("a")
    site.system.start()
    assert_supplement_draws(site)


@pytest.mark.heavy
@pytest.mark.parametrize("annotations", [{}, {"duration": "2h"}], ids=["endless", "long"])
def test_gpu_of_a_terminated_holder_is_drawn_again(site, gpus, annotations):
    share_a_reserved_gpu(site, gpus, annotations=annotations)
    terminate(site, "a")
    site.remove("a")
    assert_supplement_draws(site)


@pytest.mark.heavy
def test_supplement_draws_the_gpus_of_two_holders_that_are_lost_in_turn(site, gpus):
    gpus.add_node(*["A100"] * 4)
    gpus.limit(2)
    gpus.reserve("gpu=2")
    claims = {name: gpus.add_claim(name, request()) for name in ("first", "second")}
    for name, claim in claims.items():
        start(site, name, **claim)
    start(site, "b", **combine(*claims.values()))
    site.add_pod("other", **ONE)
    site.await_event("other", "Queued")
    terminate(site, "first")
    eventually(lambda: find_supplement(site))
    terminate(site, "second")
    eventually(lambda: find_supplement(site).resources["gpu"] == 2000)
    assert_supplement_draws(site)


@pytest.mark.heavy
@pytest.mark.parametrize("is_running", [False, True], ids=["retained", "running"])
def test_holder_is_kept_through_a_restart_on_a_cordoned_node(site, gpus, is_running):
    node = share_a_reserved_gpu(site, gpus, **URGENT)
    if not is_running:
        site.remove("a")
        await_retention(site, "a")
    gpus.add_node("T4")  # For the pod with which `restart` waits.
    site.plane.patch(f"api/v1/nodes/{node}", {"spec": {"unschedulable": True}})
    restart(site)
    site.await_states(("a", LIVE), ("b", LIVE), ("other", WAITING))
    assert not site.logged("Granted")["other"]


def start_on_a_reserved_gpu(site, gpus):
    gpus.add_node("A100", "A100")
    gpus.limit(2)
    gpus.reserve("gpu=1")
    shared = gpus.add_claim("shared", request())
    start(site, "a", **shared)
    return shared


@pytest.mark.heavy
def test_draw_keeps_its_gpu_when_a_pod_of_higher_priority_joins_its_claim(site, gpus):
    start(site, "b", **start_on_a_reserved_gpu(site, gpus), **URGENT)
    start(site, "other", **ONE)  # It needs the quota that a second charge would take.
    gpus.await_charge(2)
    assert not terminating(site)


@pytest.mark.heavy
def test_draw_is_not_evicted_when_a_pod_without_the_gate_joins_its_claim(site, gpus):
    start(site, "debug", schedulingGates=[], **start_on_a_reserved_gpu(site, gpus))
    eventually(lambda: site.events("a", "ResizeRejected") or terminating(site))
    assert not terminating(site)


@pytest.mark.parametrize("reserved", [2, pytest.param(1, marks=pytest.mark.heavy)])
def test_claim_is_charged_once_if_two_waiting_pods_are_granted_its_gpu(site, gpus, reserved):
    gpus.add_node("A100", "A100")
    gpus.reserve(f"gpu={reserved}")
    shared = gpus.add_claim("shared", request())
    start(site, "first", **ONE)
    start(site, "second", **ONE)
    for name, priority in {"a": "", "b": "test-non-preempting"}.items():
        site.add_pod(name, priorityClassName=priority, **shared)
        site.await_event(name, "Queued")
    site.system.kill_controller()
    site.remove("first", "second")
    site.system.start()
    eventually(lambda: site.placed().keys() == {"a", "b"})
    gpus.await_charge(1)


@pytest.mark.heavy
def test_holders_of_two_sizes_keep_their_claims_through_a_restart(site, gpus):
    gpus.add_node(*["A100"] * 5)
    gpus.limit(3)
    gpus.reserve("gpu=3")
    claims = {size: gpus.add_claim(f"shared-{size}", request(size)) for size in (1, 2)}
    for size in (2, 1):
        start(site, f"a{size}", **claims[size])
    for size in (1, 2):
        start(site, f"b{size}", **claims[size])
    site.add_pod("other", **ONE)
    site.await_event("other", "Queued")
    site.remove("a1", "a2")
    restart(site)
    gpus.await_charge(3)
    assert not site.logged("Granted")["other"]


@pytest.mark.heavy
def test_group_does_not_take_its_claim_to_a_node_whose_gpus_are_reserved(site, gpus):
    for _ in range(2):
        gpus.add_node(*["A100"] * 4)
    gpus.reserve("gpu=4")
    shared = gpus.add_claim("shared", request())
    for name in "abcd":
        site.add_pod(name, group="team", size=4, **shared)
    eventually(lambda: len(site.placed()) == 4)
    gpus.await_charge(1)


def is_closed(node):
    return node.state == Node.STATE_CORDONED or bool(node.taints)


@pytest.mark.parametrize(
    "closed",
    [
        {"unschedulable": True},
        pytest.param({"taints": [{"key": "x", "effect": "NoSchedule"}]}, marks=pytest.mark.heavy),
    ],
    ids=["cordon", "taint"],
)
def test_holder_that_is_lost_on_a_closed_node_lets_no_pod_pass_the_limit(site, gpus, closed):
    node = share_a_reserved_gpu(site, gpus, cards=3)
    site.plane.patch(f"api/v1/nodes/{node}", {"spec": closed})
    eventually(lambda: is_closed(site.node(node)))
    terminate(site, "a")
    site.remove("a")
    gpus.await_charge(1)
    site.plane.patch(f"api/v1/nodes/{node}", {"spec": {"unschedulable": False, "taints": []}})
    eventually(lambda: not is_closed(site.node(node)))
    start(site, "probe", cpu=0)  # By then, the controller would have ungated `other`.
    assert site.is_gated("other")
    gpus.await_charge(1)
    site.remove("b")
    site.await_node("other")


@pytest.mark.heavy
def test_reserved_and_unreserved_holders_that_are_lost_together_let_no_pod_pass_the_limit(
    site, gpus
):
    gpus.add_node(*["A100"] * 4)
    gpus.limit(2)
    gpus.reserve("gpu=1")
    claims = {name: gpus.add_claim(name, request()) for name in ("first", "second")}
    for name, claim in claims.items():
        start(site, name, **claim)
    start(site, "b", **combine(*claims.values()))
    site.add_pod("other", **ONE)
    site.await_event("other", "Queued")
    site.system.kill_controller()
    for name in claims:
        terminate(site, name)
    site.remove(*claims)
    site.system.start()
    start(site, "probe", cpu=0)
    gpus.await_charge(2)
    assert site.is_gated("other")
    site.remove("b")
    site.await_node("other")
