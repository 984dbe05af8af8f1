"""The cost of access control and encryption at rest, end to end.

Two TLS clusters of three replicas run side by side and are loaded in alternating short rounds, so
that changes in the machine's speed affect both alike. The `baseline` cluster is unencrypted and
called by its administrator. The `secured` one is encrypted, and its caller has an `agent` binding
that is confined to a quota subtree and has a priority ceiling.
"""

import time
from contextlib import AsyncExitStack, closing
from typing import TYPE_CHECKING, Final

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.runtime.system import SystemDisk
from raftalloc.security.key_files import create_key_file
from raftalloc.security.keyring import Key, Keyring
from raftalloc.server.wiring.context import system_ports
from raftalloc.server.wiring.rekey import rekey
from raftalloc.storage.directory import open_directory
from raftalloc.storage.rocks import RocksStore
from tools.bench.registry import Bench, Context
from tools.bench.support import harness
from tools.bench.support.job import WARM_SECONDS

if TYPE_CHECKING:
    from tools.bench.figures import Figures
    from tools.bench.support.children import Child

NAME: Final = "security"
CASES: Final = {
    "batches": ("batches", 1_000, 8),
    "calls_64": ("plain", 0, 64),
    "calls_1": ("client", 0, 1),
}
"""The job, the batch size and the number of concurrent callers."""
ROUNDS: Final = 3
"""Rounds per run. They share the run's time."""


async def measure(context: Context) -> None:
    """Measure each case on both clusters, then the time to encrypt the baseline's data."""
    keys = context.directory / "keys"
    create_key_file(keys)
    async with AsyncExitStack() as stack:
        baseline, secured = [
            await stack.enter_async_context(
                harness.started(context.directory / name, kind=LocalCluster, settings=settings)
            )
            for name, settings in (
                ("baseline", {}),
                ("secured", {"encryption": {"key_file": str(keys)}}),
            )
        ]
        sides = [("baseline", baseline, None), ("secured", secured, await secured.bind_agent())]
        for case, (job, batch, concurrency) in CASES.items():
            context.log(case)
            callers = []
            for side, cluster, tls in sides:
                caller = await cluster.caller(job, batch=batch, tls=tls)
                stack.push_async_callback(caller.stop)
                await caller.call("load", callers=concurrency, seconds=WARM_SECONDS)
                await cluster.wait_compiled()
                callers.append((f"{case}_{side}", cluster, caller))
            for _ in range(context.runs * ROUNDS):
                for name, cluster, caller in callers:
                    await _load(context, name, cluster, caller, concurrency)
                callers.reverse()
    await _measure_rewrite(context, baseline.replicas)


async def _load(
    context: Context, name: str, cluster: harness.BenchCluster, caller: Child, concurrency: int
) -> None:
    before = sum(cluster.cpu().values())
    seconds = max(context.seconds / ROUNDS, WARM_SECONDS)
    result = await caller.call("load", callers=concurrency, seconds=seconds)
    context.figures.add(NAME, f"{name}_rate", result["grants"] / seconds, "1/s")
    if result["grants"]:
        spent = (sum(cluster.cpu().values()) - before) * seconds / (seconds + WARM_SECONDS)
        context.figures.add(NAME, f"{name}_cpu", spent / result["grants"] * 1e6, "us/grant")


async def _measure_rewrite(context: Context, cluster: LocalCluster) -> None:
    """Turn encryption on for one stopped replica. Both sizes are of the same events."""
    config, replica_id = cluster.config, cluster.replica_ids[0]
    path, keyring = config.data_directory(replica_id), Keyring([Key.generate()])

    async def record_size(name: str, keys: Keyring) -> None:
        store = RocksStore(
            SystemDisk(), f"{path}/events", keyring=keys, cluster_id=config.cluster_id
        )
        context.figures.add(NAME, name, await store.size() / 1e6, "MB")
        await store.close()

    await record_size("events_unencrypted", Keyring())
    directory = open_directory(
        SystemDisk(), path, cluster_id=config.cluster_id, replica_id=replica_id, keyring=keyring
    )
    with closing(directory):
        began = time.perf_counter()
        await rekey(directory, system_ports(), config.raft.segment_bytes)
        context.figures.add(NAME, "rewrite", time.perf_counter() - began, "s")
    await record_size("events_encrypted", keyring)


def relate(figures: Figures) -> None:
    """The target for each throughput ratio is at least 0.9."""
    for case in CASES:
        for figure, label in (("rate", "throughput"), ("cpu", "replica CPU")):
            over, under = f"{case}_secured_{figure}", f"{case}_baseline_{figure}"
            figures.relate(
                f"{case}: {label}, secured / baseline", (NAME, over), [(NAME, under, 1.0)]
            )
    figures.relate(
        "event store size, encrypted / unencrypted",
        (NAME, "events_encrypted"),
        [(NAME, "events_unencrypted", 1.0)],
    )


BENCH: Final = Bench(
    NAME, "throughput with and without access control and encryption", measure, relate
)
