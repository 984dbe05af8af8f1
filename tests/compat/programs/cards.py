"""Programs in which a GPU's grant is taken away, on a fake driver.

One cluster has a card for each way to lose a grant, so that their waits overlap. A card's name is its model.
"""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor

from raftalloc import AllocationLost, Rejected, ResourceRequest
from tests.compat.programs import shell
from tests.compat.programs.support import AGENT, gives, try_acquire
from tests.compat.programs.workstation import fill, running_cluster

WAIT = "25s"
"""Several rounds of the card reporter. The guide promises that a free card returns within ten seconds."""
JOB = (7001, "train", 6_000)


def running_cards(*names):
    return running_cluster(**{name: {"model": name} for name in names})


def submit(manager, card="H100", gpu=1, **options):
    """Return the ID of a grant that no client renews or releases."""
    request = ResourceRequest(agent_id=card, resources={"gpu": gpu}, gpu_models=[card], **options)
    reply = manager.run(manager.client.allocator.allocate(request.to_message()))
    return reply.granted.allocations[0].id


def run_job(card="H100", gpu=1, priority="medium"):
    """Run a job in another process, and return whether it got the card."""
    options = f"--gpu-model {card} --priority {priority} --wait {WAIT}"
    code, _, errors = shell.run(f"raftalloc run gpu={gpu} {options} -- true")
    return {0: "granted", 1: "not granted"}.get(code, errors)


def allow_preemption(manager):
    manager.set_queue(preemption="lower_priority", grace="1s", min_run=0)


@gives(dict.fromkeys(["duration", "termination", "lease", "preemption"], "granted"), heavy=True)
def card_returns_after_its_holder_has_left(_):
    endings = {
        "duration": {"duration": "2s"},
        "termination": {},
        "lease": {"lease_ttl": 2},
        "preemption": {"priority": "low"},
    }
    with running_cards(*endings) as (manager, _), ThreadPoolExecutor(len(endings)) as pool:
        allow_preemption(manager)
        grants = {card: submit(manager, card, **options) for card, options in endings.items()}
        manager.terminate(grants["termination"], reason="test")
        return dict(zip(endings, pool.map(run_job, endings), strict=True))


@gives("granted", heavy=True, only_alone=True)
def card_with_unlisted_memory_returns(_):
    with running_cluster(laptop={"memory_mib": 8_192, "used_mib": 1_300}) as (manager, _):
        manager.terminate(submit(manager), reason="test")
        return run_job()


@gives("granted", heavy=True, only_alone=True)
def lost_share_returns_beside_a_large_one(_):
    with (
        running_cluster(shared={}) as (manager, driver),
        manager.acquire(gpu=0.5, agent_id="server"),
    ):
        fill(driver, "shared", (os.getpid(), "python", 13_000))
        manager.terminate(submit(manager, gpu=0.5), reason="test")
        return run_job(gpu=0.5)


@gives({"released": "granted", "terminated": "not granted"}, heavy=True)
def filled_card_is_withheld_unless_it_was_released(_):
    with running_cards("released", "terminated") as (manager, driver):
        with manager.acquire(gpu=1, gpu_models=["released"], agent_id=AGENT):
            fill(driver, "released", (os.getpid(), "python", 6_000))
        released = try_acquire(manager, gpu=1, gpu_models=["released"], agent_id="next")
        grant = submit(manager, "terminated")
        fill(driver, "terminated", JOB)
        manager.terminate(grant, reason="test")
        return {"released": released, "terminated": run_job("terminated")}


@gives(dict.fromkeys(["duration", "termination", "preemption"], "trained"), heavy=True)
async def worker_that_keeps_its_memory_acquires_again(_):
    async def work(card, interrupt, **options):
        request = {"gpu": 1, "gpu_models": [card], "agent_id": card, "priority": "low"}
        try:
            async with manager.asynchronous.acquire(**request, **options) as allocation:
                fill(driver, card, (os.getpid(), "python", 6_000))
                pool.submit(interrupt, allocation.id)
                await asyncio.Event().wait()
        except AllocationLost:
            pass
        try:
            async with manager.asynchronous.acquire(**request, wait=WAIT):
                return "trained"
        except Rejected:
            return "not granted"

    cards = "duration", "termination", "preemption"
    with running_cards(*cards) as (manager, driver), ThreadPoolExecutor() as pool:
        allow_preemption(manager)
        results = await asyncio.gather(
            work("duration", lambda _: None, duration="3s"),
            work("termination", lambda grant: manager.terminate(grant, reason="test")),
            work("preemption", lambda _: run_job("preemption", priority="critical")),
        )
        return dict(zip(cards, results, strict=True))
