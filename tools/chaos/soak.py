"""The soak's load, and its samples of one replica that no fault restarts, so that a leak can build up.

A soak of 20 minutes or more fails if it reaches under 90% of the rate, or if a median of its last
quarter exceeds that of the third by more than this: 10% for the replica's memory, 20% for its
workers' memory, descriptors and data without the rollups, and 50% and 100% for the median and 99th
percentile of latency. Disk use per million grants is the growth of the event store in the first
quarter, and of the rollups in the whole run.
"""

import asyncio
import contextlib
import itertools
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.cli.commands.demo.stats import quantile
from tools.chaos.load import holder
from tools.chaos.report import Violation

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.client.client import Client
    from tools.chaos.calls import Calls
    from tools.chaos.cluster import ChaosCluster

GRANTS_PER_MINUTE: Final = 100_000
"""Ten times the rate that the service is specified for."""
BATCH: Final = 50
BATCHES_IN_FLIGHT_MAX: Final = 40
"""Over twice what the rate needs. A slow machine then lowers the rate and does not build a long queue."""
HOLD_SECONDS: Final = 0.5
SAMPLE_SECONDS: Final = 2.0
JUDGED_FROM_SECONDS: Final = 20 * 60
"""A shorter soak reports its trends but cannot fail on them, because caches and log segments are still filling."""
GROWTH_MAX: Final = {
    "memory_mb": 1.1,
    "worker_memory_mb": 1.2,
    "descriptors": 1.2,
    "disk_mb": 1.2,
    "latency_p50_ms": 1.5,
    "latency_p99_ms": 2.0,
}
"""The largest ratio of the last quarter's median to the third quarter's that counts as level."""
RATE_MIN: Final = 0.9
_MB: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class Sample:
    """`disk_mb` is the data directory without the rollups, which outlast the events by design."""

    seconds: float
    grants: int
    memory_mb: float
    worker_memory_mb: float
    descriptors: int
    disk_mb: float
    events_mb: float
    rollups_mb: float
    latency_p50_ms: float
    latency_p99_ms: float


class Soak:
    """`witness` is the sampled replica. It leads at times, and network faults and pauses hit it."""

    def __init__(self, cluster: ChaosCluster, calls: Calls, client: Client) -> None:
        """Allocate through `client`."""
        self.witness = cluster.replica_ids[0]
        self.samples: list[Sample] = []
        self._cluster, self._calls = cluster, calls
        self._allocator = client.allocator
        self._latencies: list[float] = []

    async def offer_load(self) -> None:
        """Send batches on a fixed schedule until cancelled. After an outage, the backlog is sent too."""
        slots, began = asyncio.Semaphore(BATCHES_IN_FLIGHT_MAX), time.monotonic()
        async with asyncio.TaskGroup() as batches:
            for number in itertools.count():
                await asyncio.sleep(
                    began + number * BATCH * 60 / GRANTS_PER_MINUTE - time.monotonic()
                )
                await slots.acquire()
                batches.create_task(self._batch(number)).add_done_callback(
                    lambda _: slots.release()
                )

    async def sample(self) -> None:
        """Take samples until cancelled. An interval without a response repeats the last latencies."""
        began, latencies = time.monotonic(), [0.0]
        while True:
            await asyncio.sleep(SAMPLE_SECONDS)
            latencies, self._latencies = sorted(self._latencies) or latencies, []
            pid, data = self._cluster.pid(self.witness), self._cluster.data(self.witness)
            workers, rollups = list(_children(pid)), _disk_mb(data / "rollups")
            self.samples.append(
                Sample(
                    seconds=round(time.monotonic() - began, 1),
                    grants=self._calls.grants,
                    memory_mb=_memory_mb(pid),
                    worker_memory_mb=sum(map(_memory_mb, workers)),
                    descriptors=sum(map(_descriptors, (pid, *workers))),
                    disk_mb=_disk_mb(data) - rollups,
                    events_mb=_disk_mb(data / "events"),
                    rollups_mb=rollups,
                    latency_p50_ms=quantile(latencies, 0.5) * 1000,
                    latency_p99_ms=quantile(latencies, 0.99) * 1000,
                )
            )

    async def _batch(self, number: int) -> None:
        # New workflow names keep coming, as in production, so that a table of names would grow.
        requests = [
            allocator_pb2.AllocateRequest(
                agent_id=f"auditor_{100 + (number + row) % 100}",
                workflow_id=f"soak/{number}",
                resources={"cpu": 10, "memory": 16},
                lease_ttl_ms=10_000,
            )
            for row in range(BATCH)
        ]
        began = time.monotonic()
        rows = await self._calls.attempt(self._allocator.allocate_many, requests)
        self._latencies.append(time.monotonic() - began)
        await asyncio.sleep(HOLD_SECONDS)
        releases = [
            allocator_pb2.ReleaseRequest(**holder(allocation, request.agent_id))
            for request, row in zip(requests, rows or (), strict=False)
            if not isinstance(row, Exception)
            for allocation in row.granted.allocations
        ]
        if releases:
            await self._calls.attempt(self._allocator.release_many, releases)


def summarize(samples: Sequence[Sample]) -> dict[str, Any]:
    """Compute the trends and the disk use. Retention starts deleting events after the first quarter."""
    first, last, count = samples[0], samples[-1], len(samples)
    quarters = [samples[count * part // 4 : count * (part + 1) // 4] for part in range(4)]
    trends = {}
    for name, growth_max in GROWTH_MAX.items():
        medians = [median(getattr(each, name) for each in quarter) for quarter in quarters]
        is_level = medians[3] <= medians[2] * growth_max
        trends[name] = {"quarters": [round(each, 1) for each in medians], "level": is_level}

    def per_million_grants(name: str, end: Sample) -> float:
        growth = getattr(end, name) - getattr(first, name)
        return round(growth * 1e6 / max(1, end.grants - first.grants), 1)

    return {
        "seconds": last.seconds,
        "grants_per_minute": round(
            (last.grants - first.grants) * 60 / (last.seconds - first.seconds)
        ),
        "trends": trends,
        "events_mb_per_million_grants": per_million_grants("events_mb", quarters[0][-1]),
        "rollups_mb_per_million_grants": per_million_grants("rollups_mb", last),
        "samples": [asdict(each) for each in samples],
    }


def find_violations(summary: dict[str, Any]) -> Iterator[Violation]:
    """Yield the trends that have not levelled off, and a rate that fell short."""
    if summary["seconds"] < JUDGED_FROM_SECONDS:
        return
    for name, trend in summary["trends"].items():
        if not trend["level"]:
            yield Violation("soak", "", 0, f"{name} still grows: {trend['quarters']}")
    if summary["grants_per_minute"] < GRANTS_PER_MINUTE * RATE_MIN:
        yield Violation("soak", "", 0, f"only {summary['grants_per_minute']} grants per minute")


def _children(pid: int) -> Iterator[int]:
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # The process has exited.
            if int(path.read_text().rpartition(")")[2].split()[1]) == pid:
                yield int(path.parent.name)


def _memory_mb(pid: int) -> float:
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("VmRSS:"):
                return int(line.split()[1]) * 1024 / _MB
    return 0.0


def _descriptors(pid: int) -> int:
    with contextlib.suppress(OSError):
        return sum(1 for _ in Path(f"/proc/{pid}/fd").iterdir())
    return 0


def _disk_mb(directory: Path) -> float:
    """Sum the file sizes. Snapshots share files through hard links, which count once."""
    sizes = {}
    with contextlib.suppress(OSError):  # A directory was deleted during the walk.
        for path in directory.rglob("*"):
            with contextlib.suppress(OSError):
                status = path.stat()
                sizes[status.st_ino] = status.st_size
    return sum(sizes.values()) / _MB
