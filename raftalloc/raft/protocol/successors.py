"""Choose the follower that takes over from this leader.

pysyncobj would choose by the entries received, although a follower may have applied few of them.
Followers therefore report their lag and the speed of their disk in their responses, and how long the
leader's API has been unreachable. A healthy follower omits all three, as do earlier releases.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.raft.protocol.lag import CURRENT_SECONDS

if TYPE_CHECKING:
    from raftalloc.raft.membership import Peer
    from raftalloc.raft.protocol.adapter import Adapter
    from raftalloc.raft.protocol.configurations import Configurations
    from raftalloc.raft.protocol.host import Host
    from raftalloc.raft.transport.base import Message
    from raftalloc.raft.wal.sync_meter import SyncMeter

FASTER_DISK_RATIO: Final = 4
SLOWEST_DISK_SECONDS: Final = 3.0
"""How long a leader's disk must be the slowest before it transfers leadership."""
TRANSFER_INTERVAL_SECONDS: Final = 30.0
"""Limits these transfers, in case leading is what makes a disk slow."""


@dataclass(frozen=True, slots=True, order=True)
class _Health:
    """A follower's condition. The best successor sorts first."""

    is_behind: bool
    sync_seconds: float
    lag_seconds: float


class Successors:
    """The leader's view of which voters could serve in its place."""

    def __init__(
        self, raft: Adapter, configurations: Configurations, syncs: SyncMeter, host: Host
    ) -> None:
        self._raft = raft
        self._configurations = configurations
        self._syncs = syncs
        self._host = host
        self._responses: dict[Peer, Message] = {}
        self._slowest_since: float | None = None
        self._next_transfer_at = float("-inf")
        configurations.on_peer_reset.append(self._forget)

    def on_append_response(self, node: Peer, message: Message) -> None:
        if message["term"] == self._raft.term:
            self._responses[node] = message

    def sync_seconds(self, node: Peer) -> float:
        """Return the duration of a follower's writes, or 0 if they are fast."""
        milliseconds: int = self._responses.get(node, {}).get("sync_ms", 0)
        return milliseconds / 1000

    def is_reachable(self, node: Peer) -> bool:
        """Return whether a member's addresses answer this leader."""
        return self._host.hooks.is_reachable(node.id)

    def api_outages(self) -> dict[str, float]:
        """Return the seconds for which each voter has failed to reach this leader's API, the best first.

        The result is empty unless most of the responding voters have failed.
        """
        voters = self._ranked_voters()
        outages = {
            node.id: outage_ms / 1000
            for node in voters
            if (outage_ms := self._responses[node].get("api_outage_ms"))
        }
        return outages if 2 * len(outages) > len(voters) else {}

    def current_voters(self, replica_id: str = "") -> list[Peer]:
        """Return the voters that could serve at once, the best first, or only the named one."""
        named = [node for node in self._ranked_voters() if replica_id in ("", node.id)]
        current = [node for node in named if not self._health(node).is_behind]
        return list(filter(self.is_reachable, current)) or current

    def request_campaign(self, replica_id: str = "") -> bool:
        """Ask the named voter, or the best, to campaign. Return False unless it is current."""
        return any(map(self._raft.transfer_leadership, self.current_voters(replica_id)))

    def request_any_campaign(self) -> bool:
        """Ask the best voter, even a lagging one, because this replica cannot go on leading."""
        nodes = self.current_voters() or self._ranked_voters()
        return any(map(self._raft.transfer_leadership, nodes))

    def should_yield_to_faster_disks(self) -> bool:
        """Return True once this disk has held back the others for a while. Call it regularly."""
        if not self._has_faster_majority():
            self._slowest_since = None
            return False
        now = self._raft.now()
        if self._slowest_since is None:
            self._slowest_since = now
        if now < max(self._slowest_since + SLOWEST_DISK_SECONDS, self._next_transfer_at):
            return False
        self._next_transfer_at = now + TRANSFER_INTERVAL_SECONDS
        return True

    def _has_faster_majority(self) -> bool:
        """Return whether the other voters could commit without waiting for a disk like this one."""
        if not (self._syncs.is_slow and self._raft.is_ready_leader):
            return False
        fast_seconds = self._syncs.typical_seconds / FASTER_DISK_RATIO
        faster = [
            node
            for node in self._ranked_voters()
            if self.sync_seconds(node) < fast_seconds and not self._health(node).is_behind
        ]
        # A successor with an unreachable API would pass leadership back, unless this API is closed too.
        if not (any(map(self.is_reachable, faster)) or self.api_outages()):
            return False
        return 2 * len(faster) > len(self._configurations.voter_ids)

    def _ranked_voters(self) -> list[Peer]:
        raft = self._raft
        nodes = [
            node
            for node in self._configurations.responsive_peers(raft.election_max_seconds)
            if node in self._configurations.voter_ids
            and node in raft.connected
            and self._responses.get(node, {}).get("term") == raft.term
        ]
        return sorted(nodes, key=self._health)

    def _health(self, node: Peer) -> _Health:
        response = self._responses[node]
        lag_seconds = response.get("lag_ms", 0) / 1000
        is_behind = lag_seconds > CURRENT_SECONDS or "wants" in response or "full" in response
        return _Health(is_behind, self.sync_seconds(node), lag_seconds)

    def _forget(self, node: Peer) -> None:
        self._responses.pop(node, None)
