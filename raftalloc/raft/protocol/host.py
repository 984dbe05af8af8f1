"""The interface that the protocol needs from the node that runs it."""

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from raftalloc.errors import Unavailable
    from raftalloc.raft.config import Timing
    from raftalloc.raft.membership import Configuration
    from raftalloc.raft.transport.base import Message
    from raftalloc.runtime.ports import Clock, LogDisk, Rng, SnapshotMachine
    from raftalloc.security.keyring import Keyring


class TickScheduler(Protocol):
    """Implemented and documented by `node.driver.Driver`."""

    @property
    def seconds_until_tick(self) -> float: ...

    def tick_now(self) -> None: ...

    def schedule_tick(self) -> None: ...

    def postpone(self, seconds: float) -> None: ...

    def set_alone(self, alone: bool) -> None: ...


class ServiceHooks(Protocol):
    """Implemented and documented by `node.interfaces.NodeHooks`."""

    def on_gossip(self, replica_id: str, data: bytes, /) -> None: ...

    def skip(self, index: int, entry: bytes, /) -> object: ...

    def may_apply(self, index: int, /) -> bool: ...

    def on_membership_change(self, before: Configuration, after: Configuration, /) -> None: ...

    def api_outage_seconds(self) -> float: ...

    def is_reachable(self, replica_id: str, /) -> bool: ...


class Host(Protocol):
    """Implemented and documented by `node.member.RaftNode`."""

    peers: dict[str, tuple[str, int]]
    initial_members: Configuration
    timing: Timing
    directory: str
    log_disk: LogDisk
    keyring: Keyring
    clock: Clock
    rng: Rng
    machine: SnapshotMachine
    apply_entry: Callable[[int, bytes], object]
    get_cluster_time: Callable[[int], int]
    on_cluster_time: Callable[[int], None]

    @property
    def driver(self) -> TickScheduler: ...

    @property
    def hooks(self) -> ServiceHooks: ...

    def dispatch_message(self, replica_id: str, message: Message) -> None: ...

    def spawn(self, work: Coroutine[object, object, None]) -> None: ...

    def fail(self, error: Exception) -> None: ...

    def not_leader_error(self) -> Unavailable: ...
