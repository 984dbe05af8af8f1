"""The settings and system interfaces from which a replica is built."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.runtime.system import SystemClock, SystemDisk, SystemNet, SystemRng, SystemSpawn

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AsyncExitStack

    from raftalloc.config import Config
    from raftalloc.runtime.ports import (
        Clock,
        Disk,
        LogDisk,
        Net,
        Rng,
        Spawner,
    )
    from raftalloc.security.inspection import ReplicaCredentials
    from raftalloc.telemetry.metrics import Metrics
    from raftalloc.tracing.spans import Tracer


@dataclass(frozen=True, slots=True)
class Ports:
    """The replica's interfaces to the operating system (see `raftalloc.runtime.ports`)."""

    clock: Clock
    disk: Disk
    log_disk: LogDisk
    net: Net | LocalNetwork
    rng: Rng
    spawn: Spawner


def system_ports(*, clock: Clock | None = None, net: Net | LocalNetwork | None = None) -> Ports:
    """Return the real system interfaces, with optional overrides."""
    return Ports(
        clock or SystemClock(),
        SystemDisk(),
        SystemLogDisk(),
        net or SystemNet(),
        SystemRng(),
        SystemSpawn(),
    )


@dataclass(frozen=True, slots=True)
class BuildContext:
    """The inputs of every component. Each registers its cleanup on `exit_stack`."""

    config: Config
    replica_id: str
    ports: Ports
    metrics: Metrics
    on_fatal: Callable[[BaseException], None]
    exit_stack: AsyncExitStack
    version: str = "0"
    tracer: Tracer | None = None
    credentials: ReplicaCredentials | None = None
