"""Claimed GPUs that a pod's own allocation cannot hold are charged to a second one."""

import pytest

from raftalloc.api.v1.reservations_pb2 import ListReservationsRequest
from tests.integrations.kubernetes.gpus import ONE, URGENT, start
from tests.integrations.kubernetes.jobs import terminating
from tests.integrations.kubernetes.sharing import (
    await_retention,
    combine,
    other_namespace,
    share_at_the_limit,
    start_from_a_reservation,
    terminate,
)
from tests.integrations.kubernetes.site import LIVE, WAITING, cli
from tools.support.kubernetes.devices import CLASSES, class_body, request
from tools.support.kubernetes.plane import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

FORMS = ["template", "named"]


def add_unknown_claim(gpus, form="template"):
    """Return a claim that is only known to take a GPU once it is allocated."""
    gpus.create(CLASSES, class_body("unknown", "device.driver.startsWith('gpu.nv')"))
    add = gpus.add_claim if form == "named" else gpus.add_template
    return add("unknown", request(1, "unknown"))


def find_supplement(site):
    return next((each for each in site.allocations() if each.agent_id.endswith("-gpus")), None)


def start_with_supplement(site, gpus, form="template", **spec):
    gpus.limit(0)
    start_from_a_reservation(site, gpus, "b", **add_unknown_claim(gpus, form), **spec)
    gpus.await_charge(1)
    return eventually(lambda: find_supplement(site))


def restart(site):
    """Restart the controller, and wait until it has dealt with the existing pods."""
    site.system.kill_controller()
    site.system.start()
    start(site, "probe", cpu=0)
    site.remove("probe")


def protect(site, name):
    """Give a pod a disruption budget that forbids its eviction."""
    site.set_phase(name, "Running")
    site.plane.patch(f"{site.path}/pods/{name}", {"metadata": {"labels": {"keep": "yes"}}})
    path = f"apis/policy/v1/namespaces/{site.namespace}/poddisruptionbudgets"
    spec = {"minAvailable": 1, "selector": {"matchLabels": {"keep": "yes"}}}
    site.plane.create(path, {"metadata": {"name": "keep"}, "spec": spec})
    eventually(lambda: site.plane.get(f"{path}/keep")["status"]["currentHealthy"])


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
@pytest.mark.parametrize("priority", [{}, URGENT], ids=["sharer", "payer"])
def test_supplement_adds_to_a_claim_that_another_pod_holds(site, gpus, priority):
    gpus.add_node("A100", "A100")
    gpus.limit(1)
    shared = gpus.add_claim("shared", request())
    start(site, "a", **shared)
    claims = combine(shared, add_unknown_claim(gpus))
    start_from_a_reservation(site, gpus, "b", **claims, **priority)
    gpus.await_charge(2)


@pytest.mark.heavy
@pytest.mark.parametrize("restarts", [False, True])
def test_draw_is_charged_beyond_a_lowered_limit_once_its_holder_is_lost(site, gpus, restarts):
    start_from_a_reservation(site, gpus, "b", **share_at_the_limit(site, gpus, "a"))
    if restarts:
        site.system.kill_controller()
    gpus.limit(0)
    terminate(site, "a")
    site.remove("a")
    if restarts:
        site.system.start()
    eventually(lambda: find_supplement(site))
    gpus.await_charge(1)
    assert not site.is_deleting("b")
    assert site.is_gated("other")


def share_a_reserved_gpu(site, gpus, *, cards=2, **successor):
    """Start `a` on a reserved GPU, which fills the quota, and `b` beside it. Queue `other`."""
    gpus.add_node(*["A100"] * cards)
    gpus.limit(1)
    gpus.reserve("gpu=1")
    shared = gpus.add_claim("shared", request())
    start(site, "a", **shared)
    start(site, "b", **shared, **successor)
    site.add_pod("other", **ONE)
    site.await_event("other", "Queued")


@pytest.mark.parametrize(
    ("ending", "cards"),
    [
        ("terminated-during-restart", 2),
        pytest.param("terminated-during-restart", 1, marks=pytest.mark.heavy),
        pytest.param("removed-during-restart", 2, marks=pytest.mark.heavy),
        pytest.param("terminated", 2, marks=pytest.mark.heavy),
    ],
)
def test_reserved_gpu_of_a_lost_holder_is_drawn_again_for_its_claim(site, gpus, ending, cards):
    share_a_reserved_gpu(site, gpus, cards=cards)
    if ending.endswith("restart"):
        site.system.kill_controller()
    if ending.startswith("terminated"):
        terminate(site, "a")
    site.remove("a")
    if ending.endswith("restart"):
        site.system.start()
    assert eventually(lambda: find_supplement(site)).reservation_id
    site.await_states(("b", LIVE), ("b", LIVE), ("other", WAITING))
    assert site.is_gated("other")
    assert not site.is_deleting("b")
    site.remove("b")
    site.await_node("other")


@pytest.mark.heavy
def test_reserved_gpu_stays_with_a_running_former_payer_through_a_restart(site, gpus):
    share_a_reserved_gpu(site, gpus, **URGENT)
    restart(site)
    site.await_states(("a", LIVE), ("b", LIVE), ("other", WAITING))
    gpus.await_charge(1)
    assert not site.logged("Granted")["other"]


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
def test_backlog_does_not_take_the_gpu_of_a_terminated_supplement(site, gpus, form):
    gpus.add_node("A100")
    supplement = start_with_supplement(site, gpus, form)
    with other_namespace(site, "rival") as rival:
        for number in range(5):
            rival.add_pod(f"pod-{number}", select={"site": site.namespace}, **ONE)
        eventually(lambda: len(rival.allocations()) == 5)
        cli(site.system, f"allocation terminate {supplement.id} --reason test")
        gpus.await_charge(1)
        eventually(lambda: [state for _, state in rival.states()] == [WAITING] * 5)
        assert all(map(rival.is_gated, rival.pods()))
    assert not site.is_deleting("b")


@pytest.mark.parametrize("form", ["template", pytest.param("named", marks=pytest.mark.heavy)])
def test_preemption_of_a_supplement_evicts_its_pod_before_the_preemptor_starts(site, gpus, form):
    gpus.add_node("A100")
    start_with_supplement(site, gpus, form)
    with other_namespace(site, "rival") as rival:
        rival.add_pod("urgent", select={"site": site.namespace}, **ONE, **URGENT)
        site.await_event("b", "Preempted")
        assert rival.is_gated("urgent")
        site.remove("b")
        rival.await_node("urgent")


@pytest.mark.heavy
def test_disruption_budget_turns_preemption_from_a_supplement_to_another_victim(site, gpus):
    gpus.add_node("A100", "A100")
    start_with_supplement(site, gpus, priorityClassName="test-low")
    protect(site, "b")
    here = {"select": {"site": site.namespace}}
    with other_namespace(site, "victim") as victim, other_namespace(site, "rival") as rival:
        start(victim, "victim", **here, **ONE)
        rival.add_pod("urgent", **here, **ONE, **URGENT)
        eventually(lambda: victim.remove(*terminating(victim)) or rival.placed())
    assert gpus.charged() == 1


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
    finally:
        cli(system, f"reservation cancel {theirs.id}")
    eventually(gpus.charged, 120)
