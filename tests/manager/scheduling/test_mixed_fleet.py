"""Scheduling through a real manager, with pod names, mixed kinds and few durations."""

import asyncio
import itertools
import json
from collections import Counter
from contextlib import asynccontextmanager
from pathlib import Path

from raftalloc import ResourceManager

SETTINGS = Path(__file__).parents[3] / "tools/bench/scheduling/week/config"
DEPLOYMENT = [str(SETTINGS / "resource_limits.yaml"), str(SETTINGS / "allocation_policies.yaml")]
PROVIDERS = {"llm": {"api_quota": "1000/min"}, "postgres": {"db_connections": 10}}


class Pods:
    """Submits each request from a new pod."""

    def __init__(self, manager):
        self.manager = manager
        self.tasks = []
        self._suffixes = map("".join, itertools.permutations("x2k4p7"))

    def acquire(self, deployment, **request):
        pod = f"{deployment}-7d9f8b6c5-{next(self._suffixes)[:5]}"
        return self.manager.acquire(agent_id=pod, **request)

    async def enqueue(self, deployment, **request):
        """Return the task of a request once it waits."""
        length = len(await self.manager.list_queue())
        task = asyncio.create_task(self.acquire(deployment, wait=True, **request))
        self.tasks.append(task)
        while len(await self.manager.list_queue()) == length:
            assert not task.done(), task.result()
        return task


@asynccontextmanager
async def open_pods(directory, node, **settings):
    path = directory / "fleet.yaml"
    path.write_text(json.dumps({"nodes": {"box": node}, "providers": PROVIDERS, **settings}))
    async with ResourceManager(config_path=path) as manager:
        pods = Pods(manager)
        try:
            yield pods
        finally:
            for task in pods.tasks:
                task.cancel()
            await asyncio.gather(*pods.tasks, return_exceptions=True)


def test_distant_maintenance_does_not_let_small_tasks_pass_critical_work(run, tmp_path):
    async def scenario():
        async with open_pods(tmp_path, {"cpu": 8}) as pods:
            await pods.manager.drain("postgres", start_time="+5d", duration="1h")
            small = {"cpu": 1, "db_connections": 1, "priority": "low"}
            running = [await pods.acquire("crawler", **small) for _ in range(8)]
            for _ in range(6):
                await pods.enqueue("crawler", **small)
            urgent = await pods.enqueue("audit", cpu=6, db_connections=2, priority="critical")
            for allocation in running[:6]:
                await allocation.release()
            assert len(await pods.manager.list_queue()) == 6
            assert await urgent

    run(scenario())


def test_wait_for_a_gpu_leaves_the_api_in_use(run, tmp_path):
    async def scenario():
        async with open_pods(tmp_path, {"cpu": 16, "gpu": 1}, overrides=DEPLOYMENT) as pods:
            await pods.acquire("trainer", gpu=1, duration="1d")
            await pods.enqueue("evaluator", gpu=1, cpu=2, api_quota=800)
            assert await pods.acquire("policy-analyzer", cpu=1, api_quota=300)

    run(scenario())


def test_nested_request_passes_the_request_that_awaits_its_agent(run, tmp_path):
    async def scenario():
        async with open_pods(tmp_path, {"cpu": 8}) as pods:
            outer = await pods.acquire("loader", cpu=2)
            await pods.enqueue("report", cpu=8, db_connections=8, priority="high")
            assert await pods.manager.acquire(db_connections=4, agent_id=outer.agent_id)

    run(scenario())


def test_undrawn_reservation_does_not_rank_its_draw_last(run, tmp_path):
    async def scenario():
        async with open_pods(tmp_path, {"cpu": 16, "gpu": 4}, overrides=DEPLOYMENT) as pods:
            await pods.acquire("search", gpu=1)
            running = [await pods.acquire(team, cpu=2) for team in ("search", "index") * 4]
            for team in ("search", "index") * 2:
                await pods.enqueue(team, cpu=2)
            reservation = await pods.manager.reserve_resources(
                workflow_id="audit",
                agent_type="audit",
                start_time="earliest",
                duration="2h",
                resources={"gpu": 3},
            )
            draw = await pods.enqueue("audit", gpu=3, cpu=2, reservation_id=reservation.id)
            await running[0].release()
            assert "audit" not in {each.agent_type for each in await pods.manager.list_queue()}
            assert await draw

    run(scenario())


def test_nominal_cores_give_no_precedence_for_gpus(run, tmp_path):
    async def scenario():
        async with open_pods(tmp_path, {"cpu": 64, "gpu": 8}) as pods:
            await pods.manager.set_quota("vision", {}, nominal={"cpu": 16})
            blocker = await pods.acquire("trainer", gpu=8)
            for team in ("vision", "speech") * 8:
                await pods.enqueue(team, gpu=1, cpu=1)
            await blocker.release()
            waiting = Counter(each.agent_type for each in await pods.manager.list_queue())
            assert waiting == {"vision": 4, "speech": 4}

    run(scenario())


def test_request_keeps_its_turn_before_a_low_booking_on_a_real_clock(run, tmp_path):
    async def scenario():
        async with open_pods(tmp_path, {"cpu": 8}) as pods:
            blocker = await pods.acquire("loader", cpu=8, duration="2s")
            urgent = asyncio.create_task(
                pods.acquire("audit", cpu=8, priority="critical", duration="1h", wait="20s")
            )
            while not (urgent.done() or await pods.manager.list_queue()):
                pass
            assert await pods.manager.reserve_resources(
                workflow_id="batch",
                start_time="earliest",
                duration="2d",
                resources={"cpu": 8},
                priority="low",
            )
            assert (await urgent).granted_at >= blocker.ends_at

    run(scenario())
