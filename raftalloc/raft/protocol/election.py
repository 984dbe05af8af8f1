"""The checks around pysyncobj's elections.

The library campaigns, grants and counts votes, and deposes a leader that has lost its majority.
`Election` adds the following, with ids from the package's docstring:

- A2: A campaign needs a pre-vote, which replicas with an active leader deny.
- S12: A vote reaches the library once, and only from a voter.
- Fast election: a crashed process closes its connections long before a timeout expires. A follower
  that sees this waits only a fifth of a timeout: long enough for a live leader to reconnect, and
  random enough to make split votes rare.
- A failed host or network closes nothing. A follower therefore probes a silent leader's host, whose
  kernel responds even while the process is busy, and starts a fast election if it does not.
- A leader whose disk hangs steps down.
- On slow disks, a campaign outlasts the election timeout. A replica that has voted therefore
  neither starts nor supports another campaign until the other voters have had time to sync.

The host probe needs Linux, and has no effect through a TCP proxy. A hung process on a live host
still takes the whole timeout.

Check-quorum uses `raft.election_max_ms` and has no option of its own. A shorter time would depose
healthy leaders, and a longer one would keep clients at a leader that may have been replaced.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.raft.protocol.adapter import CANDIDATE, FOLLOWER
from raftalloc.raft.wal.sync_meter import SYNCS_PER_RECORD

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.raft.membership import Peer
    from raftalloc.raft.protocol.adapter import Adapter
    from raftalloc.raft.protocol.configurations import Configurations
    from raftalloc.raft.protocol.durability_gate import DurabilityGate
    from raftalloc.raft.transport.base import Message
    from raftalloc.raft.wal.journal import Journal

FAST_TIMEOUT_FRACTION: Final = 0.2
"""Fraction of the randomized election timeout: 60 to 120 ms with the default settings."""
PROBE_AFTER_HEARTBEATS: Final = 1.5
"""Silence before the first probe of the leader's host, in heartbeat intervals."""
BUSY_ELECTION_TIMEOUTS: Final = 2
"""Silence tolerated from a busy leader, in maximum election timeouts."""
DISK_STALL_ELECTION_TIMEOUTS: Final = 4
"""A disk hangs if a write is overdue by this many maximum election timeouts."""


class Election:
    """Decides when the library may campaign and which votes it sees."""

    def __init__(
        self,
        raft: Adapter,
        journal: Journal,
        transport: DurabilityGate,
        configurations: Configurations,
        may_lead: Callable[[int], bool],
    ) -> None:
        """`may_lead` takes the number of timeouts without a leader, and permits a campaign."""
        self._raft = raft
        self._journal = journal
        self._transport = transport
        self._configurations = configurations
        self._may_lead = may_lead
        self._pre_vote_term = 0
        self._pre_votes: set[Peer] = set()
        self._won_pre_vote_term = 0
        self._votes: set[Peer] = set()
        self._leader_contact_at = float("-inf")
        self._probe_at = 0.0
        self._probe_seconds = FAST_TIMEOUT_FRACTION * raft.election_min_seconds
        self._timeouts = 0
        self._durable_vote = journal.durable_vote
        self._voting_until = float("-inf")

    # Campaigning

    def on_timeout(self) -> bool:
        """Return whether to campaign now. Otherwise restart the timer, perhaps with a pre-vote."""
        self._timeouts += 1
        if not self._may_campaign():
            self._raft.decline_election()
            return False
        if self._needs_pre_vote():
            self._start_pre_vote()
            return False
        self._votes.clear()
        return True

    def _may_campaign(self) -> bool:
        if not self._configurations.may_campaign():
            return False
        is_alone = not self._configurations.peers
        return is_alone or (not self._is_voting() and self._may_lead(self._timeouts))

    def on_durable(self) -> None:
        """Once a vote is synced and sent, allow for the syncs of the other voters."""
        journal = self._journal
        if journal.durable_vote != self._durable_vote:
            self._durable_vote = journal.durable_vote
            self._voting_until = self._raft.now() + SYNCS_PER_RECORD * journal.syncs.last_seconds

    def _is_voting(self) -> bool:
        """Return whether the campaign in which this replica voted may still be waiting for disks."""
        raft = self._raft
        candidate = self._journal.getVotedForNodeId()
        if candidate is None or raft.leader is not None:
            return False
        is_synced = self._journal.durable_vote == (raft.term, candidate)
        return not is_synced or raft.now() < self._voting_until

    def _needs_pre_vote(self) -> bool:
        raft = self._raft
        has_won = self._won_pre_vote_term == raft.term + 1
        return not (has_won or raft.is_taking_over or self._configurations.is_quorum())

    def _start_pre_vote(self) -> None:
        self._raft.reset_election_timeout()
        self._pre_vote_term, self._pre_votes = self._raft.term + 1, set()
        _, last_index, last_term = self._journal[-1]
        request = {
            "type": "pre_vote",
            "term": self._pre_vote_term,
            "last_log_index": last_index,
            "last_log_term": last_term,
        }
        for node in self._configurations.peers.values():
            self._transport.send(node, request)

    def on_pre_vote_response(self, node: Peer, message: Message) -> None:
        """Expire the timer once a majority would vote for this replica."""
        raft = self._raft
        self._configurations.on_removal_notice(message)
        raft.observe_term(message["current"])
        is_current = message["term"] == self._pre_vote_term == raft.term + 1
        if not message["granted"] or not is_current or raft.is_leader:
            return
        self._pre_votes.add(node)
        if self._configurations.is_quorum(self._pre_votes):
            self._won_pre_vote_term = self._pre_vote_term
            self._pre_vote_term = 0
            raft.election_deadline = 0

    def on_vote_response(self, node: Peer, message: Message) -> None:
        raft = self._raft
        if raft.role == CANDIDATE and message["term"] == raft.term and self._is_new_vote(node):
            self._votes.add(node)
            raft.receive(node, message)

    def _is_new_vote(self, node: Peer) -> bool:
        return node in self._configurations.voter_ids and node not in self._votes

    # Voting

    def on_pre_vote_request(self, node: Peer, message: Message) -> None:
        """Say whether the sender would get a vote, without changing the term."""
        raft = self._raft
        is_up_to_date = self.is_up_to_date(message)
        granted = (
            message["term"] > raft.term
            and is_up_to_date
            and self._configurations.may_vote()
            and not self.has_active_leader()
            and not self._is_voting()
        )
        self._transport.send(
            node,
            {
                "type": "pre_vote_answer",
                "term": message["term"],
                "granted": granted,
                "current": raft.term,
                **self._configurations.removal_notice(node),
            },
        )
        if is_up_to_date and raft.role == FOLLOWER:
            # Let that candidate go first, to avoid a split vote.
            raft.election_deadline = max(raft.election_deadline, self._fast_deadline())
        if granted:
            self._probe_at = raft.now() + self._probe_seconds
            if self._has_precedence(node, message):
                self._pre_vote_term = 0

    def _has_precedence(self, node: Peer, request: Message) -> bool:
        """Return whether the sender's pre-vote beats ours. If both succeeded, the vote would split."""
        _, index, term = self._journal[-1]
        is_ahead = (request["last_log_term"], request["last_log_index"]) > (term, index)
        return bool(is_ahead or node.id < self._raft.self_node.id)

    def is_up_to_date(self, request: Message) -> bool:
        """Predict the library's election restriction (Raft paper, 5.4.1) for a pre-vote."""
        _, index, term = self._journal[-1]
        return bool((request["last_log_term"], request["last_log_index"]) >= (term, index))

    def on_vote_request(self, node: Peer, message: Message) -> None:
        if not self._configurations.may_vote():
            self._raft.observe_term(message["term"])
        elif vote := self._raft.receive(node, message):
            self._transport.send(node, vote)

    # The leader's liveness

    def has_active_leader(self) -> bool:
        """Return whether a leader was active within the minimum election timeout."""
        raft = self._raft
        configurations = self._configurations
        if raft.is_leader:
            responsive = configurations.responsive_peers(raft.election_min_seconds)
            return configurations.is_quorum(responsive)
        return self._leader_contact_at > raft.now() - raft.election_min_seconds

    def on_leader_contact(self, *, is_busy: bool = False) -> None:
        """Record a message from the leader. A busy leader is about to block its event loop."""
        raft = self._raft
        self._timeouts = 0
        # A slow disk can deliver a granted pre-vote long after the election.
        self._pre_vote_term = self._won_pre_vote_term = 0
        self._leader_contact_at = now = raft.now()
        self._probe_at = now + PROBE_AFTER_HEARTBEATS * raft.heartbeat_seconds
        if is_busy and not raft.is_taking_over:
            # A closed connection still triggers a fast election.
            until = now + BUSY_ELECTION_TIMEOUTS * raft.election_max_seconds
            self._leader_contact_at = until - raft.election_min_seconds
            raft.election_deadline = max(raft.election_deadline, until)

    def on_disconnected(self, node: Peer) -> None:
        """Advance the election deadline if `node` is the leader. The caller must then tick."""
        if node == self._followed_leader():
            self._give_up_on_leader(self._fast_deadline())

    @property
    def probe_at(self) -> float:
        """The time at which `probe_leader` is next due."""
        return self._probe_at if self._followed_leader() in self._raft.connected else float("inf")

    def probe_leader(self, now: float) -> None:
        """Probe a silent leader's host if due, and advance the election if it is unreachable."""
        if now < self.probe_at:
            return
        self._probe_at = now + self._probe_seconds
        if not self._transport.probe_host(self._raft.leader):
            # Waiting for the probe's response counts towards the fast timeout.
            self._give_up_on_leader(self._fast_deadline() - self._probe_seconds)

    def _followed_leader(self) -> Peer | None:
        raft = self._raft
        return raft.leader if raft.role == FOLLOWER and not raft.is_taking_over else None

    def _give_up_on_leader(self, deadline: float) -> None:
        self._leader_contact_at = float("-inf")
        self._raft.election_deadline = min(self._raft.election_deadline, deadline)

    def _fast_deadline(self) -> float:
        return self._raft.now() + FAST_TIMEOUT_FRACTION * self._raft.draw_election_timeout()

    def postpone(self, seconds: float) -> None:
        """Let neither the election nor the check-quorum timeout expire within `seconds`."""
        raft = self._raft
        deadline = raft.now() + seconds
        raft.election_deadline = max(raft.election_deadline, deadline)
        for node in self._configurations.peers.values():
            raft.responded_at[node] = max(
                raft.responded_at[node], deadline - raft.election_max_seconds
            )

    def check_disk_progress(self) -> None:
        """Step down if the disk hangs, since heartbeats would otherwise prevent an election.

        The durability gate holds back this replica's vote requests until the disk recovers.
        """
        if self.is_disk_hung() and not self._configurations.is_quorum():
            self._raft.step_down()

    def is_disk_hung(self) -> bool:
        timeout = DISK_STALL_ELECTION_TIMEOUTS * self._raft.election_max_seconds
        return self._journal.syncs.is_hung(timeout)
