"""Membership changes on the leader, one voter at a time.

A new change requires that the previous one and an entry of the leader's term have committed (Raft
dissertation, 4.1, with the 2015 correction). The leader promotes learners that catch up. A leader
that is no longer a voter does not count itself; once that change commits, it promotes itself if it
is a learner and steps down if it was removed.

A removed voter may campaign until its removal commits, because it may hold the longest log.
"""

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftalloc.errors import Rejected
from raftalloc.raft import membership
from raftalloc.raft.membership import CHANGE_UNDER_WAY, MEMBERSHIP, QUORUM_AT_RISK
from raftalloc.raft.wal.sync_meter import SYNCS_PER_RECORD

if TYPE_CHECKING:
    from raftalloc.raft.membership import Configuration, Peer
    from raftalloc.raft.protocol.adapter import Adapter
    from raftalloc.raft.protocol.configurations import Configurations
    from raftalloc.raft.protocol.replication import Replicator
    from raftalloc.raft.protocol.successors import Successors
    from raftalloc.raft.wal.journal import Journal

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _CatchUpRound:
    """A learner's attempt to reach the index that was last when the round started."""

    target_index: int
    started_at: float


class ConfChanger:
    """Appends the configurations that an operator requests or a learner has earned."""

    def __init__(
        self,
        raft: Adapter,
        journal: Journal,
        configurations: Configurations,
        replicator: Replicator,
        successors: Successors,
    ) -> None:
        self._raft = raft
        self._journal = journal
        self._configurations = configurations
        self._replicator = replicator
        self._successors = successors
        self._catch_up_rounds: dict[Peer, _CatchUpRound] = {}
        configurations.on_peer_reset.append(self._forget)

    def propose(self, members: Configuration) -> int:
        """Append a configuration and return its index, or raise `Rejected`."""
        if self._is_change_pending():
            raise Rejected(
                CHANGE_UNDER_WAY,
                f"the membership change at index {self._configurations.index} is not committed yet",
                remedy="try again in a moment",
            )
        self._check_majority_reachable(members)
        return self._append(members)

    def _is_change_pending(self) -> bool:
        return self._configurations.index > self._raft.commit_index

    def _check_majority_reachable(self, members: Configuration) -> None:
        voters = membership.voter_ids(members)
        responsive = self._configurations.responsive_peers(self._raft.election_max_seconds)
        reachable = voters & {self._raft.self_node, *responsive}
        if 2 * len(reachable) <= len(voters):
            raise Rejected(
                QUORUM_AT_RISK,
                f"only {len(reachable)} of the {len(voters)} voters after this change are reachable",
                field="replica_id",
                remedy="start the unreachable replicas first",
                numbers={"voters": len(voters), "answering": len(reachable)},
            )

    def _append(self, members: Configuration) -> int:
        index = self._journal.last_index + 1
        entry = (MEMBERSHIP + membership.encode(members), index, self._raft.term)
        self._journal.add(*entry)
        self._configurations.on_appended([entry])
        self._replicator.broadcast()
        return index

    def reconcile(self) -> None:
        """Promote a learner that is reachable and has caught up, or step down if removed. Leader only."""
        raft = self._raft
        configurations = self._configurations
        members = configurations.members
        voter_ids = configurations.voter_ids
        if self._is_change_pending():
            return
        if membership.find_member(members, raft.self_node) is None:
            logger.info("replica %s was removed from the cluster; stepping down", raft.self_node)
            self._successors.request_any_campaign()
            raft.step_down()
            return
        if len(voter_ids) == len(members) or self._journal.term_at(raft.commit_index) != raft.term:
            return
        if raft.self_node not in voter_ids:
            # The leader itself was replaced. It has kept its log and votes, so promotion is safe.
            self._promote(raft.self_node, self._journal.incarnation)
            return
        for node in configurations.peers.values():
            if (
                node not in voter_ids
                and self._has_proven_addresses(node)
                and self._has_caught_up(node)
            ):
                self._promote(node, configurations.reported_incarnations[node.id])
                return

    def _has_proven_addresses(self, node: Peer) -> bool:
        """A replaced voter keeps its addresses, so only a new member's can be mistyped."""
        return self._configurations.was_voter(node.id) or self._successors.is_reachable(node)

    def _promote(self, node: Peer, incarnation: bytes) -> None:
        logger.info("replica %s has caught up; promoting it to voter", node.id)
        self._append(membership.promote_learner(self._configurations.members, node.id, incarnation))

    def _has_caught_up(self, node: Peer) -> bool:
        """Return whether a learner finished a catch-up round within an election timeout and its syncs."""
        if node.id not in self._configurations.reported_incarnations:
            return False
        now = self._raft.now()
        match = self._raft.match_index[node]
        current = self._catch_up_rounds.get(node)
        if current is None or match >= current.target_index:
            disk_seconds = SYNCS_PER_RECORD * self._successors.sync_seconds(node)
            limit = self._raft.election_min_seconds + disk_seconds
            if current is not None and now - current.started_at < limit:
                return True
            self._catch_up_rounds[node] = _CatchUpRound(self._journal.last_index, now)
        return False

    def _forget(self, node: Peer) -> None:
        self._catch_up_rounds.pop(node, None)
