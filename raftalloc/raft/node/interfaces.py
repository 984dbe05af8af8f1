"""Interfaces from `RaftNode` up to the service."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.raft.membership import Configuration
    from raftalloc.runtime.ports import RaftSnapshot


@dataclass(frozen=True, slots=True)
class NodeHooks:
    """Service callbacks, invoked on the node's event loop.

    Attributes:
        build_gossip: Returns the data to broadcast every `GOSSIP_SECONDS`; empty sends nothing.
            A peer that connects gets it before any entry.
        on_gossip: Receives a peer's id and gossip data. Must not raise.
        skip: Called instead of `apply` for an entry marked to be skipped.
        may_apply: Returns whether an index can be applied yet. Polled again on the next tick.
        on_membership_change: Receives the members before and after a committed change, on the
            leader that made it. Must not raise.
        api_outage_seconds: Returns how long this follower has been unable to reach the leader's API.
        is_reachable: Returns whether a member's addresses answer this leader.
    """

    build_gossip: Callable[[], bytes] = bytes
    on_gossip: Callable[[str, bytes], None] = lambda _replica_id, _data: None
    skip: Callable[[int, bytes], object] = lambda _index, _entry: None
    may_apply: Callable[[int], bool] = lambda _index: True
    on_membership_change: Callable[[Configuration, Configuration], None] = lambda _old, _new: None
    api_outage_seconds: Callable[[], float] = float
    is_reachable: Callable[[str], bool] = lambda _replica_id: True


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
