"""Claimed GPUs that a pod's own allocation cannot hold are charged to a second one."""

import pytest

from raftalloc.api.v1.reservations_pb2 import ListReservationsRequest
from tests.integrations.kubernetes.gpus import ONE, URGENT, start
from tests.integrations.kubernetes.sharing import (
    add_unknown_claim,
    await_retention,
    combine,
    find_second_allocation,
    other_namespace,
    restart,
    share_at_the_limit,
    start_from_a_reservation,
    start_with_second_allocation,
    terminate,
)
from tests.integrations.kubernetes.site import WAITING, cli
from tools.support.kubernetes.devices import request
from tools.support.kubernetes.plane import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

FORMS = ["template", "named"]


@pytest.mark.parametrize(
    "form",
    ["template", *(pytest.param(each, marks=pytest.mark.heavy) for each in ("named", "both"))],
)
def test_draw_is_charged_beyond_its_quota_through_a_restart_and_until_it_ends(site, gpus, form):
    gpus.add_node("A100", "A100")
    claims = [add_unknown_claim(gpus, form)]
    if form == "both":
        claims.append(gpus.add_claim("shared", request()))
    gpus.limit(len(claims) - 1)
    start_from_a_reservation(site, gpus, "b", **combine(*claims))
    gpus.await_charge(len(claims))
    before = site.allocations()
    restart(site)
    eventually(lambda: site.allocations() == before)
    assert not site.is_deleting("b")
    if form == "template":  # It is stuck terminating.
        site.plane.delete(f"{site.path}/pods/b", gracePeriodSeconds=1)
    else:
        site.remove("b")
    eventually(lambda: not site.allocations())


@pytest.mark.heavy
@pytest.mark.parametrize("priority", [{}, URGENT], ids=["sharer", "charged"])
def test_second_allocation_adds_to_a_claim_that_another_pod_holds(site, gpus, priority):
    gpus.add_node("A100", "A100")
    gpus.limit(1)
    shared = gpus.add_claim("shared", request())
    start(site, "a", **shared)
    claims = combine(shared, add_unknown_claim(gpus))
    start_from_a_reservation(site, gpus, "b", **claims, **priority)
    gpus.await_charge(2)


@pytest.mark.heavy
@pytest.mark.parametrize("restarts", [False, True])
def test_draw_is_charged_beyond_a_lowered_limit_once_its_covering_allocation_is_lost(
    site, gpus, restarts
):
    start_from_a_reservation(site, gpus, "b", **share_at_the_limit(site, gpus, "a"))
    if restarts:
        site.system.kill_controller()
    gpus.limit(0)
    terminate(site, "a")
    site.remove("a")
    if restarts:
        site.system.start()
    eventually(lambda: find_second_allocation(site))
    gpus.await_charge(1)
    assert not site.is_deleting("b")
    assert site.is_gated("other")


@pytest.mark.heavy
def test_visit_of_a_pod_without_the_gate_evicts_nothing(site, gpus):
    shared = share_at_the_limit(site, gpus, "a")
    start_from_a_reservation(site, gpus, "b", **shared)
    site.remove("a")
    await_retention(site, "a")
    start(site, "debug", schedulingGates=[], **shared)
    site.await_node("other")
    site.remove("debug")
    gpus.await_charge(2)
    assert not site.is_deleting("b")


@pytest.mark.heavy
@pytest.mark.parametrize("form", FORMS)
def test_backlog_does_not_take_the_gpu_of_a_terminated_second_allocation(site, gpus, form):
    gpus.add_node("A100")
    second_allocation = start_with_second_allocation(site, gpus, form)
    with other_namespace(site, "rival") as rival:
        for number in range(5):
            rival.add_pod(f"pod-{number}", select={"site": site.namespace}, **ONE)
        eventually(lambda: len(rival.allocations()) == 5)
        cli(site.system, f"allocation terminate {second_allocation.id} --reason test")
        gpus.await_charge(1)
        eventually(lambda: [state for _, state in rival.states()] == [WAITING] * 5)
        assert all(map(rival.is_gated, rival.pods()))
    assert not site.is_deleting("b")


@pytest.mark.heavy
def test_draw_is_charged_once_another_teams_reservation_frees_the_gpu(site, gpus):
    system = site.system
    gpus.add_node("A100")
    gpus.limit(0)
    cli(system, "reservation create theirs gpu=1 --type theirs --start earliest --duration 1h")
    query = ListReservationsRequest(workflow_id="theirs")
    (theirs,) = system.run(system.client.reservations.list(query)).reservations
    try:
        start_from_a_reservation(site, gpus, "b", **add_unknown_claim(gpus))
        assert "quota" not in site.await_event("b", "ResizeRejected")
        assert gpus.charged() == 1
    finally:
        cli(system, f"reservation cancel {theirs.id}")
    eventually(gpus.used_models, 120)
