"""Steps are delivered several times with one idempotency key, while workers and leaders are killed.

Each wave runs many steps at once. Three workers get every step, and one of them is killed. Two more workers then
retry every step. The leader is killed at a random time in between.
"""

import asyncio
import json
import random  # noqa: TID251 - seeded
import subprocess
import sys
import time
from collections import Counter
from itertools import pairwise
from pathlib import Path

import pytest

from raftalloc import ResourceManager, ResourceRequest
from raftalloc.cli.local_cluster import LocalCluster
from tests.marks import release_source
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.heavy, pytest.mark.timeout(900)]

WORKER = Path(__file__).with_name("worker.py")
WAVES = 5
STEPS_PER_WAVE = 40
LEASE_S = 20
FORMS = ({}, {"count": 2}, {"count": 2, "gang": True}, {"duration": "1h"})


class Wave:
    """One round of deliveries, kills and retries."""

    def __init__(self, cluster, manager, seed):
        self.cluster = cluster
        self.manager = manager
        self.random = random.Random(seed)
        self.options = {
            f"step-{seed}x{number}": {
                "lease_ttl": LEASE_S,
                "agent_type": "steps",
                **self.random.choice(FORMS),
            }
            for number in range(STEPS_PER_WAVE)
        }
        self.killed_at = 0.0

    async def run(self):
        """Return each step's blocks as (start, end, whether it finished), and the rejections."""
        workers = await asyncio.gather(*(self.start_worker() for _ in range(5)))
        victim, *_ = workers
        try:
            await asyncio.gather(*map(self.prepare, self.options))
            for worker in workers[:3]:
                self.deliver(worker, 0, 1.5)
            await asyncio.gather(self.kill_and_retry(victim, workers[3:]), self.fail_over())
            outputs = await asyncio.gather(*(each.communicate() for each in workers))
        finally:
            for worker in workers:
                if worker.returncode is None:
                    worker.kill()
        assert [each.returncode for each in workers[1:]] == [0] * 4
        return self.read_blocks(output for output, _ in outputs)

    async def start_worker(self):
        command = sys.executable, WORKER, self.cluster.config.path
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        worker = await asyncio.create_subprocess_exec(*command, **pipes)
        assert await worker.stdout.readline() == b"ready\n"
        return worker

    async def prepare(self, step):
        """Make half of the steps queue behind their agent's limit."""
        if self.random.random() < 0.5:
            self.options[step]["wait"] = True
            duration = round(self.random.uniform(1, 8), 1)
            await self.manager.allocate_resources(
                ResourceRequest(
                    agent_id=step, agent_type="steps", resources={"slot": 2}, duration=duration
                )
            )

    def deliver(self, worker, earliest_s, latest_s):
        uniform = self.random.uniform
        deliveries = [
            [step, uniform(earliest_s, latest_s), uniform(1, 10), options]
            for step, options in self.options.items()
        ]
        worker.stdin.write(f"{json.dumps(deliveries)}\n".encode())

    async def kill_and_retry(self, victim, retriers):
        await asyncio.sleep(self.random.uniform(1, 6))
        victim.kill()
        await victim.wait()
        self.killed_at = time.perf_counter()
        for worker in retriers:
            self.deliver(worker, 0.5, LEASE_S / 3)

    async def fail_over(self):
        leader = await self.cluster.wait_leader()
        # Half of the failovers hit the first deliveries, whose replies are then lost.
        await asyncio.sleep(self.random.uniform(0.2, self.random.choice([1.5, LEASE_S])))
        await self.cluster.kill(leader)
        self.cluster.start(leader)
        await self.cluster.wait_responsive()

    def read_blocks(self, outputs):
        blocks = {step: [] for step in self.options}
        rejections = Counter()
        for output in outputs:
            entered_at = {}
            for step, event, at in map(json.loads, output.splitlines()):
                print(step, event, f"{at - self.killed_at:+.2f} s from the kill")
                if event == "entered":
                    entered_at[step] = at
                elif event == "left":
                    blocks[step].append((entered_at.pop(step), at, True))
                else:
                    rejections[event] += 1
            for step, at in entered_at.items():
                blocks[step].append((at, self.killed_at, False))
        return blocks, rejections


async def run_waves(cluster, count):
    takeovers_s = []
    rejections = Counter()
    async with ResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S) as manager:
        await manager.register_node("slots", {"slot": 1_000}, provider=True)
        await manager.set_quota("steps", {}, agent_limits={"slot": 2})
        for seed in range(count):
            blocks_by_step, rejected = await Wave(cluster, manager, seed).run()
            rejections += rejected
            for step, blocks in blocks_by_step.items():
                blocks.sort()
                assert blocks, f"{step} never ran"
                assert blocks[-1][2], f"no retry finished {step}"
                for (_, ended_at, _), (started_at, _, _) in pairwise(blocks):
                    assert ended_at < started_at, f"two blocks of {step} overlap"
                    takeovers_s.append(started_at - ended_at)
    assert rejections.keys() <= {"KEY_IN_USE", "ALREADY_ENDED"}
    return takeovers_s, rejections


def test_no_blocks_overlap_and_retries_proceed_within_a_lease(run, tmp_path, capsys):
    async def scenario():
        async with LocalCluster.create(tmp_path, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_responsive()
            return await run_waves(cluster, WAVES)

    takeovers_s, rejections = run(scenario(), timeout=800)
    with capsys.disabled():
        print(
            f"\n{len(takeovers_s)} takeovers, the slowest in {max(takeovers_s):.1f} s; {rejections}"
        )
    assert max(takeovers_s) < LEASE_S


def test_takeover_works_on_the_previous_release(run, tmp_path, monkeypatch):
    async def scenario():
        async with LocalCluster.create(tmp_path, any_ports=True) as cluster:
            start = cluster.start

            def start_released(*replica_ids):
                with monkeypatch.context() as patch:
                    patch.chdir(tmp_path)
                    patch.setenv("PYTHONPATH", str(release_source("0.8.0")))
                    return start(*replica_ids)

            monkeypatch.setattr(cluster, "start", start_released)
            cluster.start()
            await cluster.wait_responsive()
            assert (await cluster.status("n1")).version == "0.8.0"
            return await run_waves(cluster, 1)

    takeovers_s, _ = run(scenario(), timeout=800)
    assert max(takeovers_s) < LEASE_S
