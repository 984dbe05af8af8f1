"""A process that runs one Raft replica without the service layer."""

from __future__ import annotations

import asyncio
import gc
import json
import sys
import traceback
from pathlib import Path
from typing import Any

from raftalloc.raft.config import DEFAULT_TIMING
from raftalloc.raft.syncobj import Replica
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.runtime.system import SystemClock, SystemNet, SystemRng
from raftalloc.security.contexts import TlsContexts
from raftalloc.security.files import TlsFiles
from tools.bench.consensus.engines import MEMBERS
from tools.bench.consensus.proposing import load
from tools.bench.support.children import own_cpu_seconds, serve_commands


def _create_replica(options: dict[str, Any]) -> Replica:
    """Create a member that discards the entries it applies."""
    directory = Path(options["directory"]) / options["me"]
    directory.mkdir()
    addresses = [("127.0.0.1", port) for port in options["ports"]]
    return Replica(
        replica_id=options["me"],
        peers=dict(zip(MEMBERS, addresses, strict=True)),
        cluster_id="tests",
        directory=str(directory),
        log_disk=SystemLogDisk(),
        clock=SystemClock(),
        net=SystemNet(),
        rng=SystemRng(),
        apply=lambda _index, _entry: None,
        on_fatal=traceback.print_exception,
        get_cluster_time=lambda _term: 1,
        on_cluster_time=lambda _time_ms: None,
        timing=DEFAULT_TIMING,
        security=TlsContexts(TlsFiles(*options["tls"])),
    )


async def main(options: dict[str, Any]) -> None:
    """Join the cluster, and serve commands until stdin closes."""
    replica = _create_replica(options)
    await replica.start()
    gc.freeze()

    async def handle(command: str, arguments: dict[str, Any]) -> Any:
        if command == "load":
            return await load(replica.propose, **arguments)
        if command == "cpu":
            return own_cpu_seconds()
        return {
            "is_leader": replica.is_leader,
            "leader": replica.leader_id,
            "applied": replica.applied_index,
        }

    await serve_commands(handle)
    await replica.stop()


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
