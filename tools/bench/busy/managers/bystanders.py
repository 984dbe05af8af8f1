"""The latency of unrelated requests beside a queue, on one replica with default settings."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from raftalloc.client.client import Client
from tools.bench.agents.generator import on_cores
from tools.bench.agents.steady import AGENT_CORES, Results
from tools.bench.busy.managers.crowd import open_crowd
from tools.bench.busy.managers.loads import observe
from tools.bench.busy.replica import start_replicas
from tools.bench.busy.shortages import SHORTAGES, UNRELATED

QUEUES: Final = ("provider", "gpu", "parent")
WAITERS: Final = 150
"""About 25 of them can hold the scarce thing at once."""
_TEAMS: Final = 10
_BYSTANDERS: Final = 50


async def measure(
    directory: Path, tree: Path, shortage: str, rate: float, seconds: float
) -> Results:
    """Offer `rate` unrelated requests a second, whether or not the earlier ones were answered."""
    async with start_replicas(directory, tree, 1) as running:
        cluster = running.replicas
        async with Client(cluster.endpoints, tls=cluster.tls, timeout=120) as client:
            await _set_up(client, shortage)
        with on_cores(AGENT_CORES):
            async with (
                open_crowd(cluster, tree, WAITERS) as waiters,
                open_crowd(cluster, tree, _BYSTANDERS, UNRELATED) as bystanders,
            ):
                await waiters.start("compete", shortage=shortage, teams=_TEAMS)
                await waiters.wait_until(lambda record: len(record.latencies) >= WAITERS)
                await bystanders.start("unrelated", shortage=shortage, interval=_BYSTANDERS / rate)
                results = await observe(running, bystanders, seconds)
                record = await waiters.take()
    return results | {
        "waiters_queued": (100 * record.queued / len(record.latencies), "%"),
        "waiter_grants": (len(record.grant_times), "grants"),
        "waiter_errors": (record.errors.total(), "calls"),
    }


async def _set_up(client: Client, shortage: str) -> None:
    quotas, *nodes = SHORTAGES[shortage].setup_steps(_TEAMS)
    await client.quotas.apply_quotas(quotas.apply_quotas)
    await asyncio.gather(*(client.fleet.register_node(step.register_node) for step in nodes))
