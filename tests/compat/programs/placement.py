"""Programs on a head node, which is registered beside two larger workers."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor

from raftalloc import GangRole, Rejected, Terms
from tests.compat.programs.support import AGENT, CORE, gives, held, poll, try_acquire

ALL_NODES = ["head", "worker-1", "worker-2"]


def register_fleet(manager, *, head_gpus=("T4", "T4")):
    here = {"hostname": socket.gethostname()}
    manager.register_node("head", {"cpu": 4}, devices=head_gpus, attributes=here)
    for name, model, memory in (("worker-1", "A100", "80"), ("worker-2", "L4", "24")):
        attributes = {"gpu.memory_gb": memory}
        manager.register_node(name, {"cpu": 64}, devices=[model] * 2, attributes=attributes)


def place(manager, **request):
    with manager.acquire(agent_id=AGENT, **request) as allocation:
        return allocation.node_id


@gives([["head"] * 3, "NO_CAPACITY"], embedded=True)
def plain_request_stays_here(manager):
    register_fleet(manager)
    nodes = [place(manager, cpu=1), place(manager, gpu=1), place(manager, cpu=4)]
    with manager.acquire(cpu=4, agent_id="rival"):
        return nodes, try_acquire(manager, **CORE)


@gives(["worker"] * 4, embedded=True)
def request_with_its_own_placement_may_leave(manager):
    register_fleet(manager)
    placements = (
        {"local": False},
        {"node_id": "worker-2"},
        {"constraints": [f"hostname!={socket.gethostname()}"]},
        {"idempotency_key": "step-7"},
    )
    return [place(manager, cpu=8, **each).split("-")[0] for each in placements]


@gives("worker", embedded=True)
def laptop_without_gpus_gets_one_elsewhere(manager):
    register_fleet(manager, head_gpus=())
    return place(manager, gpu=1).split("-")[0]


@gives([ALL_NODES, 0], embedded=True)
def gang_spans_the_fleet(manager):
    register_fleet(manager)
    with manager.acquire(gpu=2, count=3, gang=True, local=False, agent_id=AGENT) as gang:
        nodes = sorted(member.node_id for member in gang.members)
    return nodes, held(manager)


@gives([ALL_NODES, 0], embedded=True)
def each_gang_member_has_a_worker(manager):
    def work(member):
        with member:
            return member.node_id

    register_fleet(manager)
    spread = Terms(gang_layout="strict_spread")
    gang = manager.acquire(**CORE, count=3, gang=True, terms=spread)
    with ThreadPoolExecutor() as pool:
        return sorted(pool.map(work, gang.members)), held(manager)


@gives("worker-1", embedded=True)
def gang_role_gets_a_large_card(manager):
    register_fleet(manager)
    trainer = GangRole(1, {"gpu": 1}, constraints="gpu.memory_gb>=40")
    with manager.acquire(**CORE, count=2, gang=True, terms=Terms(roles=[trainer])) as gang:
        return gang.members[-1].node_id


@gives("worker-1", embedded=True)
def reservation_gets_a_large_card(manager):
    register_fleet(manager)
    reservation = manager.reserve_resources(
        workflow_id="audit",
        start_time="now",
        duration="1h",
        resources={"gpu": 1},
        constraints=["gpu.memory_gb>=40"],
    )
    request = {"gpu": 1, "workflow_id": "audit", "reservation_id": reservation.id}
    poll(lambda: try_acquire(manager, agent_id=AGENT, **request) == "granted")
    return place(manager, **request)


@gives({"small": 0, "large": 1}, embedded=True)
async def elastic_pool_grows_for_a_large_card(manager):
    def read_sizes():
        return {pool.name: pool.elastic.desired for pool in manager.list_pools()}

    for name, model, memory in (("small", "L4", "24"), ("large", "A100", "80")):
        attributes = {"gpu.memory_gb": memory}
        manager.create_pool(name, {"cpu": 8}, devices=[model], attributes=attributes, max_nodes=2)
    large = {"gpu": 1, "constraints": ["gpu.memory_gb>=40"], "agent_id": AGENT}
    job = asyncio.create_task(manager.asynchronous.acquire(**large, wait="1h"))
    await asyncio.to_thread(poll, lambda: job.done() or any(read_sizes().values()))
    return read_sizes()


@gives(["granted"] * 3, embedded=True)
def released_cards_are_granted_at_once(manager):
    register_fleet(manager)
    return [try_acquire(manager, gpu=2, agent_id=f"trial_{number}") for number in range(3)]


@gives([ALL_NODES, 8], embedded=True)
def request_for_several_members_may_leave(manager):
    register_fleet(manager)
    return [
        members_or_code(manager, sorted, gpu=2, count=3, gang=True),
        members_or_code(manager, len, cpu=4, count=8),
    ]


def members_or_code(manager, summarize, **request):
    try:
        with manager.acquire(agent_id=AGENT, **request) as allocation:
            return summarize([member.node_id for member in allocation.members])
    except Rejected as error:
        return error.code


@gives([["worker-1"], ["head"]], embedded=True)
def request_for_a_model_leaves_only_if_it_must(manager):
    register_fleet(manager)
    choices = ["A100"], ["L4", "T4"]
    return [members_or_code(manager, list, gpu=1, gpu_models=each) for each in choices]


@gives(["UNKNOWN_NODE", "granted", "granted"], embedded=True)
def local_requires_a_node_only_for_its_kinds(manager):
    manager.register_node("worker", {"cpu": 4})
    manager.register_node("licences", {"matlab": 1}, provider=True)
    unregistered = [try_acquire(manager, **each, local=True) for each in (CORE, {"matlab": 1})]
    register_fleet(manager)
    return [*unregistered, try_acquire(manager, **CORE, local=True)]


@gives([True, True], embedded=True)
def rejection_names_the_way_to_other_nodes(manager):
    def read_remedy(**request):
        try:
            manager.acquire(agent_id=AGENT, **request)
        except Rejected as error:
            return error.remedy

    register_fleet(manager)
    with manager.acquire(gpu=2, agent_id="rival"):
        return ["local=False" in read_remedy(**each) for each in ({"gpu": 1}, {"cpu": 8})]


@gives("head", embedded=True)
def keyed_request_for_a_card_stays_here(manager):
    register_fleet(manager)
    return place(manager, gpu=1, idempotency_key="step-7")
