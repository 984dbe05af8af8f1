"""The pysyncobj adapter: assembles the protocol, WAL and transport into a running node.

pysyncobj holds the Raft variables (role, term, vote, commit index and follower progress), tracks
connected peers, and supplies helpers that set the role and term, truncate the log and initialize a
leader. Elections, replication, read index, membership and snapshot transfer are implemented in
`raft.protocol`, and the apply loop here. The library's thread, journal, network, pickling, command
forwarding, compaction and code versioning are unused.

Unlike the library's apply loop, this one is bounded per tick, applies only durable entries,
advances the applied index before notifying callers, and stops the replica on an exception instead
of retrying. docs/internals/consensus.md lists all corrected defects.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import pysyncobj.syncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.version import VERSION

from raftalloc.errors import ConfigError, DataDirectoryError, OutcomeUnknown, Overloaded
from raftalloc.raft.membership import MEMBERSHIP, Peer, parse_address
from raftalloc.raft.node.member import RaftNode
from raftalloc.raft.protocol import version_check
from raftalloc.raft.protocol.conf_change import RESPONSE_TYPES
from raftalloc.raft.protocol.durability_gate import DurabilityGate
from raftalloc.raft.protocol.quorum import LEADER
from raftalloc.raft.protocol.tick import TickMixin
from raftalloc.raft.transport.frames import FRAME_BODY_BYTES
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.raft.transport.tcp import TcpTransport
from raftalloc.raft.wal.journal import Journal
from raftalloc.raft.wal.segments import Identity

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftalloc.ports import RaftMember
    from raftalloc.raft.config import Timing
    from raftalloc.raft.membership import Configuration
    from raftalloc.raft.transport.base import Transport

APPLY_SECONDS: Final = 0.02
"""Time spent applying entries in one tick before yielding to the event loop."""
LARGE_ENTRY_BYTES: Final = 8 << 10
"""An entry this large (a few hundred requests) may take a heartbeat interval to apply."""
GRACE_HEARTBEATS: Final = 4
"""Heartbeat intervals to wait for peers after a local stall before acting on a timeout."""
_SYNCOBJ: Final = pysyncobj.syncobj
_REGULAR: Final = 0
_REGULAR_PREFIX: Final = bytes([_REGULAR])


class Replica(RaftNode):
    """The concrete `RaftNode`, backed by a `SyncObj` subclass."""

    def open_core(self) -> _SyncObjCore:
        """Recover the WAL and bind the Raft port."""
        version_check.check_version(VERSION)
        nodes = {peer: Peer(peer, address) for peer, address in self.peers.items()}
        self_node = nodes.pop(self.replica_id)
        journal = Journal(
            self.log_disk,
            self.directory,
            Identity(self.cluster_id, self.replica_id),
            token=self.rng.token,
            segment_bytes=self.timing.segment_bytes,
            keyring=self.keyring,
        )
        transport = self._create_transport(nodes)
        transport.make_non_member = Peer
        try:
            core = _SyncObjCore(
                self_node, nodes.values(), _build_conf(self.timing), transport, self, journal
            )
            transport.on_messages_delivered = core.on_messages_delivered
            transport.open(core.annotate_outgoing, self.driver.schedule_tick, self.fail)
        except OSError as error:
            journal.close(discard_pending=True)
            host, port = self.listen
            raise ConfigError(
                f"replica {self.replica_id}: cannot listen on {host}:{port}: {error}"
            ) from error
        except BaseException:
            journal.close(discard_pending=True)
            raise
        return core

    def _create_transport(self, nodes: dict[str, Peer]) -> Transport:
        if isinstance(self.net, LocalNetwork):
            return self.net.transport(self.replica_id, nodes)
        return TcpTransport(
            cluster_id=self.cluster_id,
            replica_id=self.replica_id,
            address=self.listen,
            nodes=nodes,
            net=self.net,
            clock=self.clock,
            rng=self.rng,
            security=self.security,
            body_bytes_max=max(FRAME_BODY_BYTES, self.timing.entry_bytes_max + 1),
            count=self.count,
        )


class _SyncObjCore(TickMixin, SyncObj):
    """Implements `RaftCore`. A method named `_SyncObj__x` overrides pysyncobj's private `__x`."""

    # Declared for mypy, because pysyncobj is untyped.
    _SyncObj__raftCommitIndex: int
    _SyncObj__raftLastApplied: int
    _SyncObj__transport: Any

    def __init__(
        self,
        self_node: Peer,
        others: Any,
        conf: SyncObjConf,
        transport: Transport,
        owner: RaftNode,
        journal: Journal,
    ) -> None:
        self._owner = owner
        self._journal = journal
        is_legacy_log = journal.ensure_incarnation()
        super().__init__(
            self_node, list(others), conf=conf, nodeClass=_identity, transport=transport
        )
        self.recover_state()
        self._SyncObj__raftCommitIndex = journal.getRaftCommitIndex()
        self._gate = self._SyncObj__transport = DurabilityGate(self._SyncObj__transport, journal)
        self.init_membership(owner.initial_members, is_legacy_log=is_legacy_log)
        journal.on_durable = self._on_durable
        journal.on_fatal = owner.fail

    def _SyncObj__onNodeDisconnected(self, node: Any) -> None:  # noqa: N802
        """Trigger a fast election if the lost peer was the leader."""
        super()._SyncObj__onNodeDisconnected(node)
        self.on_connection_lost(node)
        self._owner.driver.schedule_tick()

    def _on_durable(self) -> None:
        self._gate.release()
        self._wake_durable_waiters()
        self.make_progress()

    @property
    def _SyncObj__raftLog(self) -> Journal:  # noqa: N802
        """The WAL, substituted for pysyncobj's journal."""
        return self._journal

    @_SyncObj__raftLog.setter
    def _SyncObj__raftLog(self, _stock: object) -> None:  # noqa: N802
        """Discard the journal that pysyncobj creates."""

    @property
    def is_raft_leader(self) -> bool:
        """Whether this replica is in the leader role."""
        return self._SyncObj__raftState == LEADER

    @property
    def is_ready_leader(self) -> bool:
        """Whether this replica is the leader and has applied its term's no-op entry."""
        if self._SyncObj__raftState != LEADER:
            return False
        return bool(self._SyncObj__raftLastApplied >= self._SyncObj__noopIDx)

    @property
    def role(self) -> str:
        return ("follower", "candidate", "leader")[self._SyncObj__raftState]

    @property
    def leader_id(self) -> str:
        """The last known leader of this term, or empty."""
        leader = self._getLeader()
        return "" if leader is None else str(leader.id)

    @property
    def has_active_leader(self) -> bool:
        """Whether a leader was recently active. `leader_id` can name one that has failed."""
        return self._has_active_leader()

    @property
    def has_pending_work(self) -> bool:
        """Whether another tick would commit or apply entries without any new message."""
        durable, commit = self._journal.durable_index, self._SyncObj__raftCommitIndex
        if min(commit, durable) > self._SyncObj__raftLastApplied and not (
            self.is_paused or self._is_apply_blocked or self._unfinished_apply
        ):
            return True
        return durable > commit and self.is_alone and self.is_raft_leader

    @property
    def is_alone(self) -> bool:
        """Whether this replica knows no other member."""
        return not self._SyncObj__otherNodes

    @property
    def incarnation(self) -> bytes:
        return self._journal.incarnation

    def campaign_now(self) -> None:
        self._SyncObj__raftElectionDeadline = 0
        self._owner.driver.schedule_tick()

    @property
    def term(self) -> int:
        return int(self.raftCurrentTerm)

    @property
    def commit_index(self) -> int:
        return int(self.raftCommitIndex)

    @property
    def applied_index(self) -> int:
        return int(self.raftLastApplied)

    def _onTick(self, timeToWait: float = 0.0) -> None:  # noqa: N802, N803
        """Replace pysyncobj's tick, omitting its dumps, compaction, polling and elections."""
        assert not timeToWait, "a tick must not block the event loop"
        uptime_seconds = self.now() - self._SyncObj__startTime
        if uptime_seconds > self._SyncObj__numOneSecondDumps:
            self._SyncObj__numOneSecondDumps += 1
            self._journal.onOneSecondTimer()
        self.full_tick()
        self.reconcile_membership()
        self.maybe_send_read_round()
        for callback in self._SyncObj__onTickCallbacks:
            callback()

    def leadership_lost_error(self) -> Exception:
        return self._owner.not_leader_error()

    def extend_timeouts(self) -> None:
        """Postpone the election and check-quorum timeouts after a local stall."""
        now = pysyncobj.syncobj.monotonicTime()
        grace = GRACE_HEARTBEATS * self.conf.appendEntriesPeriod
        deadline = now + grace
        self._SyncObj__raftElectionDeadline = max(self._SyncObj__raftElectionDeadline, deadline)
        responses = self._SyncObj__lastResponseTime
        for node, responded_at in responses.items():
            responses[node] = max(responded_at, deadline - self.conf.raftMaxTimeout)

    def append(self, entry: bytes, callback: Callable[[object, Exception | None], None]) -> None:
        """Queue a proposal for the next tick."""
        if not self.enqueue_proposal(_REGULAR_PREFIX + entry, callback):
            callback(None, Overloaded("the Raft proposal queue is full"))

    def propose_conf_change(
        self,
        change: Callable[[Configuration], Configuration],
        callback: Callable[[object, Exception | None], None],
    ) -> int:
        """Append a configuration and return its index. Raises `Rejected` or `InvalidRequest`."""
        members = change(self.members)
        self.check_no_pending_change()
        self.check_majority_reachable(members)
        return self.append_configuration(members, callback)

    def add_apply_callback(
        self, index: int, term: int, callback: Callable[[object, Exception | None], None]
    ) -> None:
        self._SyncObj__commandsWaitingCommit[index].append((term, callback))

    def register_peer(self, member: RaftMember) -> Peer:
        """Register a member with the transport, preferring its address in `cluster.toml`."""
        address = self._owner.peers.get(member.replica_id) or parse_address(member.raft)
        node = Peer(member.replica_id, address)
        self._SyncObj__transport.addNode(node)
        return node

    def is_static_peer(self, node: Peer) -> bool:
        return node.id in self._owner.peers

    def on_configuration_changed(self) -> None:
        """Adjust the tick schedule, which differs for a sole member."""
        self._owner.driver.set_alone(self.is_alone)

    def gossip(self, data: bytes) -> None:
        """Broadcast gossip, which does not wait for log entries to be durable."""
        for node in sorted(self.otherNodes, key=lambda node: str(node.id)):
            self._gate.send(node, {"type": "gossip", "term": self.raftCurrentTerm, "gossip": data})

    @property
    def first_index(self) -> int:
        return self._journal.first_index

    @property
    def skips(self) -> Mapping[int, str]:
        return self._journal.skips

    def skip(self, index: int, at_ms: int, reason: str) -> bool:
        """Mark an entry to be skipped. Return False if it is absent or already applied."""
        journal = self._journal
        begun = self.raftLastApplied + (self._unfinished_apply is not None)
        if not max(begun + 1, journal.first_index) <= index <= journal.last_index:
            return False
        journal.skip(index, at_ms, reason)
        return True

    def request_campaign(self, to_replica_id: str) -> bool:
        return self.send_timeout_now(to_replica_id)

    def send_message(self, replica_id: str, message: dict[str, Any]) -> bool:
        node = next((node for node in self.otherNodes if node.id == replica_id), None)
        return node is not None and bool(self._SyncObj__transport.send(node, message))

    def handle_other(self, node: Peer, message: dict[str, Any]) -> None:
        """Offer the message to the service's listeners first."""
        if not self._owner.dispatch_message(node.id, message):
            super().handle_other(node, message)

    def close(self) -> None:
        """Close the connections and the WAL."""
        self.discard_spool()
        self.destroy()

    def annotate_outgoing(self, message: dict[str, Any]) -> dict[str, Any]:
        """Add the incarnation to responses, and the read round and cluster time to appends."""
        kind = message.get("type")
        if kind in RESPONSE_TYPES:
            return {**message, "inc": self._journal.incarnation}
        if kind != "append_entries":
            return message
        message = {**message, "round": self._round}
        at_ms = self._owner.get_cluster_time(self.term) if self.is_ready_leader else 0
        return {**message, "at_ms": at_ms} if at_ms else message

    def _SyncObj__onMessageReceived(self, node: Peer, message: dict[str, Any]) -> None:  # noqa: N802
        """Extract gossip and cluster time, then dispatch. Forwarded commands are unsupported."""
        if message["type"] == "gossip":
            if node in self.otherNodes:
                self._owner.hooks.on_gossip(str(node.id), message["gossip"])
            return
        if (
            message["type"] == "append_entries"
            and message["term"] >= self.raftCurrentTerm
            and "at_ms" in message
        ):
            self._owner.on_cluster_time(message["at_ms"])
        self.handle(node, message)

    def now(self) -> float:
        seconds: float = _SYNCOBJ.monotonicTime()
        return seconds

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802
        """Draw the election timeout from the injected `Rng`, so simulations are repeatable."""
        low, high = self.conf.raftMinTimeout, self.conf.raftMaxTimeout
        return float(low + (high - low) * self._owner.rng.random())

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        self.flush_proposals()

    def reject_proposals(
        self, callbacks: Sequence[Callable[[Any, Exception | None], None]]
    ) -> None:
        """Fail proposals that pysyncobj would have forwarded to the leader."""
        for callback in callbacks:
            callback(None, self._owner.not_leader_error())

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        """Apply committed, durable entries until `APPLY_SECONDS` have passed."""
        if self.is_paused or self._unfinished_apply:
            return False
        journal, applied = self._journal, self._SyncObj__raftLastApplied
        # The event store must never hold an entry that the WAL could still lose.
        ready = min(self._SyncObj__raftCommitIndex, journal.durable_index)
        if ready <= applied:
            return False
        now = self._owner.clock.monotonic
        until = now() + APPLY_SECONDS
        may_apply = self._owner.hooks.may_apply
        for command, index, term in journal.entries_after(applied, ready):
            self._is_apply_blocked = not may_apply(index)
            if self._is_apply_blocked:
                break
            applied += 1
            assert index == applied, "an unapplied entry is missing from the log"
            if len(command) >= LARGE_ENTRY_BYTES and self._SyncObj__raftState == LEADER:
                self.broadcast_commit()
            result = self._apply_entry(index, command)
            if isinstance(result, asyncio.Future):
                self._unfinished_apply = result
                result.add_done_callback(partial(self._on_apply_finished, index, term))
                break
            self._mark_applied(index, term, result)
            if now() > until:
                break
        return False

    def _on_apply_finished(self, index: int, term: int, future: asyncio.Future[object]) -> None:
        """Complete an entry that took several event loop iterations to apply."""
        if future.cancelled():  # The event loop is shutting down.
            return
        if isinstance(error := future.exception(), Exception):
            self._owner.fail(error)
            return
        self._unfinished_apply = None
        self._mark_applied(index, term, future.result())
        self._owner.driver.schedule_tick()

    def _mark_applied(self, index: int, term: int, result: object) -> None:
        self._SyncObj__raftLastApplied = index
        for proposed_term, callback in self._SyncObj__commandsWaitingCommit.pop(index, ()):
            if proposed_term == term:
                callback(result, None)
            else:
                callback(None, _outcome_unknown())

    def _can_accept_entries(self) -> bool:
        """Bound the backlog of committed entries while the service is blocked or busy."""
        unapplied = self._SyncObj__raftCommitIndex - self._SyncObj__raftLastApplied
        if not (self._is_apply_blocked or self._unfinished_apply) or unapplied <= 0:
            return True
        timing, commit = self._owner.timing, self._SyncObj__raftCommitIndex
        first = self._journal.find_tail_start(
            commit, timing.unapplied_entries_max, timing.unapplied_bytes_max
        )
        return first <= self._SyncObj__raftLastApplied + 1

    def _apply_entry(self, index: int, command: bytes) -> object:
        """Apply a proposal, a configuration or a no-op. Any other type means corruption."""
        kind = command[0]
        if kind == _REGULAR:
            skips = self._journal.skips
            handler = (
                self._owner.hooks.skip if skips and index in skips else self._owner.apply_entry
            )
            return handler(index, command[1:])
        if kind == MEMBERSHIP[0]:
            self.disconnect_removed_peers()
            return index
        if kind != pysyncobj.syncobj._COMMAND_TYPE.NO_OP:
            raise DataDirectoryError(f"entry {index} of the Raft log has unknown type {kind}")
        return None

    def _fail_proposals_through(self, index: int) -> None:
        waiting = self._SyncObj__commandsWaitingCommit
        for pending_index in [pending_index for pending_index in waiting if pending_index <= index]:
            for _, callback in waiting.pop(pending_index):
                callback(None, _outcome_unknown())

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """Disable pysyncobj's in-place compaction, which can lose writes. See `compact`."""


def _identity(peer: Peer) -> Peer:
    """Serve as pysyncobj's node factory, leaving a `Peer` unwrapped."""
    return peer


def _outcome_unknown() -> OutcomeUnknown:
    return OutcomeUnknown("the entry may have been overwritten by another leader")


def _build_conf(timing: Timing) -> SyncObjConf:
    """Configure pysyncobj with its unused features turned off."""
    return SyncObjConf(
        autoTick=False,
        journalFile=None,
        fullDumpFile=None,
        useFork=False,
        dynamicMembershipChange=False,
        commandsWaitLeader=False,
        appendEntriesPeriod=timing.heartbeat_ms / 1000,
        raftMinTimeout=timing.election_min_ms / 1000,
        raftMaxTimeout=timing.election_max_ms / 1000,
        # Only pysyncobj's own transport uses it, but it must cover the election timeout.
        connectionTimeout=timing.election_max_ms / 1000,
        # In pysyncobj, an entry larger than a batch stalls the follower.
        appendEntriesBatchSizeBytes=timing.entry_bytes_max + 2,
        appendEntriesUseBatch=True,
    )
