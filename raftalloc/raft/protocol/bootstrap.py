"""Cluster bootstrap that a wiped replica cannot repeat.

A replica without a configuration follows any leader but neither votes nor campaigns. Bootstrap
requires every initial member in `cluster.toml` to be running and empty:

1. The replicas exchange their incarnations in greetings.
2. A replica that knows all incarnations durably promises that configuration, exactly once.
3. A replica that receives the same promise from all others adopts it and may campaign.

Two configurations cannot both be adopted: they would differ in one replica's incarnation, and the
others would have had to promise both. A wiped replica has a new incarnation, so it does not count
until `replica replace`.

Promises survive a crash. Losing a disk during bootstrap leaves a promise that can never be met;
nothing has been committed yet, so the operator can empty all replicas and start again.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from raftalloc.raft import membership
from raftalloc.raft.protocol.conf_change import Seating

if TYPE_CHECKING:
    from raftalloc.raft.membership import Seats

logger = logging.getLogger(__name__)

GREETING: Final = "greeting"
HEARTBEATS: Final = 2
"""Heartbeat intervals between greetings."""
WAIT_SECONDS: Final = 5.0
"""Delay before logging which replicas bootstrap is waiting for."""


@dataclass(frozen=True, slots=True)
class _Met:
    """The bootstrap state last reported by a peer."""

    incarnation: bytes
    is_new: bool
    promise: bytes


class Founding(Seating):
    """Agrees on the initial configuration, or waits for an existing leader."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._first: Seats = ()
        self._met: dict[str, _Met] = {}
        self._greets_at = 0.0
        self._waits_until: float | None = None
        super().__init__(*arguments, **options)

    def begin_with(self, seats: Seats, *, is_known: bool) -> None:
        """Load the configuration, once, after WAL recovery.

        A legacy log, which predates stored configurations, adopts `members` directly.
        """
        self._first = seats
        self.find_members()
        if is_known and not self._configurations:
            self._found_group(membership.encode(seats))

    def greet(self) -> None:
        """Greet peers periodically until a configuration is known. Called on each full tick."""
        if self._configurations or self.now() < self._greets_at:
            return
        self._greets_at = self.now() + HEARTBEATS * self.conf.appendEntriesPeriod
        self._consider()
        for node in self._in_order():
            self._SyncObj__transport.send(node, self._greeting(asks=True))
        self._complain()

    def _greeting(self, *, asks: bool) -> dict[str, Any]:
        log = self._SyncObj__raftLog
        # Keep announcing the initial configuration after compaction if it is unchanged. A replica
        # that has been down since its promise needs it in order to vote.
        is_as_promised = log.first_index == 1 or log.base_members == log.promise
        founded = log.base_members if is_as_promised else b""
        return {
            "type": GREETING,
            "inc": self.incarnation,
            "new": self._is_new(),
            "promise": log.promise,
            "founded": founded,
            "asks": asks,
        }

    def _is_new(self) -> bool:
        """Return whether this replica has never seen a term or accepted an entry."""
        return (
            not self._configurations
            and self._SyncObj__raftCurrentTerm == 0
            and self._last()[0] <= 1
        )

    def _on_greeting(self, node: Any, message: dict[str, Any]) -> None:
        if message["asks"]:
            self._SyncObj__transport.send(node, self._greeting(asks=False))
        if self._configurations:
            return
        promise = self._SyncObj__raftLog.promise
        if promise and message["founded"] == promise:
            self._found_group(promise)  # the peer has collected every promise
            return
        self._met[node.id] = _Met(message["inc"], message["new"], message["promise"])
        self._consider()

    def _consider(self) -> None:
        """Promise, then adopt, the configuration as far as the peers' greetings allow."""
        if self._configurations:
            return
        others = [seat.replica_id for seat in self._first if seat.replica_id != self.replica_id]
        met = [self._met.get(name) for name in others]
        log = self._SyncObj__raftLog
        if not log.promise:
            if not self._is_new() or not all(each is not None and each.is_new for each in met):
                return
            log.set_promise(membership.encode(self._seats_of_the_met()))
            self._greets_at = 0.0
        if all(each is not None and each.promise == log.promise for each in met):
            self._found_group(log.promise)

    def _seats_of_the_met(self) -> Seats:
        incarnations = {name: met.incarnation for name, met in self._met.items()}
        incarnations[self.replica_id] = self.incarnation
        return tuple(
            replace(seat, incarnation=incarnations[seat.replica_id]) for seat in self._first
        )

    def _found_group(self, members: bytes) -> None:
        """Install the initial configuration at index 0."""
        log = self._SyncObj__raftLog
        if log.first_index > 1:
            return  # the snapshot being installed carries a configuration
        log.rebase(1, 0, members)
        self._configurations = [(0, membership.decode(members))]
        self._met.clear()
        self.take_seats()

    def _complain(self) -> None:
        if self._waits_until is None:
            self._waits_until = self.now() + WAIT_SECONDS
        elif self.now() > self._waits_until:
            self._waits_until = float("inf")
            missing = [
                seat.replica_id
                for seat in self._first
                if seat.replica_id != self.replica_id and seat.replica_id not in self._met
            ]
            logger.warning(
                "replica %s is not a cluster member yet: bootstrap needs all initial replicas "
                "running and empty (no response from: %s); if this replica lost its disk, "
                "run `raftalloc replica replace`",
                self.replica_id,
                ", ".join(missing) or "none",
            )
