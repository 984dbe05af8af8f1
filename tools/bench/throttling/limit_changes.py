"""A replica's CPU time for a backup and a digest, after one and after 1,000 changes of a limit with 4,000 agents."""

import asyncio
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import admin_pb2
from raftalloc.cli.commands.cluster.live_backup import back_up_cluster
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.core.model.throttling.throttle import HOLD_MS
from raftalloc.security.keyring import Keyring
from tools.bench.profiling.machine import precise_cpu_seconds
from tools.bench.registry import Bench, Context
from tools.bench.throttling.each_agent import call_once_each, set_limit

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.client.client import Client

NAME: Final = "limit_changes"
AGENTS: Final = 4_000
CHANGES: Final = 1_000
CASES: Final = {"equal": "10/day", "amounts": "20/day", "periods": "5/h"}
"""The rate that alternates with 10 a day."""
_REPEATS: Final = 3


async def measure(context: Context) -> None:
    async with LocalCluster.create(context.directory / NAME, replicas=1, any_ports=True) as cluster:
        cluster.start()
        file = cluster.directory / "backup"
        pid = cluster.pid(await cluster.wait_leader())
        async with cluster.client() as client:
            await set_limit(client, "10/day")
            await call_once_each(context, client, 20 if context.quick else AGENTS)
            await asyncio.sleep(0 if context.quick else HOLD_MS / 1000)  # The permits expire.
            await set_limit(client, "10/day")
            after_one = await _cpu_seconds(client, pid, file)
            for operation, seconds in after_one.items():
                context.figures.add(NAME, f"{operation}_after_one", seconds * 1000, "ms")
            for case, rate in CASES.items():
                for _ in range(1 if context.quick else CHANGES // 2):
                    await set_limit(client, rate)
                    await set_limit(client, "10/day")
                for operation, seconds in (await _cpu_seconds(client, pid, file)).items():
                    ratio = seconds / after_one[operation]
                    context.figures.add(NAME, f"{operation}_{case}", ratio, "x (target: 2)")


async def _cpu_seconds(client: Client, pid: int, file: Path) -> dict[str, float]:
    """Return the least CPU time of each operation in a few attempts."""
    operations = {
        "backup": lambda: back_up_cluster(client, file, Keyring()),
        "digest": lambda: client.admin.status(admin_pb2.StatusRequest(with_digest=True)),
    }
    least: dict[str, float] = {}
    for name, operation in [*operations.items()] * _REPEATS:
        await client.admin.record_backup(admin_pb2.RecordBackupRequest())  # Defeats any cache.
        await asyncio.to_thread(file.unlink, missing_ok=True)
        started = precise_cpu_seconds(pid)
        await operation()
        seconds = precise_cpu_seconds(pid) - started
        least[name] = min(seconds, least.get(name, seconds))
    return least


BENCH: Final = Bench(NAME, "backups after many changes of a limit", measure, lambda _: None)
