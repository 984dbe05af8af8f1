"""Interfaces from the Raft protocol up to `RaftNode`, and from there up to the service."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from raftalloc.errors import Unavailable
    from raftalloc.ports import Clock, LogDisk, RaftSnapshot, Rng, SnapshotMachine
    from raftalloc.raft.config import Timing
    from raftalloc.raft.membership import Configuration
    from raftalloc.raft.node.driver import Driver
    from raftalloc.raft.transport.base import Message
    from raftalloc.security.keyring import Keyring


class Host(Protocol):
    """The parts of `RaftNode` that the protocol uses. `RaftNode` documents them."""

    peers: dict[str, tuple[str, int]]
    initial_members: Configuration
    timing: Timing
    directory: str
    log_disk: LogDisk
    keyring: Keyring
    clock: Clock
    rng: Rng
    driver: Driver
    machine: SnapshotMachine
    hooks: NodeHooks
    apply_entry: Callable[[int, bytes], object]
    get_cluster_time: Callable[[int], int]
    on_cluster_time: Callable[[int], None]

    def dispatch_message(self, replica_id: str, message: Message) -> None: ...

    def spawn(self, work: Coroutine[object, object, None]) -> None: ...

    def fail(self, error: Exception) -> None: ...

    def not_leader_error(self) -> Unavailable: ...


@dataclass(frozen=True, slots=True)
class NodeHooks:
    """Service callbacks, invoked on the node's event loop.

    Attributes:
        build_gossip: Returns the data to broadcast every `GOSSIP_SECONDS`; empty sends nothing.
        on_gossip: Receives a peer's id and gossip data. Must not raise.
        skip: Called instead of `apply` for an entry marked to be skipped.
        may_apply: Returns whether an index can be applied yet. Polled again on the next tick.
    """

    build_gossip: Callable[[], bytes] = bytes
    on_gossip: Callable[[str, bytes], None] = lambda _replica_id, _data: None
    skip: Callable[[int, bytes], object] = lambda _index, _entry: None
    may_apply: Callable[[int], bool] = lambda _index: True


class NoSnapshotMachine:
    """A `SnapshotMachine` without snapshots, for testing Raft alone with an uncompacted log."""

    def installed_snapshot(self) -> RaftSnapshot | None:
        """Report that no snapshot was installed."""
        return None

    def begin(self, first_index: int) -> int:
        """Report that the state ends just before the log begins."""
        return first_index - 1

    async def latest_snapshot(self, min_index: int) -> RaftSnapshot | None:  # noqa: ARG002 - the port's signature
        """Report that no snapshot is available."""
        return None

    def can_send_snapshot(self, index: int) -> bool:  # noqa: ARG002 - the port's signature
        """Return True: there is nothing to verify."""
        return True

    async def persist_snapshot(self, snapshot: RaftSnapshot) -> None:
        """Fail, because no peer should send a snapshot."""
        raise AssertionError(
            f"unexpected snapshot at index {snapshot.index}: snapshots are disabled"
        )

    def restore_snapshot(self, snapshot: RaftSnapshot) -> None:
        """Fail, because no peer should send a snapshot."""
        raise AssertionError(
            f"unexpected snapshot at index {snapshot.index}: snapshots are disabled"
        )
