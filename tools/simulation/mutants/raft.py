"""Patches that remove a Raft rule, whether ours or pysyncobj's. registry.py names them."""

from typing import Any

from raftalloc.raft.protocol.adapter import Adapter, LogView
from raftalloc.raft.protocol.configurations import Configurations
from raftalloc.raft.protocol.core import RaftCore
from raftalloc.raft.protocol.election import Election
from raftalloc.raft.protocol.follower import Follower
from raftalloc.raft.wal.journal import Journal

LIBRARY_TYPES = ("append_entries", "next_node_idx", "request_vote", "response_vote", "pre_vote")
_ACTIVATE = Configurations._activate
_BUILD_CONF = Adapter._build_conf
_DURABLE_ENTRY = Journal.durable_entry
_FROM_PREVIOUS = LogView.from_previous
_HANDLE = RaftCore.handle
_ON_APPEND = Follower.on_append
_ON_VOTE_REQUEST = Election.on_vote_request
_SET_PEERS = Adapter.set_peers
_SKIP_HELD = Follower._skip_held_entries
_TICK = Adapter.tick


def handle_unchecked(self: Any, node: Any, message: Any) -> None:
    """Give the library the messages as they arrive, and snapshot chunks in its own format."""
    if message["type"] == "snapshot_chunk":
        message = message | {"type": "append_entries", "serialized": None}
    if message["type"] not in LIBRARY_TYPES:
        _HANDLE(self, node, message)
    elif response := self.raft.receive(node, message):
        self.gate.send(node, {"term": self.raft.term} | response)


def show_any_suffix(self: Any, index: int) -> Any:
    """Let the library see, and so truncate, whatever follows the previous entry."""
    self.shows_suffix = index < self.journal.last_index
    return _FROM_PREVIOUS(self, index)


def keep_conflicts(self: Any, previous: Any, entries: Any) -> Any:
    """Treat an entry as present if the log has any entry at its index."""
    term_at = self._journal.term_at
    entries = [
        (command, index, term if term_at(index) < 0 else term_at(index))
        for command, index, term in entries
    ]
    return _SKIP_HELD(self, previous, entries)


def accept_any_previous_term(self: Any, node: Any, message: Any) -> None:
    _ON_APPEND(self, node, message | {"prevLogTerm": self._journal.term_at(message["prevLogIdx"])})


def rewind(self: Any, node: Any, next_index: int, *, success: bool) -> None:
    """Behave like pysyncobj, except that a successful response can also rewind progress."""
    self._raft.responded_at[node] = self._raft.now()
    if success:
        self._raft.match_index[node] = next_index - 1
    self._raft.next_index[node] = next_index


def vote_in_memory(self: Any, node: Any, message: Any) -> None:
    log = self._raft._library.log
    record = log.setCurrentTerm
    log.setCurrentTerm = lambda term, vote: None if vote else record(term, vote)
    try:
        _ON_VOTE_REQUEST(self, node, message)
    finally:
        log.setCurrentTerm = record


def vote_again(self: Any, node: Any, message: Any) -> None:
    self._raft._library._SyncObj__votedForNodeId = None
    _ON_VOTE_REQUEST(self, node, message)


def vote_for_any_log(self: Any, node: Any, message: Any) -> None:
    _ON_VOTE_REQUEST(self, node, message | {"last_log_term": message["term"]})


def read_unsynced(self: Any, index: int) -> Any:
    return [self[index - self.first_index]]


def read_as_current_term(self: Any, index: int) -> Any:
    term = self.getCurrentTerm()
    return [(command, index, term) for command, _, _ in _DURABLE_ENTRY(self, index)]


def commit_alone(self: Any) -> None:
    if self.is_leader:
        self.commit_index = self._journal.last_index
    _TICK(self)


def default_fallback_timeout(self: Any) -> Any:
    conf = _BUILD_CONF(self)
    conf.leaderFallbackTimeout = type(conf)().leaderFallbackTimeout
    return conf


def count_learners(self: Any, voters: Any, learners: Any, *, votes: bool) -> None:
    _SET_PEERS(self, [*voters, *learners], [], votes=votes)


def count_self(self: Any, voters: Any, learners: Any, *, votes: bool) -> None:
    _SET_PEERS(self, voters, learners, votes=True)


def activate_committed(self: Any) -> None:
    history = self._history
    self._history = [each for each in history if each[0] <= self._raft.commit_index] or history[:1]
    _ACTIVATE(self)
    self._history = history
