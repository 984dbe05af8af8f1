"""Random work with claims, checked against the claims' statuses, which kube-scheduler writes.

Set PYTEST_CLAIMS_SEED for another sequence.
"""

import os
from random import Random  # noqa: TID251 - seeded

import pytest

from tests.integrations.kubernetes.gpus import ONE, TWO
from tests.integrations.kubernetes.jobs import queue_job, terminating
from tests.integrations.kubernetes.site import PRIORITY_CLASSES, cli, invoke
from tools.support.kubernetes import devices
from tools.support.kubernetes.plane import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.heavy]

SEED = os.environ.get("PYTEST_CLAIMS_SEED", "")
BACKLOG_MAX = 5
STEPS = 60
STEPS_PER_RESTART = 20
STEPS_PER_CHECK = 3
STEPS_PER_LOST_PAYER = 10


def count_held(site):
    """Count the devices of the claims whose pods were bound both before and after these were read.

    A claim keeps its devices for a moment after its last pod has ended.
    """

    def bound_uids():
        pods = site.pods()
        return {pods[name]["metadata"]["uid"] for name in site.placed(pods)}

    before = bound_uids()
    claims = site.plane.get(f"{devices.API}/namespaces/{site.namespace}/resourceclaims")["items"]
    bound = before & bound_uids()
    return sum(
        len(claim["status"]["allocation"]["devices"]["results"])
        for claim in claims
        if any(user["uid"] in bound for user in claim["status"].get("reservedFor", ()))
    )


def find_gpu_allocation(site, name):
    own = (each for each in site.allocations() if each.agent_id.split("/")[2] == name)
    return next((each for each in own if each.fencing_token and "gpu" in each.resources), None)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("limit", [4, 6], ids=["short-of-quota", "short-of-gpus"])
def test_charges_converge_to_the_claims_within_the_limit(site, gpus, limit):
    random = Random(f"{limit}/{SEED}")
    gpus.add_node("A100", "A100", "A100", cpu=100)
    gpus.add_node("A100", "T4", "T4", cpu=100)
    gpus.limit(limit)
    gpus.create(PRIORITY_CLASSES, {"metadata": {"name": "test-payer"}, "value": 2_000_000})
    shared = [
        gpus.add_claim("small", devices.request(1)),
        gpus.add_claim("large", devices.request(2)),
    ]
    specs = [ONE, ONE, TWO, gpus.add_template("either", devices.first_of(2, 1)), *shared]

    def has_converged():
        held = count_held(site)
        assert held <= limit
        site.remove(*terminating(site))
        # A pod that kube-scheduler cannot place keeps its quota, but is charged for no card.
        on_nodes = (each for each in site.allocations() if each.node_id in site.nodes)
        charged = sum(each.resources.get("gpu", 0) for each in on_nodes) / 1000
        return held == gpus.claimed() == charged == len(gpus.used_models())

    def makes_room_for(name):
        running = sorted(site.placed()) if has_converged() else []
        if running and name not in running:
            site.set_phase(random.choice(running), "Succeeded")
        return name in running

    def add_payer(name, **options):
        """Have a pod pay for a claim that another one goes on using, and return its allocation."""
        claim = random.choice(shared)
        site.add_pod(f"{name}-peer", priorityClassName="test-critical", **claim)
        eventually(lambda: makes_room_for(f"{name}-peer"), interval=1)
        site.add_pod(f"{name}-rival", **ONE)
        site.add_pod(name, priorityClassName="test-payer", **claim, **options)
        return eventually(lambda: find_gpu_allocation(site, name))

    for step in range(1, STEPS + 1):
        is_restarting = step % STEPS_PER_RESTART == 0
        payer = f"payer-{step}" if step % STEPS_PER_LOST_PAYER == 0 else ""
        has_duration = step % (3 * STEPS_PER_LOST_PAYER) == 0
        if payer:
            allocation = add_payer(payer, annotations={"duration": "8s"} if has_duration else {})
        if is_restarting:
            site.system.kill_controller()
        if payer:
            if not has_duration:
                cli(site.system, f"allocation terminate {allocation.id} --reason test")
            eventually(lambda payer=payer: not find_gpu_allocation(site, payer))
        priority = random.choice(["test-low", "test-low", "", "test-critical"])
        spec = random.choice(specs) | {"priorityClassName": priority}
        action = random.choice(["pod", "pod", "job", "end", "end", "end"])
        if action == "end" and (running := sorted(site.placed())):
            site.set_phase(random.choice(running), "Succeeded")
        elif action == "job":
            queue_job(site, f"job-{step}", 2, pod=spec)
        else:
            site.add_pod(f"pod-{step}", **spec)
        if is_restarting:
            site.system.start()
        if payer:
            # Like any pod whose allocation has ended, it uses no quota while it terminates.
            eventually(
                lambda payer=payer: site.remove(*terminating(site)) or payer not in site.placed()
            )
        if payer or step % STEPS_PER_CHECK == 0:
            eventually(has_converged, interval=0.3)

    def has_drained():
        if has_converged():
            for name in site.placed():
                site.set_phase(name, "Succeeded")
        return not site.allocations()

    eventually(has_drained, 300, interval=0.3)
    assert site.logged("Preempting")


@pytest.mark.timeout(600)
@pytest.mark.parametrize("node_count", [1, 2])
def test_charges_converge_with_reservations_and_evict_nothing_needlessly(site, gpus, node_count):
    random = Random(f"{node_count}/{SEED}")
    limit = 2 + node_count
    for cards in (4, 2)[:node_count]:
        gpus.add_node(*["A100"] * cards, cpu=100)
    gpus.limit(limit)
    gpus.reserve("gpu=2")
    gpus.reserve("cpu=3", suffix="-cpu")
    sizes = {"small": 1, "large": 2, "spare": 1}
    shared = [gpus.add_claim(name, devices.request(size)) for name, size in sizes.items()]
    specs = [ONE, TWO, *shared, *shared]
    terminated_ids = set()

    def act(name):
        action = random.choice(["pod", "pod", "end", "terminate"])
        holders = [each for each in site.allocations() if each.node_id and "gpu" in each.resources]
        backlog = list(filter(site.is_gated, site.pods()))
        if action == "pod" and len(backlog) < BACKLOG_MAX:
            priority = random.choice(["test-low", "", "", "test-critical"])
            site.add_pod(name, priorityClassName=priority, **random.choice(specs))
        elif action == "terminate" and holders:
            holder = random.choice(holders)
            terminated_ids.add(holder.id)
            invoke(
                site.system, f"allocation terminate {holder.id} --reason test"
            )  # It may be gone.
        elif running := sorted(site.placed()):
            site.remove(random.choice(running))

    def has_converged():
        site.remove(*terminating(site))
        unbound = site.pods().keys() - site.placed().keys()
        charged = sum(
            each.resources.get("gpu", 0)
            for each in site.allocations()
            if each.node_id in site.nodes and each.agent_id.split("/")[2] not in unbound
        )
        return count_held(site) == gpus.claimed() == charged / 1000

    for step in range(STEPS):
        is_restarting = random.random() < 0.1
        if is_restarting:
            site.system.kill_controller()
        for number in range(random.randint(1, 2)):
            act(f"pod-{step}-{number}")
        if is_restarting:
            site.system.start()
        site.add_pod(f"probe-{step}", cpu=0)  # The controller has caught up once it is ungated.
        eventually(lambda step=step: not site.is_gated(f"probe-{step}"))
        site.remove(f"probe-{step}")
        eventually(has_converged, interval=0.2)
        assert count_held(site) <= limit

    events = site.plane.get(f"{site.path}/events")["items"]
    evictions = [each["message"] for each in events if each["reason"] == "Evicted"]
    assert [text for text in evictions if int(text.split()[1]) not in terminated_ids] == []
