"""The checks around pysyncobj's AppendEntries handler.

The library follows the sender, checks consistency, truncates, appends, commits and builds the
response. `Follower` adds the following, with ids from the package's docstring:

- S1: The commit index stops at the last entry that the message matched against the leader's log.
- S2: The log is truncated only on a conflict, and never at or below the commit index.
- S3: Responses carry the term.
- A3: Log repair skips a whole conflicting term at a time.
- Responses report lag, a slow disk and an unreachable API (`successors`), and a slow sync does not silence them.

`transport.messages` defines the messages. `next_node_idx` is the AppendEntries response.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.errors import DataDirectoryError
from raftalloc.raft.protocol.successors import FASTER_DISK_RATIO
from raftalloc.raft.wal.sync_meter import SLOW_SECONDS

if TYPE_CHECKING:
    from raftalloc.raft.membership import Peer
    from raftalloc.raft.protocol.adapter import Adapter
    from raftalloc.raft.protocol.applier import Applier
    from raftalloc.raft.protocol.configurations import Configurations
    from raftalloc.raft.protocol.durability_gate import DurabilityGate
    from raftalloc.raft.protocol.election import Election
    from raftalloc.raft.protocol.host import Host
    from raftalloc.raft.protocol.lag import LagMeter
    from raftalloc.raft.transport.base import Message
    from raftalloc.raft.wal.journal import Journal
    from raftalloc.raft.wal.log_state import Entry

_LAG_REPORTED_SECONDS: Final = 0.1
"""A smaller lag is the normal distance between two heartbeats."""
_SYNC_REPORTED_SECONDS: Final = SLOW_SECONDS / FASTER_DISK_RATIO
_REPORT_SECONDS_MAX: Final = 86_400


class Follower:
    """Passes the leader's entries to the library and completes its responses."""

    def __init__(
        self,
        raft: Adapter,
        journal: Journal,
        transport: DurabilityGate,
        *,
        configurations: Configurations,
        election: Election,
        applier: Applier,
        lag: LagMeter,
        host: Host,
    ) -> None:
        self._raft = raft
        self._journal = journal
        self._transport = transport
        self._configurations = configurations
        self._election = election
        self._applier = applier
        self._lag = lag
        self._host = host

    def on_append(self, node: Peer, message: Message) -> None:
        """Handle an AppendEntries message and respond."""
        applier = self._applier
        is_full = applier.is_full
        if message["term"] >= self._raft.term:
            self._lag.on_leader_commit(message["commit_index"])
            response = self._append(node, message, [] if is_full else message["entries"])
        else:
            # The term in the response makes the stale leader step down.
            response = {
                "type": "next_node_idx",
                "next_node_idx": self._journal.last_index + 1,
                "reset": True,
                "success": False,
            }
        response["term"], response["round"] = self._raft.term, message.get("round", 0)
        if is_full:
            response["full"] = True
        if applier.is_stateless:
            response["wants"] = applier.needed_snapshot_index
        self._report_health(response)
        if self._is_sync_slow() and message["term"] == self._raft.term:
            self._transport.send_keepalive(node, response)
            if not response["success"]:
                return  # A late copy of the rejection would restart the log repair.
        self._transport.send(node, response)

    def _report_health(self, response: Message) -> None:
        syncs = self._journal.syncs
        lag_seconds = min(self._lag.measure(), _REPORT_SECONDS_MAX)
        if lag_seconds > _LAG_REPORTED_SECONDS:
            response["lag_ms"] = round(1000 * lag_seconds)
        sync_seconds = max(syncs.typical_seconds, syncs.writing_seconds)
        if sync_seconds > _SYNC_REPORTED_SECONDS:
            response["sync_ms"] = round(1000 * sync_seconds)
        if outage_seconds := self._host.hooks.api_outage_seconds():
            response["api_outage_ms"] = round(1000 * outage_seconds)

    def _is_sync_slow(self) -> bool:
        """A hung disk stays silent, so that a leader that cannot commit steps down."""
        is_late = self._journal.syncs.writing_seconds > self._raft.heartbeat_seconds
        return is_late and not self._election.is_disk_hung()

    def _append(self, node: Peer, message: Message, entries: list[Entry]) -> Message:
        previous = message["prevLogIdx"], message["prevLogTerm"]
        assert not entries or entries[0][1] == previous[0] + 1, "entries must follow prevLogIdx"
        truncate = False
        if previous[0] < self._journal.last_index:
            previous, entries = self._skip_held_entries(previous, entries)
            truncate = self._must_truncate(previous, entries)
        response = self._raft.append_entries(
            node,
            message["term"],
            previous,
            entries,
            commit_index=self._limit_commit(message["commit_index"], previous[0] + len(entries)),
            truncate=truncate,
        )
        self._election.on_leader_contact(is_busy=message.get("busy", False))
        if not response["success"]:
            response["next_node_idx"] = self._start_of_conflict(response["next_node_idx"])
            return response
        if truncate:
            self._configurations.on_truncated(previous[0] + 1)
        self._configurations.on_appended(entries)
        return response

    def _skip_held_entries(
        self, previous: tuple[int, int], entries: list[Entry]
    ) -> tuple[tuple[int, int], list[Entry]]:
        """Advance a delayed or repeated message past the entries that the log already has.

        Compacted entries are committed, so they match every leader's log.
        """
        journal = self._journal
        compacted = journal.first_index - 1
        if previous[0] < compacted:
            entries = entries[compacted - previous[0] :]
            previous = compacted, journal.term_at(compacted)
        held = 0
        for _, index, term in entries:
            if journal.term_at(index) != term:
                break
            previous = (index, term)
            held = held + 1
        return previous, entries[held:]

    def _must_truncate(self, previous: tuple[int, int], new_entries: list[Entry]) -> bool:
        """Return whether new entries conflict with the log. Committed entries never may."""
        index, term = previous
        journal = self._journal
        if not new_entries or index >= journal.last_index or journal.term_at(index) != term:
            return False
        if index < self._raft.commit_index:
            raise DataDirectoryError(
                f"committed entry {index + 1} conflicts with the leader's log: "
                "this replica's log is corrupt; replace the replica"
            )
        return True

    def _limit_commit(self, leader_commit: int, verified: int) -> int:
        """Stop at `verified`: the leader may still overwrite later entries."""
        return min(leader_commit, verified)

    def _start_of_conflict(self, index: int) -> int:
        """Move the index to retry from back to the first uncommitted entry of its term."""
        journal = self._journal
        commit = self._raft.commit_index
        if index > journal.last_index:
            return index
        term = journal.term_at(index)
        while index - 1 > commit and journal.term_at(index - 1) == term:
            index -= 1
        return max(index, commit + 1)
