"""A shared claim goes on using the reserved GPUs with which its first pod started."""

from contextlib import contextmanager

import pytest

from raftalloc.api.v1.fleet_pb2 import Node
from tests.integrations.kubernetes.gpus import ONE, URGENT, start
from tests.integrations.kubernetes.jobs import terminating
from tests.integrations.kubernetes.sharing import (
    add_unknown_claim,
    await_retention,
    combine,
    find_second_allocation,
    restart,
    terminate,
)
from tests.integrations.kubernetes.site import LIVE, WAITING
from tools.support.kubernetes.devices import request
from tools.support.kubernetes.plane import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

CORDON = {"unschedulable": True}
TAINT = {"taints": [{"key": "closed", "effect": "NoSchedule"}]}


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


def assert_second_allocation_draws(site):
    assert eventually(lambda: find_second_allocation(site)).reservation_id
    site.await_states(("b", LIVE), ("b", LIVE), ("other", WAITING))
    assert site.is_gated("other")
    assert not site.is_deleting("b")
    site.remove("b")
    site.await_node("other")


@pytest.mark.parametrize("cards", [2, pytest.param(1, marks=pytest.mark.heavy)])
def test_gpu_of_a_covering_allocation_that_is_lost_during_a_restart_is_drawn_again(
    site, gpus, cards
):
    share_a_reserved_gpu(site, gpus, cards=cards)
    site.system.kill_controller()
    terminate(site, "a")
    site.remove("a")
    site.system.start()
    assert_second_allocation_draws(site)


@pytest.mark.heavy
@pytest.mark.parametrize("annotations", [{}, {"duration": "2h"}], ids=["endless", "long"])
def test_gpu_of_a_terminated_covering_allocation_is_drawn_again(site, gpus, annotations):
    share_a_reserved_gpu(site, gpus, annotations=annotations)
    terminate(site, "a")
    site.remove("a")
    assert_second_allocation_draws(site)


@pytest.mark.heavy
def test_second_allocation_draws_the_gpus_of_two_covering_allocations_that_are_lost_in_turn(
    site, gpus
):
    share_two_claims(site, gpus, cards=4, reserved=2)
    terminate(site, "first")
    eventually(lambda: find_second_allocation(site))
    terminate(site, "second")
    eventually(lambda: find_second_allocation(site).resources["gpu"] == 2000)
    assert_second_allocation_draws(site)


@pytest.mark.heavy
@pytest.mark.parametrize("is_running", [False, True], ids=["retained", "running"])
def test_covering_allocation_is_kept_through_a_restart_on_a_cordoned_node(site, gpus, is_running):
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
def test_covering_allocations_of_two_sizes_keep_their_claims_through_a_restart(site, gpus):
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


def start_group(site, **spec):
    """Start four pods that prefer the node with the label `fast`."""
    preference = {"matchExpressions": [{"key": "fast", "operator": "Exists"}]}
    terms = [{"weight": 50, "preference": preference}]
    affinity = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}}
    for name in "abcd":
        site.add_pod(name, group="team", size=4, affinity=affinity, **spec)
    eventually(lambda: len(site.placed()) == 4)


@pytest.mark.heavy
@pytest.mark.parametrize(("reserved", "own"), [(4, []), (3, [ONE])], ids=["shared", "own-too"])
def test_group_does_not_take_its_claim_to_a_node_whose_gpus_are_reserved(site, gpus, reserved, own):
    gpus.add_node(*["A100"] * 4, cpu=64, labels={"fast": "yes"})
    gpus.reserve(f"gpu={reserved}")
    gpus.add_node(*["A100"] * 5)
    start_group(site, **combine(gpus.add_claim("shared", request()), *own))
    gpus.await_charge(1 + 4 * len(own))


@pytest.mark.heavy
def test_group_does_not_take_its_claim_to_a_model_without_quota(site, gpus):
    gpus.add_node("H100", cpu=64, labels={"fast": "yes"})
    gpus.add_node("A100")
    gpus.limit(0, "gpu:H100")
    start_group(site, **gpus.add_claim("shared", request()))
    gpus.await_charge(1)
    assert gpus.used_models() == ["A100"]


def is_closed(node):
    return node.state == Node.STATE_CORDONED or bool(node.taints)


@contextmanager
def closing(site, node, spec):
    site.plane.patch(f"api/v1/nodes/{node}", {"spec": spec})
    eventually(lambda: is_closed(site.node(node)))
    yield
    site.plane.patch(f"api/v1/nodes/{node}", {"spec": {"unschedulable": False, "taints": []}})
    eventually(lambda: not is_closed(site.node(node)))


def assert_b_fills_the_limit(site, gpus, limit):
    start(site, "probe", cpu=0)  # By then, the controller would have ungated `other`.
    assert site.is_gated("other")
    eventually(lambda: gpus.charged() == limit)
    assert not site.is_deleting("b")
    site.remove("b")
    site.await_node("other")


@pytest.mark.parametrize(
    ("spec", "cards"),
    [
        pytest.param(CORDON, 1, id="cordon-full"),
        pytest.param(CORDON, 3, id="cordon", marks=pytest.mark.heavy),
        pytest.param(TAINT, 1, id="taint-full", marks=pytest.mark.heavy),
        pytest.param(TAINT, 3, id="taint", marks=pytest.mark.heavy),
    ],
)
def test_covering_allocation_that_is_lost_on_a_closed_node_lets_no_pod_pass_the_limit(
    site, gpus, spec, cards
):
    node = share_a_reserved_gpu(site, gpus, cards=cards)
    gpus.add_node("A100")
    with closing(site, node, spec):
        terminate(site, "a")
        site.remove("a")
        eventually(lambda: not any("/a/" in each.agent_id for each in site.allocations()))
        eventually(lambda: gpus.charged() == 1)
    assert_b_fills_the_limit(site, gpus, 1)


def share_two_claims(site, gpus, *, cards, reserved):
    """Start `first` and `second` on a claim each, which fills the quota, and `b` on both. Queue `other`."""
    node = gpus.add_node(*["A100"] * cards)
    gpus.limit(2)
    gpus.reserve(f"gpu={reserved}")
    claims = {name: gpus.add_claim(name, request()) for name in ("first", "second")}
    for name, claim in claims.items():
        start(site, name, **claim)
    start(site, "b", **combine(*claims.values()))
    site.add_pod("other", **ONE)
    site.await_event("other", "Queued")
    return node


def count_gpus_of_b(site):
    own = (each for each in site.allocations() if "/b/" in each.agent_id)
    return sum(each.resources.get("gpu", 0) for each in own if each.state == LIVE)


@pytest.mark.heavy
@pytest.mark.parametrize("reserved", [1, 2])
def test_second_allocation_whose_draw_cannot_grow_lets_no_pod_pass_the_limit(site, gpus, reserved):
    node = share_two_claims(site, gpus, cards=2, reserved=reserved)
    gpus.add_node("A100")
    terminate(site, "first")
    assert eventually(lambda: find_second_allocation(site)).reservation_id
    with closing(site, node, CORDON):
        terminate(site, "second")
        site.remove("first", "second")
        # The order in which the controller sees these ends decides which of its allocations grows.
        eventually(lambda: count_gpus_of_b(site) == 2000)
    assert_b_fills_the_limit(site, gpus, 2)


@pytest.mark.heavy
def test_second_allocation_does_not_displace_the_covering_allocation_of_its_pods_other_claim(
    site, gpus
):
    node = gpus.add_node("A100", "A100")
    first, second = (gpus.add_claim(name, request()) for name in ("first", "second"))
    start(site, "first", **first)
    gpus.reserve("gpu=1")
    start(site, "second", **second)
    start(site, "b", **combine(first, second), **URGENT)
    with closing(site, node, CORDON):
        terminate(site, "second")
        site.remove("second")
        site.await_event("b", "ResizeRejected")
    eventually(lambda: gpus.charged() == 2)
    assert all(
        each.node_id == node for each in site.allocations() if each != find_second_allocation(site)
    )
    assert not terminating(site)


@pytest.mark.heavy
def test_second_allocation_without_a_node_shrinks_after_a_takeover(site, gpus):
    node = share_two_claims(site, gpus, cards=2, reserved=2)
    first = {"resourceClaims": site.pods()["first"]["spec"]["resourceClaims"]}
    with closing(site, node, CORDON):
        terminate(site, "first")
        terminate(site, "second")
        site.remove("first", "second")
        eventually(
            lambda: (each := find_second_allocation(site)) and each.resources.get("gpu") == 2000
        )
    start(site, "successor", **first, **URGENT)
    restart(site)
    eventually(lambda: gpus.charged() == 2)
    assert site.is_gated("other")


@pytest.mark.heavy
def test_sharer_follows_a_selective_charged_pod_to_a_limited_model(site, gpus):
    gpus.add_node("A100", "A100")
    gpus.add_node("H100", "H100", labels={"fast": "yes"})
    gpus.limit(2, "gpu:H100")
    shared = gpus.add_claim("shared", request())
    selective = gpus.add_template("h100", request(model="H100"))
    site.add_pod("a", group="team", size=2, **combine(shared, selective))
    site.add_pod("b", group="team", size=2, select={"fast": "yes"}, **shared)
    eventually(lambda: len(site.placed()) == 2)
    gpus.await_charge(2)


@pytest.mark.heavy
def test_unknown_class_draws_the_reserved_gpu_that_it_took(site, gpus):
    gpus.add_node("A100")
    gpus.reserve("gpu=1")
    start(site, "b", **add_unknown_claim(gpus))
    gpus.await_charge(1)
    assert find_second_allocation(site).reservation_id


@pytest.mark.heavy
@pytest.mark.parametrize("cards", [2, 4])
def test_mixed_covering_allocations_that_are_lost_together_let_no_pod_pass_the_limit(
    site, gpus, cards
):
    share_two_claims(site, gpus, cards=cards, reserved=1)
    gpus.add_node("A100")
    site.system.kill_controller()
    terminate(site, "first")
    terminate(site, "second")
    site.remove("first", "second")
    site.system.start()
    assert_b_fills_the_limit(site, gpus, 2)
