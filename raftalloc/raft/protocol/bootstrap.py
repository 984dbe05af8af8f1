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

import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from raftalloc.raft import membership

if TYPE_CHECKING:
    from raftalloc.raft.membership import Configuration, Peer
    from raftalloc.raft.protocol.adapter import Adapter
    from raftalloc.raft.protocol.configurations import Configurations
    from raftalloc.raft.protocol.durability_gate import DurabilityGate
    from raftalloc.raft.transport.base import Message
    from raftalloc.raft.wal.journal import Journal

logger = logging.getLogger(__name__)

GREETING: Final = "greeting"
GREETING_HEARTBEATS: Final = 2
"""Heartbeat intervals between greetings."""
WARN_AFTER_SECONDS: Final = 5.0
"""Delay before logging which replicas bootstrap is waiting for."""


@dataclass(frozen=True, slots=True)
class _Greeting:
    """The bootstrap state last reported by a peer."""

    incarnation: bytes
    is_new: bool
    promise: bytes


class Bootstrap:
    """Agrees on the initial configuration, or waits for an existing leader."""

    def __init__(
        self,
        raft: Adapter,
        journal: Journal,
        transport: DurabilityGate,
        configurations: Configurations,
        initial_members: Configuration,
    ) -> None:
        self._raft = raft
        self._journal = journal
        self._transport = transport
        self._configurations = configurations
        self._initial_members = initial_members
        self._replica_id = raft.self_node.id
        self._greetings: dict[str, _Greeting] = {}
        self._next_greeting_at = 0.0
        self._bootstrap_warning_at: float | None = None

    def adopt_initial_members(self) -> None:
        """Skip the agreement for a legacy log, which predates stored configurations."""
        if not self._is_done:
            self._finish_bootstrap(membership.encode(self._initial_members))

    @property
    def _is_done(self) -> bool:
        return bool(self._configurations.members)

    def send_greetings(self) -> None:
        """Greet peers periodically until a configuration is known."""
        if self._is_done or self._raft.now() < self._next_greeting_at:
            return
        self._next_greeting_at = (
            self._raft.now() + GREETING_HEARTBEATS * self._raft.heartbeat_seconds
        )
        self._advance_bootstrap()
        for node in self._configurations.peers.values():
            self._transport.send(node, self._build_greeting(wants_reply=True))
        self._warn_if_bootstrap_stalled()

    def _build_greeting(self, *, wants_reply: bool) -> Message:
        log = self._journal
        # Keep announcing the initial configuration after compaction if it is unchanged. A replica
        # that has been down since its promise needs it in order to vote.
        is_as_promised = log.first_index == 1 or log.base_members == log.promise
        adopted = log.base_members if is_as_promised else b""
        return {
            "type": GREETING,
            "inc": self._journal.incarnation,
            "new": self._is_new(),
            "promise": log.promise,
            "founded": adopted,
            "asks": wants_reply,
        }

    def _is_new(self) -> bool:
        """Return whether this replica has never seen a term or accepted an entry."""
        return not self._is_done and self._raft.term == 0 and self._journal.last_index <= 1

    def on_greeting(self, node: Peer, message: Message) -> None:
        """Reply if asked, and advance the bootstrap."""
        if message["asks"]:
            self._transport.send(node, self._build_greeting(wants_reply=False))
        if self._is_done:
            return
        promise = self._journal.promise
        if promise and message["founded"] == promise:
            self._finish_bootstrap(promise)  # the peer has collected every promise
            return
        self._greetings[node.id] = _Greeting(message["inc"], message["new"], message["promise"])
        self._advance_bootstrap()

    def _advance_bootstrap(self) -> None:
        """Promise, then adopt, the configuration as far as the peers' greetings allow."""
        if self._is_done:
            return
        others = [
            member.replica_id
            for member in self._initial_members
            if member.replica_id != self._replica_id
        ]
        greetings = [self._greetings.get(name) for name in others]
        log = self._journal
        if not log.promise:
            if not self._is_new() or not all(
                greeting is not None and greeting.is_new for greeting in greetings
            ):
                return
            log.set_promise(membership.encode(self._members_from_greetings()))
            self._next_greeting_at = 0.0
        if all(greeting is not None and greeting.promise == log.promise for greeting in greetings):
            self._finish_bootstrap(log.promise)

    def _members_from_greetings(self) -> Configuration:
        incarnations = {name: greeting.incarnation for name, greeting in self._greetings.items()}
        incarnations[self._replica_id] = self._journal.incarnation
        return tuple(
            replace(member, incarnation=incarnations[member.replica_id])
            for member in self._initial_members
        )

    def _finish_bootstrap(self, members: bytes) -> None:
        """Install the initial configuration at index 0."""
        log = self._journal
        if log.first_index > 1:
            return  # the snapshot being installed carries a configuration
        log.rebase(1, 0, members)
        self._greetings.clear()
        self._configurations.restore(0, members)

    def _warn_if_bootstrap_stalled(self) -> None:
        if self._bootstrap_warning_at is None:
            self._bootstrap_warning_at = self._raft.now() + WARN_AFTER_SECONDS
        elif self._raft.now() > self._bootstrap_warning_at:
            self._bootstrap_warning_at = float("inf")
            missing = [
                member.replica_id
                for member in self._initial_members
                if member.replica_id != self._replica_id
                and member.replica_id not in self._greetings
            ]
            logger.warning(
                "replica %s has not joined the cluster (no greeting from: %s); %s",
                self._replica_id,
                ", ".join(missing) or "none",
                membership.advise_joining(
                    self._replica_id, has_leader=self._raft.leader is not None
                ),
            )
