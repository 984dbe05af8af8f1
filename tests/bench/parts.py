"""What a process spends its processor time on: the table of parts, and how much each has had so far.

The process counts by itself (`sampled`), in a file that others read while it runs.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final

from tests.bench.machine import cpu_seconds, thread_seconds

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from tests.bench.figures import Figures

PARTS: Final = (
    "client", "gRPC", "convert", "gather", "raft", "transport", "journal", "codec", "decide", "fold", "store", "other",
)  # fmt: skip
CALLER: Final = ""
"""Of a module that serves several parts: its time is that of whoever calls it."""
TABLE: Final = {
    # Who asks: our client, and the load of the bench itself.
    "raftalloc.client": "client",
    "raftalloc.manager": "client",
    "tests.bench": "client",
    # The event loop and calls. What it reads and writes by itself in a replica is of other members, or of the store.
    "grpc": "gRPC",
    "asyncio": "gRPC",
    "selectors": "gRPC",
    "asyncio.selector_events._SelectorTransport": "transport",
    "asyncio.selector_events._SelectorSocketTransport": "transport",
    "asyncio.streams": CALLER,
    "asyncio.unix_events._UnixReadPipeTransport": "store",
    "asyncio.unix_events._UnixWritePipeTransport": "store",
    "raftalloc.server.transport.accept_pool": "gRPC",
    "raftalloc.server.transport.grpc_server": "gRPC",
    "raftalloc.server.transport.multiplex": "gRPC",
    # Messages to commands, and outcomes to answers.
    "raftalloc.api": "convert",
    "raftalloc.server": "convert",
    # What comes together, and who waits for it.
    "raftalloc.service.leader.bulk_turns": "gather",
    "raftalloc.service.leader.proposer": "gather",
    "raftalloc.raft": "raft",
    "pysyncobj": "raft",
    # The members' network.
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
    # Entries, events and snapshots as bytes, and the names under which events are found.
    "raftalloc.core.codec.entries": "codec",
    "raftalloc.core.codec.snapshot_writer": "codec",
    "raftalloc.service.fsm.indexing": "codec",
    # The core is called at these doors; what lies behind serves all of them.
    "raftalloc.core": CALLER,
    "raftalloc.core.machine": "decide",
    "raftalloc.core.fastpath.commit": "fold",
    "raftalloc.core.evolve": "fold",
    "raftalloc.storage": "store",
    # The use cases around a decision: watchers, time, digests.
    "raftalloc.service": "other",
    "raftalloc.analytics": "other",
    "raftalloc.audit": "other",
    "raftalloc.config": "other",
    "raftalloc.listener": "other",
    "raftalloc.tracing": CALLER,
    "raftalloc.telemetry": "other",
    "raftalloc.decoded": CALLER,
    "raftalloc.errors": CALLER,
    "raftalloc.memory": CALLER,
    "raftalloc.ports": CALLER,
    "raftalloc.system": CALLER,
    "raftalloc.values": CALLER,
}
"""The longest name that a module, or a class of it, begins with counts; of what is not here, that of the caller."""
_JOURNAL_THREAD: Final = "raft-log"
COUNTS: Final = struct.Struct(f"={len(PARTS)}q")
"""The file: nanoseconds of the main thread, in the order of PARTS."""


def part_of(name: str) -> str | None:
    """The part of `module.function`; None where the table does not know it."""
    while name:
        if name in TABLE:
            return TABLE[name]
        name = name.rpartition(".")[0]
    return None


def counting(log: Path, module: str, *arguments: str) -> tuple[str, ...]:
    """The same program, which counts meanwhile, in a file beside its log: a module and its arguments."""
    return "tests.bench.sampled", str(_beside(log)), module, *arguments


def seconds_by_part(pid: int, log: Path) -> dict[str, float]:
    """So far. Processes below it are its store. Other threads than the main one are gRPC's, but for the journal's."""
    counted = [spent / 1e9 for spent in COUNTS.unpack(_beside(log).read_bytes())]
    own, journal = cpu_seconds(pid, children=False), thread_seconds(pid, _JOURNAL_THREAD)
    found = dict(zip(PARTS, counted, strict=True))
    found["gRPC"] += own - sum(counted) - journal
    found["journal"] += journal
    found["store"] += cpu_seconds(pid) - own
    return found


def record(
    figures: Figures, bench: str, case: str, cpu: Mapping[str, float], count: int, unit: str
) -> None:
    """Add what each of `count` cost. cpu: seconds by who spent them (`leader`), or also on what (`leader/decide`)."""
    for name, seconds in cpu.items():
        who, _, part = name.partition("/")
        each = max(0.0, seconds) / count * 1e6  # below 0 where clocks of 10 ms are compared
        if part:
            figures.add_cost(bench, case, who, part, each, unit)
        else:
            figures.add(bench, f"{case}cpu_{who}", each, unit)


def _beside(log: Path) -> Path:
    return log.with_suffix(".parts")
