"""Log one line when a peer is lost, when it returns, and when the leader changes.

A replica announces its shutdown or leadership transfer, so that its peers can give the cause and
need not warn.
"""

import logging
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.runtime.ports import Clock

logger = logging.getLogger(__name__)

# Announcements, which are sent between replicas.
SHUTDOWN: Final = "shutdown"
REQUESTED: Final = "requested"
SLOW_DISK: Final = "slow_disk"
API_UNREACHABLE: Final = "api_unreachable"
_CAUSES: Final = {
    SHUTDOWN: "is shutting down",
    REQUESTED: "was asked to transfer leadership",
    SLOW_DISK: "has a slow disk",
    API_UNREACHABLE: "has an unreachable API port",
}

RECONNECT_SECONDS: Final = 0.5
"""A shorter disconnection is a normal reconnection."""
FIRST_CONTACT_SECONDS: Final = 30.0
"""Time allowed for a peer that starts together with this replica, or has just been added."""
BURST_LINES: Final = 8
LINE_INTERVAL_SECONDS: Final = 30.0


class _Topic:
    """Rate-limits the lines about one subject. The latest line is delayed, but never dropped."""

    def __init__(self) -> None:
        self._latest = (logging.INFO, "")
        self._unlogged = 0
        self._next_at = float("-inf")

    def add(self, level: int, text: str, now: float) -> None:
        self._latest = (level, text)
        self._unlogged += 1
        self.flush(now)

    def flush(self, now: float) -> None:
        if not self._unlogged or now < self._next_at:
            return
        level, text = self._latest
        if self._unlogged == 1:
            logger.log(level, "%s", text)
        else:
            logger.warning("%s (the latest of %d changes)", text, self._unlogged)
        self._unlogged = 0
        burst_start = now - (BURST_LINES - 1) * LINE_INTERVAL_SECONDS
        self._next_at = max(self._next_at, burst_start) + LINE_INTERVAL_SECONDS


@dataclass(slots=True)
class _Peer:
    seen_at: float
    grace_seconds: float = FIRST_CONTACT_SECONDS
    is_lost: bool = False
    problem: str = "no connection"
    topic: _Topic = field(default_factory=_Topic)


class IncidentLog:
    """Turns one replica's view of its peers and its leader into log lines."""

    def __init__(self, replica_id: str, clock: Clock) -> None:
        self._replica_id = replica_id
        self._clock = clock
        self._peers: dict[str, _Peer] = {}
        self._connected: Collection[str] = ()
        self._announcements: dict[str, str] = {}
        self._leader_id = ""
        self._term = 0
        self._leadership = _Topic()

    def on_announcement(self, replica_id: str, cause: str) -> None:
        """Record why a replica, possibly this one, is about to leave. "" withdraws the cause."""
        self._announcements[replica_id] = cause

    def on_connection_lost(self, replica_id: str, problem: str) -> None:
        if (peer := self._peers.get(replica_id)) and not peer.is_lost:
            peer.seen_at = self._clock.monotonic()
            peer.problem = problem

    def on_timeout(self, replica_id: str) -> None:
        """Log the loss however soon the peer reconnects, because the link has been down for a while."""
        if peer := self._peers.get(replica_id):
            self._mark_lost(replica_id, peer, self._clock.monotonic())

    def observe_peers(self, peer_ids: Collection[str], connected: Collection[str]) -> None:
        """Log the losses and returns that are due. Call it regularly."""
        now = self._clock.monotonic()
        self._connected = connected
        self._peers = {name: self._peers.get(name) or _Peer(now) for name in peer_ids}
        for name, peer in self._peers.items():
            if name in connected:
                self._mark_connected(name, peer, now)
            elif now - peer.seen_at > peer.grace_seconds:
                self._mark_lost(name, peer, now)
            peer.topic.flush(now)
        self._leadership.flush(now)

    def observe_leader(self, leader_id: str, term: int) -> None:
        """Log the leader of each term once. Call it after `observe_peers`."""
        if not leader_id or term == self._term:
            return
        now = self._clock.monotonic()
        former = self._leader_id
        text = f"{leader_id} is the leader in term {term}"
        if former in self._peers and former not in self._connected:
            self._mark_lost(former, self._peers[former], now)  # The cause precedes its effect.
        if former:
            text += f", because {former} {self._describe_departure(former)}"
        self._leadership.add(logging.INFO, text, now)
        self._leader_id = leader_id
        self._term = term
        if self._announcements.get(former) != SHUTDOWN:
            self._announcements.pop(former, None)

    def on_stepped_down(self, cause: str) -> None:
        """Warn that this replica no longer leads, unless it announced that."""
        if not self._announcements.get(self._replica_id):
            text = f"{self._replica_id} stepped down as leader, because {cause}"
            self._leadership.add(logging.WARNING, text, self._clock.monotonic())

    def _describe_departure(self, former: str) -> str:
        if cause := _CAUSES.get(self._announcements.get(former, "")):
            return cause
        if former == self._replica_id:
            return "stepped down"
        if former not in self._peers:
            return "was removed"
        return "was lost" if self._peers[former].is_lost else "was silent or stepped down"

    def _mark_connected(self, name: str, peer: _Peer, now: float) -> None:
        if peer.is_lost:
            peer.is_lost = False
            peer.topic.add(
                logging.INFO, f"peer {name} is back after {now - peer.seen_at:.0f} s", now
            )
        peer.seen_at = now
        peer.grace_seconds = RECONNECT_SECONDS

    def _mark_lost(self, name: str, peer: _Peer, now: float) -> None:
        if peer.is_lost:
            return
        peer.is_lost = True
        if self._announcements.get(name) == SHUTDOWN:
            peer.topic.add(logging.INFO, f"peer {name} has shut down", now)
        else:
            peer.topic.add(logging.WARNING, f"lost peer {name}: {peer.problem}", now)
