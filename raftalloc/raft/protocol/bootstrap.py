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
from raftalloc.raft.protocol.conf_change import ConfChangeMixin

if TYPE_CHECKING:
    from raftalloc.raft.membership import Configuration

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


class BootstrapMixin(ConfChangeMixin):
    """Agrees on the initial configuration, or waits for an existing leader."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._initial_members: Configuration = ()
        self._greetings: dict[str, _Greeting] = {}
        self._next_greeting_at = 0.0
        self._bootstrap_warning_at: float | None = None
        super().__init__(*arguments, **options)

    def init_membership(self, members: Configuration, *, is_legacy_log: bool) -> None:
        """Load the configuration, once, after WAL recovery.

        A legacy log, which predates stored configurations, adopts `members` directly.
        """
        self._initial_members = members
        self.load_configurations()
        if is_legacy_log and not self._configurations:
            self._finish_bootstrap(membership.encode(members))

    def send_greetings(self) -> None:
        """Greet peers periodically until a configuration is known. Called on each full tick."""
        if self._configurations or self.now() < self._next_greeting_at:
            return
        self._next_greeting_at = self.now() + GREETING_HEARTBEATS * self.conf.appendEntriesPeriod
        self._advance_bootstrap()
        for node in self._sorted_peers():
            self._SyncObj__transport.send(node, self._build_greeting(wants_reply=True))
        self._warn_if_bootstrap_stalled()

    def _build_greeting(self, *, wants_reply: bool) -> dict[str, Any]:
        log = self._SyncObj__raftLog
        # Keep announcing the initial configuration after compaction if it is unchanged. A replica
        # that has been down since its promise needs it in order to vote.
        is_as_promised = log.first_index == 1 or log.base_members == log.promise
        adopted = log.base_members if is_as_promised else b""
        return {
            "type": GREETING,
            "inc": self.incarnation,
            "new": self._is_new(),
            "promise": log.promise,
            "founded": adopted,
            "asks": wants_reply,
        }

    def _is_new(self) -> bool:
        """Return whether this replica has never seen a term or accepted an entry."""
        return (
            not self._configurations
            and self._SyncObj__raftCurrentTerm == 0
            and self._last_index_and_term()[0] <= 1
        )

    def _on_greeting(self, node: Any, message: dict[str, Any]) -> None:
        if message["asks"]:
            self._SyncObj__transport.send(node, self._build_greeting(wants_reply=False))
        if self._configurations:
            return
        promise = self._SyncObj__raftLog.promise
        if promise and message["founded"] == promise:
            self._finish_bootstrap(promise)  # the peer has collected every promise
            return
        self._greetings[node.id] = _Greeting(message["inc"], message["new"], message["promise"])
        self._advance_bootstrap()

    def _advance_bootstrap(self) -> None:
        """Promise, then adopt, the configuration as far as the peers' greetings allow."""
        if self._configurations:
            return
        others = [
            member.replica_id
            for member in self._initial_members
            if member.replica_id != self.replica_id
        ]
        greetings = [self._greetings.get(name) for name in others]
        log = self._SyncObj__raftLog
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
        incarnations[self.replica_id] = self.incarnation
        return tuple(
            replace(member, incarnation=incarnations[member.replica_id])
            for member in self._initial_members
        )

    def _finish_bootstrap(self, members: bytes) -> None:
        """Install the initial configuration at index 0."""
        log = self._SyncObj__raftLog
        if log.first_index > 1:
            return  # the snapshot being installed carries a configuration
        log.rebase(1, 0, members)
        self._configurations = [(0, membership.decode(members))]
        self._greetings.clear()
        self.apply_configuration()

    def _warn_if_bootstrap_stalled(self) -> None:
        if self._bootstrap_warning_at is None:
            self._bootstrap_warning_at = self.now() + WARN_AFTER_SECONDS
        elif self.now() > self._bootstrap_warning_at:
            self._bootstrap_warning_at = float("inf")
            missing = [
                member.replica_id
                for member in self._initial_members
                if member.replica_id != self.replica_id and member.replica_id not in self._greetings
            ]
            logger.warning(
                "replica %s is not a cluster member yet: bootstrap needs all initial replicas "
                "running and empty (no response from: %s); if this replica lost its disk, "
                "run `raftalloc replica replace`",
                self.replica_id,
                ", ".join(missing) or "none",
            )
