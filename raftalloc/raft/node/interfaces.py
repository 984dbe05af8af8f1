"""Interfaces from `RaftNode` down to the Raft protocol and up to the service."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftalloc.ports import RaftSnapshot
    from raftalloc.raft.membership import Configuration


class RaftCore(Protocol):
    """The synchronous Raft state machine, implemented in `raft.syncobj`."""

    term: int
    commit_index: int
    applied_index: int
    role: str
    leader_id: str
    has_active_leader: bool
    is_raft_leader: bool
    is_ready_leader: bool
    has_pending_work: bool
    seconds_until_due: float
    is_paused: bool
    is_alone: bool
    members: Configuration
    committed_members: Configuration
    is_member: bool
    is_removed: bool
    mismatched_members: set[str]
    first_index: int

    def tick(self) -> None:
        """Perform all work that is due."""

    def extend_timeouts(self) -> None:
        """Postpone the election and check-quorum timeouts after a local stall."""

    def campaign_now(self) -> None:
        """Expire the election timeout."""

    def append(self, entry: bytes, callback: Callable[[object, Exception | None], None]) -> None:
        """Propose an entry. `callback` receives the result of `apply`, or an error."""

    def read(self, callback: Callable[[int, Exception | None], None]) -> None:
        """Start a linearizable read. `callback` receives the applied read index, or an error."""

    skips: Mapping[int, str]

    def skip(self, index: int, at_ms: int, reason: str) -> bool:
        """Mark an entry to be skipped. Return False if it is absent or already applied."""

    def gossip(self, data: bytes) -> None:
        """Broadcast data to the other members, best effort."""

    def propose_conf_change(
        self,
        change: Callable[[Configuration], Configuration],
        callback: Callable[[object, Exception | None], None],
    ) -> int:
        """Append the configuration that `change` produces and return its log index.

        Calls `callback` once it is committed. Raises `Rejected` if the change is not allowed.
        """

    def progress(self) -> dict[str, tuple[int, float]]:
        """Return (match index, seconds since last response) for each peer."""

    def request_campaign(self, to_replica_id: str) -> bool:
        """Send TimeoutNow to an up-to-date voter. Return whether it was sent."""

    def compact(self, index: int) -> None:
        """Discard entries up to `index`, keeping a tail for slow followers."""

    def send_message(self, replica_id: str, message: dict[str, Any]) -> bool:
        """Send a service message. Return False if it was dropped."""

    def close(self) -> None:
        """Close the WAL and the transport."""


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
