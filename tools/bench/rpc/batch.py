"""Batches of 1,000 and 100 allocations in columns, each released by the caller's next message.

`messages` sends 1,000 in an `AllocateBatch`, with a protobuf message per request and response.
`large` sends batches of 1,000 with leases, on ten times the nodes, alongside 500,000 live
allocations. Every case checks quotas on four levels and keeps outcomes for retries. The caller has
an `agent` binding that is confined to a quota subtree, and every replica runs its rollup worker.

Eight batches are in flight. With `--peers`, the allocators of `unary` pick the emptiest nodes, which minimizes
their writes, while raftalloc uses best fit.
"""

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

from tools.bench.consensus import floor
from tools.bench.peers import BATCHES, comparison
from tools.bench.registry import Bench, Context
from tools.bench.support import harness
from tools.bench.support.job import WARM_SECONDS, record

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.security.files import TlsFiles
    from tools.bench.figures import Figures
    from tools.bench.support.children import Child

NAME: Final = "batch"
SIZES: Final = (100, 1_000)
IN_FLIGHT: Final = 8
REPLICAS: Final = ("leader", "leader_store", "followers")
LARGE_NODES: Final = 10_000
LARGE_LIVE: Final = 500_000
LEASE_MS: Final = 3_600_000
FULL_BATCH: Final = 1_000
FILL_MESSAGES: Final = 5
"""Messages per caller in one fill step, which must finish within REPLY_SECONDS."""


async def measure(context: Context) -> None:
    """Measure each batch size and number of messages in flight, from one process."""
    for run in range(context.runs):
        await floor.measure_once(context)
        async with harness.started(context.directory / f"batch-{run}") as cluster:
            tls = await _prepare(cluster)
            for size in SIZES:
                context.log(f"run {run + 1} of {context.runs}: {size} requests a message")
                async with _caller(cluster, size, tls) as caller:
                    await _load(context, cluster, caller, f"{size}")
                    if size == FULL_BATCH:
                        await _load(context, cluster, caller, "messages", "messages")
        if not context.quick:
            await _measure_large(context, run)
        if context.peers:
            cases = [comparison.Case(f"{size}", IN_FLIGHT, size) for size in SIZES]
            await comparison.measure(context, NAME, run, cases)


async def _measure_large(context: Context, run: int) -> None:
    """Send batches of 1,000 to a cluster with many nodes and many live leases."""
    async with (
        harness.started(context.directory / f"batch-large-{run}", LARGE_NODES) as cluster,
        _caller(cluster, FULL_BATCH, await _prepare(cluster)) as caller,
    ):
        live = 0
        while live < LARGE_LIVE:
            context.log(f"run {run + 1} of {context.runs}: {LARGE_NODES} nodes, {live} live")
            live += await caller.call("fill", callers=IN_FLIGHT, messages=FILL_MESSAGES)
        await _load(context, cluster, caller, "large", lease_ms=LEASE_MS)


async def _prepare(cluster: harness.BenchCluster) -> TlsFiles | None:
    """Turn on rollups and access control, and return the caller's TLS files."""
    await cluster.start_rollups()
    return await cluster.bind_agent()


@asynccontextmanager
async def _caller(
    cluster: harness.BenchCluster, size: int, tls: TlsFiles | None
) -> AsyncIterator[Child]:
    """Start a caller, once every replica uses the compiled fast path."""
    caller = await cluster.caller(f"batch-{size}", batch=size, tls=tls)
    try:
        while not cluster.is_compiled():
            await caller.call("load", callers=IN_FLIGHT, seconds=WARM_SECONDS)
        yield caller
    finally:
        await caller.stop()


async def _load(
    context: Context,
    cluster: harness.BenchCluster,
    caller: Child,
    case: str,
    command: str = "load",
    **options: int,
) -> None:
    before = cluster.cpu()
    result = await caller.call(command, callers=IN_FLIGHT, seconds=context.seconds, **options)
    spent = {part: total - before[part] for part, total in cluster.cpu().items()}
    record(context.figures, NAME, case, result, spent)


def relate(figures: Figures) -> None:
    """Compare with the peers, and count the allocations per disk sync."""
    figures.relate(
        "10,000 nodes and 500,000 live / 1,000 and none",
        (NAME, "large_rate"),
        [(NAME, "1000_rate", 1.0)],
    )
    for size in SIZES:
        for other in BATCHES:
            under = [(f"{NAME}, {other}", f"{size}_rate", 1.0)]
            figures.relate(f"batches of {size} / {other}", (NAME, f"{size}_rate"), under)
            replicas = [(NAME, f"{size}_cpu_{part}", 1.0) for part in REPLICAS]
            over = (f"{NAME}, {other}", f"{size}_cpu_servers")
            figures.relate(f"CPU of {other} / of raftalloc, {size}", over, replicas)
        floor.relate_rate(figures, f"allocations in batches of {size}", NAME, f"{size}_rate")


BENCH: Final = Bench(NAME, "allocations and releases in columnar batches", measure, relate)
