"""The typed interface to pysyncobj, and the only module that uses the library's private names.

The library's own tick, message handler, send loop and apply loop run the protocol. It has few
extension points, so `_HookedSyncObj` overrides private methods to call `Hooks`, and `Adapter`
exposes its variables and operations. A name `_SyncObj__x` is the library's private `__x`.
`version_check` pins the source that this module depends on.
"""

import _socket
import socket
import sys
from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

import pysyncobj.syncobj as library
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf
from pysyncobj.version import VERSION

from raftalloc.raft.membership import Peer
from raftalloc.raft.protocol import version_check

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftalloc.raft.config import Timing
    from raftalloc.raft.protocol.durability_gate import DurabilityGate
    from raftalloc.raft.transport.base import Message
    from raftalloc.raft.wal.journal import Journal
    from raftalloc.raft.wal.log_state import Entry

    Subscriber = Callable[[object, int], None]
    """Receives an entry's result and `SUCCESS`, or None and the reason for a failure."""

# Importing pysyncobj replaces this function, for the whole process, with one that works only on Windows.
socket.inet_ntop = _socket.inet_ntop

FOLLOWER: Final[int] = library._RAFT_STATE.FOLLOWER
CANDIDATE: Final[int] = library._RAFT_STATE.CANDIDATE
LEADER: Final[int] = library._RAFT_STATE.LEADER
REGULAR: Final[int] = library._COMMAND_TYPE.REGULAR
NO_OP: Final[int] = library._COMMAND_TYPE.NO_OP
SUCCESS: Final[int] = FAIL_REASON.SUCCESS
QUEUE_FULL: Final[int] = FAIL_REASON.QUEUE_FULL
NOT_LEADER: Final[int] = FAIL_REASON.NOT_LEADER
UNKNOWN_OUTCOME: Final[int] = FAIL_REASON.UNKNOWN_OUTCOME

PROPOSALS_MAX: Final = 100_000
"""Maximum number of proposals waiting for a tick."""
_ABSENT_VOTER: Final = Peer("")
"""Cancels this replica's own vote, which the library always counts, by never responding.

With it, the library's test `1 + votes > (voters + 2) / 2` is exactly `votes > voters / 2`.
"""


@dataclass(frozen=True, slots=True)
class Hooks:
    """The calls that the library makes into the rest of the protocol.

    Attributes:
        on_message: Receives every message, and decides which reach the library.
        on_disconnected: The connection to a peer has closed.
        on_election_timeout: Returns whether the library may campaign now.
        broadcast: Entries or heartbeats are due. Calls `Adapter.send_entries`.
        read_batch: Returns the entries for one message, from an index on.
        send_append: Sends an AppendEntries message that the library has built.
        apply_committed: Entries may be ready. Calls `Adapter.apply_next` for each.
        execute: Applies one command and returns its result.
    """

    on_message: Callable[[Peer, Message], None]
    on_disconnected: Callable[[Peer], None]
    on_election_timeout: Callable[[], bool]
    broadcast: Callable[[], None]
    read_batch: Callable[[int], list[Entry]]
    send_append: Callable[[Peer, Message], None]
    apply_committed: Callable[[], None]
    execute: Callable[[bytes], object]


def _variable(name: str) -> Any:
    """Expose a variable of the library. Reading it runs no Python code, since that is frequent."""

    def assign(adapter: Adapter, value: object) -> None:
        setattr(adapter._library, name, value)

    return property(attrgetter(f"_library.{name}"), assign)


class Adapter:
    """One replica's Raft variables and the library's operations on them.

    Attributes:
        connected: The peers with an open connection.
        match_index, next_index, responded_at: The leader's view of each peer.
        queued_proposals: The number of proposals that wait for a tick.
    """

    def __init__(
        self,
        self_node: Peer,
        journal: Journal,
        transport: DurabilityGate,
        timing: Timing,
        random: Callable[[], float],
    ) -> None:
        """Start as a follower without peers. Call `attach` before anything else runs."""
        version_check.check_version(VERSION)
        self.self_node = self_node
        self.heartbeat_seconds = timing.heartbeat_ms / 1000
        self.election_min_seconds = timing.election_min_ms / 1000
        self.election_max_seconds = timing.election_max_ms / 1000
        self.queued_proposals = 0
        self._journal = journal
        self._random = random
        self._outbox = _Outbox(transport)
        self._library = raft = _HookedSyncObj(self, self._build_conf(), transport)
        # The constructor has started an in-memory journal. Continue from the WAL instead.
        if not len(journal):
            journal.add(bytes([NO_OP]), 1, 0)
        raft._SyncObj__raftLog = raft.log = LogView(journal)
        raft._SyncObj__raftCurrentTerm = max(journal.getCurrentTerm(), journal[-1][2])
        raft._SyncObj__votedForNodeId = journal.getVotedForNodeId()
        raft._SyncObj__transport = self._outbox
        raft._poller = _NoPoller()
        self.connected: set[Peer] = raft._SyncObj__connectedNodes
        self.match_index: dict[Peer, int] = raft._SyncObj__raftMatchIndex
        self.next_index: dict[Peer, int] = raft._SyncObj__raftNextIndex
        self.responded_at: dict[Peer, float] = raft._SyncObj__lastResponseTime
        self._subscribers: dict[int, list[tuple[int, Subscriber]]] = (
            raft._SyncObj__commandsWaitingCommit
        )

    def _build_conf(self) -> SyncObjConf:
        return SyncObjConf(
            autoTick=False,
            useFork=False,
            dynamicMembershipChange=False,
            commandsWaitLeader=False,
            commandsQueueSize=PROPOSALS_MAX,
            appendEntriesPeriod=self.heartbeat_seconds,
            raftMinTimeout=self.election_min_seconds,
            raftMaxTimeout=self.election_max_seconds,
            leaderFallbackTimeout=self.election_max_seconds,
            # Only the library's own transport uses it, but it must cover the election timeout.
            connectionTimeout=self.election_max_seconds,
            # The library pickles an entry of this size (A4). `Hooks.read_batch` limits messages.
            appendEntriesBatchSizeBytes=sys.maxsize,
            appendEntriesUseBatch=True,
            onStateChanged=self._on_role_changed,
        )

    def attach(self, hooks: Hooks) -> None:
        """Connect the library to the objects that were built on this adapter."""
        self._library.hooks = hooks
        self._outbox.send_append = hooks.send_append

    def close(self) -> None:
        """Close the transport and the WAL."""
        self._library.destroy()

    # Variables

    role: int = _variable("_SyncObj__raftState")
    """`FOLLOWER`, `CANDIDATE` or `LEADER`."""
    term: int = _variable("_SyncObj__raftCurrentTerm")
    leader: Peer | None = _variable("_SyncObj__raftLeader")
    """The last known leader of this term, which may have failed since."""
    commit_index: int = _variable("_SyncObj__raftCommitIndex")
    applied_index: int = _variable("_SyncObj__raftLastApplied")
    election_deadline: float = _variable("_SyncObj__raftElectionDeadline")
    is_taking_over: bool = _variable("_SyncObj__transferInProgress")
    """Whether the leader has asked this replica to campaign."""

    @property
    def is_leader(self) -> bool:
        return self._library._SyncObj__raftState == LEADER

    @property
    def is_ready_leader(self) -> bool:
        """Whether this replica is the leader and has applied its term's no-op entry."""
        raft = self._library
        return (
            raft._SyncObj__raftState == LEADER
            and raft._SyncObj__raftLastApplied >= raft._SyncObj__noopIDx
        )

    @property
    def due_at(self) -> float:
        """The time of the next heartbeat or election."""
        raft = self._library
        if raft._SyncObj__raftState == LEADER:
            return raft._SyncObj__newAppendEntriesTime
        return raft._SyncObj__raftElectionDeadline

    def now(self) -> float:
        """Return the library's monotonic time in seconds."""
        seconds: float = library.monotonicTime()
        return seconds

    def set_peers(self, voters: Iterable[Peer], learners: Iterable[Peer], *, votes: bool) -> None:
        """Set the other members, and whether this replica `votes`.

        Learners are the library's read-only nodes, which receive entries but do not count.
        """
        raft = self._library
        if raft._SyncObj__raftState == CANDIDATE:
            self.step_down()  # the votes counted so far are those of the previous voters
        raft._SyncObj__otherNodes = set(voters)
        raft._SyncObj__readonlyNodes = set(learners)
        if not votes:
            raft._SyncObj__otherNodes.add(_ABSENT_VOTER)
            self.match_index[_ABSENT_VOTER] = 0
            self.responded_at[_ABSENT_VOTER] = float("-inf")

    # The tick and the message handler

    def tick(self) -> None:
        """Campaign, commit, check the quorum, apply, send heartbeats and append proposals."""
        self._library._onTick()

    def receive(self, node: Peer, message: Message) -> Message | None:
        """Run the library's handler and return its response, unsent.

        Some fields of an AppendEntries message make it unpickle: use `append_entries` for these.
        """
        outbox = self._outbox
        outbox.response = None
        _handle_message(self._library, node, message)
        return outbox.response

    # Elections

    def draw_election_timeout(self) -> float:
        """Draw from the injected generator, so that simulations are repeatable."""
        low = self.election_min_seconds
        high = self.election_max_seconds
        return low + (high - low) * self._random()

    def reset_election_timeout(self) -> None:
        self.election_deadline = self.now() + self.draw_election_timeout()

    def decline_election(self) -> None:
        """Wait for another election timeout, even if the leader has asked for a campaign."""
        self.is_taking_over = False
        self.reset_election_timeout()

    def observe_term(self, term: int) -> bool:
        """Step down if `term` is higher than ours, then return whether it is the current term."""
        if term > self.term:
            self._library._SyncObj__setCurrentTerm(term, None)
            self.step_down()
        return term == self.term

    def step_down(self) -> None:
        """Become a follower that knows no leader."""
        self._library._SyncObj__setState(FOLLOWER)
        self.leader = None

    def _on_role_changed(self, old: int, _new: int) -> None:
        if old == LEADER:
            # A leader's timer has long expired, and the library does not restart it.
            self.reset_election_timeout()

    def transfer_leadership(self, node: Peer) -> bool:
        """Ask a voter to campaign. Return False unless it is connected and has the whole log."""
        if node not in self.connected:
            return False
        reasons: list[int] = []
        self._library.transferLeadership(node, lambda _result, reason: reasons.append(reason))
        return reasons == [SUCCESS]

    # Replication

    def follow(self, leader: Peer, term: int) -> None:
        """Accept the leader of a term that is at least ours, leaving the log as it is."""
        self.receive(leader, {"type": "append_entries", "term": term, "commit_index": 0})

    def append_entries(
        self,
        leader: Peer,
        term: int,
        previous: tuple[int, int],
        entries: Sequence[Entry],
        *,
        commit_index: int,
        truncate: bool,
    ) -> Message:
        """Follow `leader` and, if the log has the `previous` (index, term), append and commit.

        Entries after `previous` are discarded only with `truncate`. Returns the unsent response.
        """
        self._library.log.shows_suffix = truncate
        response = self.receive(
            leader,
            {
                "type": "append_entries",
                "term": term,
                "commit_index": commit_index,
                "prevLogIdx": previous[0],
                "prevLogTerm": previous[1],
                "entries": entries,
            },
        )
        assert response is not None, "the library ignores a leader of an earlier term"
        return response

    def send_entries(self, recipients: set[Peer], *, is_broadcast: bool) -> None:
        """Send each recipient its missing entries or a heartbeat, until it leaves the set.

        No recipient may need compacted entries. A broadcast restarts the heartbeat timer.
        """
        raft = self._library
        heartbeat_at = raft._SyncObj__newAppendEntriesTime
        # The library sends to a node for as long as it is connected.
        raft._SyncObj__connectedNodes = recipients
        try:
            _send_append_entries(raft)
        finally:
            raft._SyncObj__connectedNodes = self.connected
        if not is_broadcast:
            raft._SyncObj__newAppendEntriesTime = heartbeat_at

    def broadcast_by(self, at: float) -> None:
        """Bring the heartbeat timer forward."""
        raft = self._library
        raft._SyncObj__newAppendEntriesTime = min(raft._SyncObj__newAppendEntriesTime, at)

    # Proposals and applying

    def propose(self, entry: bytes, subscriber: Subscriber) -> None:
        """Queue a proposal for `flush_proposals` or the next tick."""
        self._library._applyCommand(entry, subscriber, REGULAR)
        self.queued_proposals = min(self.queued_proposals + 1, PROPOSALS_MAX)

    def flush_proposals(self) -> None:
        """Append and broadcast the queued proposals. The library would forward them (S16)."""
        raft = self._library
        if raft._SyncObj__raftState == LEADER:
            before = self._journal.last_index
            _append_proposals(raft)
            self.queued_proposals -= self._journal.last_index - before
            raft.hooks.broadcast()
            return
        while self.queued_proposals:
            self.queued_proposals -= 1
            _, subscriber = raft._SyncObj__commandsQueue.get_nowait()
            subscriber(None, NOT_LEADER)

    def subscribe(self, index: int, subscriber: Subscriber) -> None:
        """Report the outcome of an entry that this leader appended without `propose`."""
        self._subscribers[index].append((self.term, subscriber))

    def abandon_subscribers(self, last_index: int) -> None:
        """Report an unknown outcome for the entries up to `last_index`."""
        for index in [index for index in self._subscribers if index <= last_index]:
            for _, subscriber in self._subscribers.pop(index):
                subscriber(None, UNKNOWN_OUTCOME)

    def apply_next(self) -> None:
        """Execute the next entry, if committed and durable, and notify its subscribers."""
        _apply_entries(self._library)


class LogView:
    """The WAL as the library expects it: a list that starts with the last compacted entry.

    Attributes:
        shows_suffix: Whether `from_previous` reveals that more entries follow.
    """

    def __init__(self, journal: Journal) -> None:
        self.journal = journal
        self.shows_suffix = False
        self.add = journal.add
        self.setCurrentTerm = journal.setCurrentTerm
        self.setRaftCommitIndex = journal.setRaftCommitIndex
        self.onOneSecondTimer = journal.onOneSecondTimer
        self._destroy = journal.close

    def __getitem__(self, position: int) -> Entry:
        """Return the first (0) or the last (-1) entry."""
        journal = self.journal
        return journal[-1] if position else self._without_command(journal.first_index - 1)

    def deleteEntriesFrom(self, position: int) -> None:  # noqa: N802
        self.journal.deleteEntriesFrom(position - 1)

    def from_previous(self, index: int) -> list[Entry]:
        """Return the entry for a consistency check. The library truncates if another follows (S2)."""
        entry = self._without_command(index)
        if entry[2] < 0:
            return []
        return [entry, self._without_command(index + 1)] if self.shows_suffix else [entry]

    def _without_command(self, index: int) -> Entry:
        return b"", index, self.journal.term_at(index)


class _Outbox:
    """The library's transport, which diverts the messages that need more work before sending."""

    ready = True
    send_append: Callable[[Peer, Message], None]

    def __init__(self, transport: DurabilityGate) -> None:
        self._transport = transport
        self.destroy = transport.destroy
        self.response: Message | None = None

    def send(self, node: Peer, message: Message) -> None:
        kind = message["type"]
        if kind == "append_entries":
            self.send_append(node, message)
        elif kind in ("next_node_idx", "response_vote"):
            self.response = message
        elif node is not _ABSENT_VOTER:
            self._transport.send(node, message)


class _NoPoller:
    """Saves a system call per tick: the event loop watches the sockets."""

    def poll(self, _seconds: float) -> None:
        """Return at once."""


_handle_message: Final = SyncObj._SyncObj__onMessageReceived
_send_append_entries: Final = SyncObj._SyncObj__sendAppendEntries
_append_proposals: Final = SyncObj._checkCommandsToApply
_apply_entries: Final = SyncObj._SyncObj__applyLogEntries


class _HookedSyncObj(SyncObj):
    """Diverts the library's internal calls to `Hooks`, most of which lead back to the originals."""

    hooks: Hooks
    log: LogView
    _SyncObj__raftState: int
    _SyncObj__raftCommitIndex: int
    _SyncObj__raftLastApplied: int
    _SyncObj__noopIDx: int
    _SyncObj__raftElectionDeadline: float
    _SyncObj__newAppendEntriesTime: float

    def __init__(self, adapter: Adapter, conf: SyncObjConf, transport: DurabilityGate) -> None:
        self._adapter = adapter
        super().__init__(
            adapter.self_node, [], conf=conf, nodeClass=lambda peer: peer, transport=transport
        )

    def _SyncObj__onMessageReceived(self, node: Peer, message: Message) -> None:  # noqa: N802
        self.hooks.on_message(node, message)

    def _SyncObj__onNodeDisconnected(self, node: Peer) -> None:  # noqa: N802
        super()._SyncObj__onNodeDisconnected(node)
        self._adapter.connected.discard(node)  # a different set during `send_entries`
        self.hooks.on_disconnected(node)

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802
        return self._adapter.draw_election_timeout()

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        """The library's last condition for campaigning, checked once the timeout has expired."""
        return self.hooks.on_election_timeout()

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        self.hooks.broadcast()

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        if self._adapter.queued_proposals:
            self._adapter.flush_proposals()

    def _SyncObj__applyLogEntries(self) -> None:  # noqa: N802
        if self._SyncObj__raftCommitIndex > self._SyncObj__raftLastApplied:
            self.hooks.apply_committed()

    def _SyncObj__doApplyCommand(self, command: bytes) -> object:  # noqa: N802
        """Replace the library's pickled method calls."""
        return self.hooks.execute(command)

    def _SyncObj__getEntries(  # noqa: N802
        self, first: int, count: int | None = None, bytes_max: int | None = None
    ) -> list[Entry]:
        """Serve the library's three kinds of read, which differ in their arguments."""
        if count is not None:  # to commit or apply: the library never waits for a sync (S5)
            return self.log.journal.durable_entry(first)
        if bytes_max is not None:  # to send
            return self.hooks.read_batch(first)
        return self.log.from_previous(first)

    def _SyncObj__getCurrentLogIndex(self) -> int:  # noqa: N802
        """Shorten the library's most frequent call."""
        return self.log.journal.last_index

    def _SyncObj__getPrevLogIndexTerm(self, index: int) -> tuple[int, int]:  # noqa: N802
        """Include entries that are not durable yet, unlike a read with a count."""
        return index - 1, self.log.journal.term_at(index - 1)

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """Disable the library's pickled snapshots. See `SnapshotSender.compact`."""
