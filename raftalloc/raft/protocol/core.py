"""Connects the parts of the protocol, routes messages to them and decides when to tick.

Committing one entry wakes each replica several times, so every wake-up does only the work on the
critical path. A follower starts its disk write before applying anything. A response that completes
a majority commits, applies and notifies callers in the same callback.

A leader appends a proposal at once, unless it is writing its log or a tick is due. The next tick then
appends all that have arrived. Gossip and the incident log run in a tick only if the role, term, leader or
connections have changed, or the periodic upkeep is due.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.raft.protocol.adapter import CANDIDATE, FOLLOWER, LEADER, Adapter, Hooks
from raftalloc.raft.protocol.applier import Applier
from raftalloc.raft.protocol.bootstrap import GREETING, Bootstrap
from raftalloc.raft.protocol.conf_change import ConfChanger
from raftalloc.raft.protocol.configurations import RESPONSE_TYPES, Configurations
from raftalloc.raft.protocol.durability_gate import DurabilityGate
from raftalloc.raft.protocol.election import Election
from raftalloc.raft.protocol.follower import Follower
from raftalloc.raft.protocol.interim_leader import InterimLeader
from raftalloc.raft.protocol.lag import LagMeter
from raftalloc.raft.protocol.read_index import ReadIndex
from raftalloc.raft.protocol.replication import Replicator
from raftalloc.raft.protocol.snapshot_install import SnapshotReceiver
from raftalloc.raft.protocol.snapshot_send import SnapshotSender
from raftalloc.raft.protocol.successors import Successors
from raftalloc.raft.wal.sync_meter import SyncMeter

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftalloc.raft.membership import Configuration, Peer
    from raftalloc.raft.protocol.applier import ResultCallback
    from raftalloc.raft.protocol.host import Host
    from raftalloc.raft.transport.base import Message, Transport
    from raftalloc.raft.wal.journal import Journal

UPKEEP_SECONDS: Final = 0.01
"""Minimum interval between the checks that no caller waits for."""
DEADLINE_SLACK_SECONDS: Final = 0.001
GRACE_HEARTBEATS: Final = 4
"""Heartbeat intervals to wait for peers after a local stall before acting on a timeout."""
DISRUPTIVE_TYPES: Final = ("append_entries", "request_vote", "snapshot_chunk")
"""Requests that can depose a leader."""
_ROLE_NAMES: Final = {FOLLOWER: "follower", CANDIDATE: "candidate", LEADER: "leader"}


class RaftCore:
    """The synchronous Raft state machine of one replica."""

    def __init__(
        self,
        self_node: Peer,
        peers: Iterable[Peer],
        journal: Journal,
        transport: Transport,
        host: Host,
    ) -> None:
        """Recover from the WAL. Raises `DataDirectoryError` if the state does not fit it."""
        is_legacy_log = journal.ensure_incarnation()
        self._host = host
        self._upkeep_at = 0.0
        self.journal = journal
        journal.syncs = SyncMeter(host.clock.monotonic)
        self.gate = gate = DurabilityGate(transport, journal)
        self.raft = raft = Adapter(self_node, journal, gate, host.timing, host.rng.random)
        self.configurations = configurations = Configurations(raft, journal, gate, host, peers)
        self.bootstrap = Bootstrap(raft, journal, gate, configurations, host.initial_members)
        self.reads = ReadIndex(raft, configurations, host.not_leader_error)
        self.snapshot_sender = SnapshotSender(raft, journal, gate, host, configurations)
        self.replicator = replicator = Replicator(
            raft,
            journal,
            gate,
            configurations=configurations,
            reads=self.reads,
            snapshots=self.snapshot_sender,
        )
        self.lag = lag = LagMeter(raft, journal.syncs)
        self.successors = successors = Successors(raft, configurations, journal.syncs, host)
        self.conf_changer = ConfChanger(raft, journal, configurations, replicator, successors)
        self.applier = applier = Applier(raft, journal, host, configurations, replicator)
        self.interim_leader = InterimLeader(raft, journal, applier, lag, successors)
        self.election = election = Election(
            raft, journal, gate, configurations, self.interim_leader.may_lead
        )
        self.follower = Follower(
            raft,
            journal,
            gate,
            configurations=configurations,
            election=election,
            applier=applier,
            lag=lag,
            host=host,
        )
        self.snapshot_receiver = SnapshotReceiver(
            raft,
            journal,
            gate,
            host,
            configurations=configurations,
            election=election,
            applier=applier,
        )
        self._handlers = self._connect()
        self.snapshot_receiver.recover_state()
        lag.on_recovered()
        configurations.load()
        if is_legacy_log:
            self.bootstrap.adopt_initial_members()

    def _connect(self) -> dict[str, Callable[[Peer, Message], object]]:
        """Install the callbacks of the library and the WAL, and return the message handlers."""
        self.raft.attach(
            Hooks(
                on_message=self.handle,
                on_disconnected=self._on_disconnected,
                on_election_timeout=self.election.on_timeout,
                broadcast=self.replicator.broadcast,
                read_batch=self.replicator.read_batch,
                send_append=self.replicator.send_append,
                apply_committed=self.applier.apply_committed,
                execute=self.applier.execute,
            )
        )
        self.journal.on_durable = self._on_durable
        self.journal.on_fatal = self._host.fail
        return {
            "append_entries": self._on_append,
            "next_node_idx": self._on_append_response,
            "pre_vote": self._on_pre_vote_request,
            "pre_vote_answer": self.election.on_pre_vote_response,
            "request_vote": self.election.on_vote_request,
            "response_vote": self.election.on_vote_response,
            "timeout_now": self.raft.receive,
            "snapshot_chunk": self._on_snapshot_chunk,
            "snapshot_answer": self.replicator.on_snapshot_response,
            "gossip": self._on_gossip,
            GREETING: self.bootstrap.on_greeting,
        }

    def close(self) -> None:
        """Close the connections and the WAL."""
        self.snapshot_receiver.discard_spool()
        self.raft.close()

    # Status

    @property
    def role(self) -> str:
        return _ROLE_NAMES[self.raft.role]

    @property
    def leader_id(self) -> str:
        """The last known leader of this term, or empty."""
        leader = self.raft.leader
        return "" if leader is None else leader.id

    @property
    def is_alone(self) -> bool:
        """Whether this replica knows no other member."""
        return not self.configurations.peers

    def explain_step_down(self, led_term: int) -> str:
        """Return why this replica has just stopped leading."""
        if self.raft.term > led_term:
            return "another replica began an election"
        if self.election.is_disk_hung():
            return "its disk hangs"
        if self.applier.needed_snapshot_index or self.lag.is_behind():
            return "its state is behind its log"
        return "a majority stopped responding"

    def progress(self) -> dict[str, tuple[int, float]]:
        """Return (match index, seconds since last response) for each peer."""
        raft = self.raft
        now = self.raft.now()
        return {
            name: (raft.match_index[node], now - raft.responded_at[node])
            for name, node in self.configurations.peers.items()
        }

    # Requests

    def campaign_now(self) -> None:
        """Expire the election timeout."""
        self.raft.election_deadline = 0
        self._host.driver.schedule_tick()

    def append_proposals(self) -> None:
        """Append and send the queued proposals, and start their WAL sync."""
        self.raft.flush_proposals()
        self.journal.sync()

    def propose_conf_change(
        self, change: Callable[[Configuration], Configuration], callback: ResultCallback
    ) -> int:
        """Append a configuration and return its index. Raises `Rejected` or `InvalidRequest`."""
        index = self.conf_changer.propose(change(self.configurations.members))
        self.applier.subscribe(index, callback)
        return index

    def gossip(self, data: bytes) -> None:
        """Broadcast gossip, which does not wait for log entries to be durable."""
        for node in self.configurations.peers.values():
            self.gate.send(node, {"type": "gossip", "term": self.raft.term, "gossip": data})

    def send_message(self, replica_id: str, message: Message) -> bool:
        """Send a service message. Return False if it was dropped."""
        node = self.configurations.peers.get(replica_id)
        return node is not None and self.gate.send(node, message)

    # Messages

    def handle(self, node: Peer, message: Message) -> None:
        """Dispatch a peer's message. Unknown types go to the service, never to the library."""
        kind = message["type"]
        if kind in RESPONSE_TYPES:
            if not self.configurations.accept_response(node, message):
                return
        elif kind in DISRUPTIVE_TYPES and self._is_disruptive(node):
            return
        handler = self._handlers.get(kind)
        if handler is None:
            self._host.dispatch_message(node.id, message)
        else:
            handler(node, message)

    def _is_disruptive(self, node: Peer) -> bool:
        """Detect a non-member's request while a leader is active (Raft dissertation, 4.2.3).

        The sender may be unaware of its removal. If instead it was added by entries that this
        replica lacks, the old leader will soon time out and its requests will be accepted.
        """
        return (
            node not in self.configurations.peers
            and node != self.raft.leader
            and self.election.has_active_leader()
        )

    def _on_append(self, node: Peer, message: Message) -> None:
        if "at_ms" in message and message["term"] >= self.raft.term:
            self._host.on_cluster_time(message["at_ms"])
        self.follower.on_append(node, message)

    def _on_append_response(self, node: Peer, message: Message) -> None:
        self.successors.on_append_response(node, message)
        self.replicator.on_append_response(node, message)

    def _on_snapshot_chunk(self, node: Peer, message: Message) -> None:
        if message["term"] >= self.raft.term:
            self.lag.on_leader_commit(message["commit_index"])
        self.snapshot_receiver.on_chunk(node, message)

    def _on_pre_vote_request(self, node: Peer, message: Message) -> None:
        election = self.election
        election.on_pre_vote_request(node, message)
        if not election.is_up_to_date(message) and not election.has_active_leader():
            self.interim_leader.on_outdated_candidate(message)

    def _on_gossip(self, node: Peer, message: Message) -> None:
        if node in self.configurations.peers:
            self._host.hooks.on_gossip(node.id, message["gossip"])

    def _on_disconnected(self, node: Peer) -> None:
        self.election.on_disconnected(node)
        self._host.driver.schedule_tick()

    def annotate_outgoing(self, message: Message) -> Message:
        """Add the incarnation to responses, and the read round and cluster time to appends."""
        kind = message["type"]
        if kind in RESPONSE_TYPES:
            return {**message, "inc": self.journal.incarnation}
        if kind != "append_entries":
            return message
        message = {**message, "round": self.reads.round}
        if self.raft.is_ready_leader and (at_ms := self._host.get_cluster_time(self.raft.term)):
            message["at_ms"] = at_ms
        return message

    # Ticks

    def tick(self) -> bool:
        """Perform the work that is due and start a WAL sync. Return whether upkeep was due."""
        raft = self.raft
        reads = self.reads
        now = raft.now()
        is_upkeep_due = now >= self._upkeep_at or now >= raft.due_at
        if is_upkeep_due:
            self._upkeep_at = now + UPKEEP_SECONDS
            self.bootstrap.send_greetings()
            self.snapshot_sender.expire_transfers()
        if not raft.is_leader:
            self.election.probe_leader(now)
        raft.tick()
        if is_upkeep_due and raft.is_leader:
            self._review_leadership()
        if reads.pending:
            if reads.needs_round():
                self.replicator.broadcast()
            reads.complete()
        self.journal.sync()
        return is_upkeep_due

    def _review_leadership(self) -> None:
        self.election.check_disk_progress()
        if not self.raft.is_leader:
            return
        if not self.raft.is_ready_leader or self.applier.needed_snapshot_index:
            self.interim_leader.hand_over()
        if self.raft.is_leader and not self.applier.needed_snapshot_index:
            self.conf_changer.reconcile()

    def extend_timeouts(self) -> None:
        """Postpone the election and check-quorum timeouts after a local stall."""
        self.election.postpone(GRACE_HEARTBEATS * self.raft.heartbeat_seconds)

    def on_messages_delivered(self) -> None:
        """Start the WAL sync that the sender is waiting for, then process the consequences."""
        self.journal.sync()
        if self._needs_tick(is_writing=self.journal.is_writing):
            self._host.driver.tick_now()
        elif not (self.raft.is_leader or self.has_pending_work):
            self._host.driver.postpone(self.seconds_until_due)

    def _on_durable(self) -> None:
        self.gate.release()
        self.election.on_durable()
        self.snapshot_receiver.on_durable()
        if self._needs_tick(is_writing=False):
            self._host.driver.tick_now()

    def _needs_tick(self, *, is_writing: bool) -> bool:
        """Return whether waiting for the timer would delay a caller or an election.

        Heartbeats and their responses need no tick. A follower that is writing defers applying
        until the write is durable and acknowledged.
        """
        raft = self.raft
        applier = self.applier
        if applier.is_paused or applier.is_blocked or self.reads.pending or raft.queued_proposals:
            return True
        has_unapplied = raft.commit_index != raft.applied_index
        if raft.is_leader:
            return has_unapplied or self._may_commit() or self.snapshot_sender.is_sending
        if (has_unapplied and not is_writing) or raft.leader is None:
            return True
        # Compare durations: the library's clock drifts away from the event loop's.
        return self._due_at - raft.now() <= self._host.driver.seconds_until_tick

    def _may_commit(self) -> bool:
        """Return whether a majority has the first uncommitted entry on disk."""
        commit = self.raft.commit_index
        return self.journal.durable_index > commit and self.configurations.is_quorum(
            [node for node, match in self.raft.match_index.items() if match > commit]
        )

    @property
    def has_pending_work(self) -> bool:
        """Whether another tick would append or apply entries without any new message."""
        return self.raft.queued_proposals > 0 or self.applier.has_ready_entries

    @property
    def _due_at(self) -> float:
        return min(self.raft.due_at, self.election.probe_at)

    @property
    def seconds_until_due(self) -> float:
        """Seconds until the next heartbeat, probe or election; always positive."""
        # Deadlines are compared strictly, so wake just after them.
        return max(self._due_at - self.raft.now(), 0.0) + DEADLINE_SLACK_SECONDS
