"""Restarts, crashes and slow disks on three replicas, under a deep queue at half its unpaced rate."""

import asyncio
import math
import os
import signal
import time
import urllib.error
import urllib.request
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final
from unittest import mock

from raftalloc.cli.local_cluster import LocalCluster
from tools.bench.agents.steady import Results
from tools.bench.busy.managers import loads
from tools.bench.busy.managers.crowd import Crowd, open_crowd
from tools.bench.busy.replica import Load, start_replicas
from tools.bench.support.children import ROOT

AWAY_SECONDS: Final = 45
SLOW_DISK_SECONDS: Final = 60
SYNC_SECONDS: Final = 1
CLIENTS_IN_OUTAGE: Final = 500
KILLS: Final = 3
"""The gap after a kill varies too much for one sample."""
_SETTLE_SECONDS: Final = 4
_READY_SECONDS: Final = 300


async def measure(directory: Path, load: Load, divisor: int) -> dict[str, Results]:
    """Return the cost of each disruption. `divisor` shortens them."""
    away_seconds = AWAY_SECONDS / divisor
    sync_file = directory / "sync-seconds"
    injection = {
        "PYTHONPATH": str(ROOT / "tools/chaos/injection"),
        "CHAOS_SLOW_DISK": str(sync_file),
    }
    stages = {"idle": {"start": (await _time_idle_start(directory / "idle"), "s")}}
    with mock.patch.dict(os.environ, injection):
        async with (
            start_replicas(directory / "busy", ROOT, 3) as running,
            loads.deep_queue(running, ROOT, load) as crowd,
        ):
            cluster = running.replicas
            await crowd.pace(0)
            unpaced = (await loads.observe(running, crowd, 10 / divisor))["grants"]
            stages["maintenance"] = {"unpaced": unpaced}
            await crowd.pace(unpaced[0] / 2)
            await asyncio.sleep(_SETTLE_SECONDS)
            observe = partial(_observe, cluster, crowd)
            stages["restart_current"] = await observe(_restart_in_turn(cluster, 0))
            stages["restart_away"] = await observe(_restart_in_turn(cluster, away_seconds))
            current, lagging = [], []
            for _ in range(math.ceil(KILLS / divisor)):
                current.append(await observe(_kill_leader(cluster)))
                lagging.append(await observe(_kill_leader_during_catch_up(cluster, away_seconds)))
            stages["kill_current"] = _summarize(current)
            stages["kill_lagging"] = _summarize(lagging)
            slow_seconds = SLOW_DISK_SECONDS / divisor
            stages["slow_disks"] = await observe(_slow_disks(sync_file, slow_seconds))
            holders_count = (CLIENTS_IN_OUTAGE - sum(load.agents)) // divisor
            async with open_crowd(cluster, ROOT, holders_count, "idle") as holders:
                await holders.start("hold", tenant="idle")
                await holders.wait_until(lambda record: len(record.latencies) == holders_count)
                stages["kill_all"] = await observe(_kill_all(cluster))
    return stages


async def _observe(cluster: LocalCluster, crowd: Crowd, disruption: Awaitable[None]) -> Results:
    term = await _read_term(cluster)
    await crowd.take()
    started = time.perf_counter()
    await disruption
    await asyncio.sleep(_SETTLE_SECONDS)
    ended = time.perf_counter()
    await crowd.wait_until(lambda record: max(record.grant_times, default=0) > ended)
    record = await crowd.take()
    times = [started, *record.grant_times]
    return {
        "gap": (max(later - earlier for earlier, later in pairwise(times)), "s"),
        "grants": (len(record.grant_times) / (times[-1] - started), "1/s"),
        "elections": (await _read_term(cluster) - term, "terms"),
        "errors": (record.errors.total(), "calls"),
        **{f"errors {name}": (count, "calls") for name, count in record.errors.items()},
    }


def _summarize(rounds: list[Results]) -> Results:
    """Return the round with the median gap, with the worst gap and the errors of all rounds."""
    by_gap = sorted(rounds, key=lambda results: results["gap"])
    summary = {**by_gap[len(by_gap) // 2], "worst_gap": by_gap[-1]["gap"]}
    error_names = {name for results in rounds for name in results if name.startswith("errors")}
    for name in sorted(error_names):
        summary[name] = sum(results[name][0] for results in rounds if name in results), "calls"
    return summary


async def _restart_in_turn(cluster: LocalCluster, away_seconds: float) -> None:
    """Stop the leader last, as soon as the follower before it is ready."""
    leader = await cluster.wait_leader()
    for name in sorted(cluster.replica_ids, key=lambda name: name == leader):
        if not away_seconds:
            await asyncio.sleep(_SETTLE_SECONDS)
        await _stop(cluster, name, away_seconds)
        await _start(cluster, name)


async def _kill_leader(cluster: LocalCluster) -> None:
    leader = await cluster.wait_leader()
    await cluster.kill(leader)
    await asyncio.sleep(_SETTLE_SECONDS)
    await _start(cluster, *cluster.replica_ids)


async def _kill_leader_during_catch_up(cluster: LocalCluster, away_seconds: float) -> None:
    follower = max(set(cluster.replica_ids) - {await cluster.wait_leader()})
    await _stop(cluster, follower, away_seconds)
    cluster.start(follower)
    await cluster.wait_responsive(follower)
    await _kill_leader(cluster)


async def _slow_disks(sync_file: Path, seconds: float) -> None:
    await asyncio.to_thread(sync_file.write_text, str(SYNC_SECONDS))
    await asyncio.sleep(seconds)
    await asyncio.to_thread(sync_file.unlink)


async def _kill_all(cluster: LocalCluster) -> None:
    await asyncio.gather(*map(cluster.kill, cluster.replica_ids))
    await _start(cluster, *cluster.replica_ids)


async def _time_idle_start(directory: Path) -> float:
    """Return the time that a single replica without clients takes to restart after a kill."""
    async with start_replicas(directory, ROOT, 1) as running:
        await running.replicas.kill(running.leader)
        started = time.perf_counter()
        await _start(running.replicas, running.leader)
        return time.perf_counter() - started


async def _stop(cluster: LocalCluster, name: str, away_seconds: float) -> None:
    cluster.signal(name, signal.SIGTERM)
    await cluster.wait_exited(name, seconds=_READY_SECONDS)
    await asyncio.sleep(away_seconds)


async def _start(cluster: LocalCluster, *names: str) -> None:
    """Start those that are not running, and wait until all are ready."""
    cluster.start(*names)
    async with asyncio.timeout(_READY_SECONDS):
        for name in names:
            while not await asyncio.to_thread(_is_ready, cluster, name):  # noqa: ASYNC110
                await asyncio.sleep(0.1)


def _is_ready(cluster: LocalCluster, name: str) -> bool:
    url = f"http://{cluster.config.replica(name).http}/readyz"
    with suppress(OSError):
        try:
            urllib.request.urlopen(url, timeout=5).close()
        except urllib.error.HTTPError as not_ready:
            not_ready.close()
        else:
            return True
    return False


async def _read_term(cluster: LocalCluster) -> int:
    return (await cluster.status(await cluster.wait_leader(), seconds=30)).term
