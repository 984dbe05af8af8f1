"""Attribute a process's CPU time to parts of the program.

The process samples itself (`sampled`) and keeps the totals in a file, which others read while it
runs.
"""

import struct
from typing import TYPE_CHECKING, Final

from tools.bench.profiling.machine import cpu_seconds, thread_seconds

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from tools.bench.figures import Figures

PARTS: Final = (
    "client", "gRPC", "convert", "gather", "raft", "transport", "journal", "codec", "decide", "fold", "store", "other",
)  # fmt: skip
CALLER: Final = ""
"""Marks a shared module, whose time is attributed to its caller."""
TABLE: Final = {
    # The Python client and the load generator.
    "raftalloc.client": "client",
    "raftalloc.manager": "client",
    "tools.bench": "client",
    # The event loop and gRPC. A replica's own asyncio I/O is with other replicas or with the store.
    "grpc": "gRPC",
    "asyncio": "gRPC",
    "uvloop": "gRPC",
    "selectors": "gRPC",
    "asyncio.selector_events._SelectorTransport": "transport",
    "asyncio.selector_events._SelectorSocketTransport": "transport",
    "asyncio.streams": CALLER,
    "asyncio.unix_events._UnixReadPipeTransport": "store",
    "asyncio.unix_events._UnixWritePipeTransport": "store",
    "raftalloc.server.transport.accept_pool": "gRPC",
    "raftalloc.server.transport.grpc_server": "gRPC",
    "raftalloc.server.transport.multiplex": "gRPC",
    # Conversion of requests to commands, and of outcomes to responses.
    "raftalloc.api": "convert",
    "raftalloc.server": "convert",
    # Batching of proposals.
    "raftalloc.service.leader.bulk_turns": "gather",
    "raftalloc.service.leader.proposer": "gather",
    "raftalloc.raft": "raft",
    "pysyncobj": "raft",
    # The network between replicas.
    "raftalloc.raft.transport.frames": "transport",
    "raftalloc.raft.transport.connection": "transport",
    "raftalloc.raft.transport.messages": "transport",
    "raftalloc.raft.transport.tcp": "transport",
    "raftalloc.security": CALLER,
    "raftalloc.security.channel": "transport",
    "raftalloc.raft.wal.writer": "journal",
    "raftalloc.raft.wal.log_state": "journal",
    "raftalloc.raft.wal.disk": "journal",
    "raftalloc.raft.wal.journal": "journal",
    "raftalloc.raft.wal.records": "journal",
    "raftalloc.raft.wal.segments": "journal",
    # Encoding of entries, events and snapshots, and index keys.
    "raftalloc.core.codec.entries": "codec",
    "raftalloc.core.codec.snapshot_writer": "codec",
    "raftalloc.service.fsm.indexing": "codec",
    # Entry points of the core. Its other modules are shared between them.
    "raftalloc.core": CALLER,
    "raftalloc.core.machine": "decide",
    "raftalloc.core.fastpath.commit": "fold",
    "raftalloc.core.evolve": "fold",
    "raftalloc.storage": "store",
    # Work around a decision: watchers, timers and digests.
    "raftalloc.service": "other",
    "raftalloc.analytics": "other",
    "raftalloc.audit": "other",
    "raftalloc.config": "other",
    "raftalloc.runtime.listener": "other",
    "raftalloc.tracing": CALLER,
    "raftalloc.telemetry": "other",
    "raftalloc.base": CALLER,
    "raftalloc.errors": CALLER,
    "raftalloc.runtime": CALLER,
    "raftalloc.values": CALLER,
}
"""The longest matching prefix of a module or class name wins. Other code counts for its caller."""
_JOURNAL_THREAD: Final = "raft-log"
COUNTS: Final = struct.Struct(f"={len(PARTS)}q")
"""The file format: nanoseconds of main thread time, in the order of PARTS."""


def part_of(name: str) -> str | None:
    """Return the part of `module.function`, or None if the table has no entry for it."""
    while name:
        if name in TABLE:
            return TABLE[name]
        name = name.rpartition(".")[0]
    return None


def sampling_command(log: Path, module: str, *arguments: str) -> tuple[str, ...]:
    """Return the module and arguments that run a program with sampling, into a file beside its log."""
    return "tools.bench.profiling.sampled", str(_counts_file(log)), module, *arguments


def seconds_by_part(pid: int, log: Path) -> dict[str, float]:
    """Return CPU time by part. Child processes count as the store, and unnamed threads as gRPC."""
    counted = [spent / 1e9 for spent in COUNTS.unpack(_counts_file(log).read_bytes())]
    own, journal = cpu_seconds(pid, children=False), thread_seconds(pid, _JOURNAL_THREAD)
    result = dict(zip(PARTS, counted, strict=True))
    result["gRPC"] += own - sum(counted) - journal
    result["journal"] += journal
    result["store"] += cpu_seconds(pid) - own
    return result


def record(
    figures: Figures, bench: str, case: str, cpu: Mapping[str, float], count: int, unit: str
) -> None:
    """Record the cost per operation. `cpu` is keyed by process (`leader`) or part (`leader/decide`)."""
    for name, seconds in cpu.items():
        process, _, part = name.partition("/")
        each = max(0.0, seconds) / count * 1e6  # 10 ms ticks can make it negative.
        if part:
            figures.add_cost(bench, case, process, part, each, unit)
        else:
            figures.add(bench, f"{case}cpu_{process}", each, unit)


def _counts_file(log: Path) -> Path:
    return log.with_suffix(".parts")
