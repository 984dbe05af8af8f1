"""One replica's production protocol, driven one message at a time.

Scripted replicas share a clock that moves only on `advance`. Use them within `stopped_clock`.
"""

import asyncio
import contextlib
from collections import deque
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest import mock

import pysyncobj.syncobj

from raftalloc.errors import NoLeader
from raftalloc.raft import membership
from raftalloc.raft.config import Timing
from raftalloc.raft.membership import Peer
from raftalloc.raft.node.interfaces import NodeHooks, NoSnapshotMachine
from raftalloc.raft.protocol.core import RaftCore
from raftalloc.raft.transport.base import Transport
from raftalloc.raft.wal.journal import Journal
from raftalloc.raft.wal.segments import Identity
from raftalloc.runtime.ports import RaftMember
from raftalloc.security.keyring import NO_ENCRYPTION
from tools.simulation.disk import SimulatedDisk
from tools.simulation.rng import RandomSource

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.raft.transport.base import Message

A, B, C, D, E = (Peer(name) for name in "abcde")
COMMAND = b"\x00x"
ELECTION_SECONDS = 0.5
"""The election timeout of every scripted replica."""
_CLOCK = SimpleNamespace(now=100.0)


@contextlib.contextmanager
def stopped_clock() -> Iterator[None]:
    """Make pysyncobj read the scripted clock."""
    _CLOCK.now = 100.0
    with mock.patch.object(pysyncobj.syncobj, "monotonicTime", now):
        yield


def now() -> float:
    return _CLOCK.now


def advance(seconds: float) -> None:
    _CLOCK.now += seconds


def build_members(*ids: str, learners: tuple[str, ...] = ()) -> tuple[RaftMember, ...]:
    """Return a configuration with these voters and learners."""
    return tuple(
        RaftMember(name, "", "", "", is_voter=name not in learners, incarnation=b"")
        for name in (*ids, *learners)
    )


def build_journal(terms: list[int]) -> Journal:
    """Return a log on a simulated disk with one durable entry for each term."""
    rng = RandomSource(0, "journal")
    journal = Journal(SimulatedDisk(rng), "/raft", Identity("simulation", "a"), token=rng.token)
    for index, term in enumerate(terms, 1):
        journal.add(COMMAND, index, term)
    journal.flush()
    return journal


class _RecordingTransport(Transport):
    """Keeps the messages that pass the durability gate."""

    def __init__(self, me: Peer, others: tuple[Peer, ...]) -> None:
        super().__init__(me.id, {node.id: node for node in others})
        self.sent: deque[tuple[Peer, Message]] = deque()

    def pack(self, message: Message) -> Message:
        return message

    def send_packed(self, node: Peer, packed: Message) -> bool:
        self.sent.append((node, packed))
        return True

    def addNode(self, node: Peer) -> None:  # noqa: N802 - pysyncobj's name
        self._nodes[node.id] = node

    def dropNode(self, node: Peer) -> None:  # noqa: N802 - pysyncobj's name
        del self._nodes[node.id]


class ScriptedReplica:
    """A follower in a cluster with `others`, whose log has entries of `terms`.

    Empty `members` means that the cluster has not been bootstrapped. No peer is connected at first.
    """

    def __init__(
        self,
        terms: list[int],
        *,
        others: tuple[Peer, ...] = (B, C),
        term: int | None = None,
        me: Peer = A,
        learners: tuple[str, ...] = (),
        members: tuple[RaftMember, ...] | None = None,
        incarnation: bytes = b"i" * 16,
    ) -> None:
        all_members = build_members(*sorted({me, *others} - set(learners)), learners=learners)
        self.journal = journal = build_journal(terms)
        journal.ensure_incarnation(incarnation)
        journal.setCurrentTerm(max(terms) if term is None else term, None)
        if members != ():
            journal.rebase(1, 0, membership.encode(members or all_members))
        journal.flush()
        self.transport = _RecordingTransport(me, others)
        self.sent = self.transport.sent
        self.tasks: list[Any] = []
        self.host: Any = SimpleNamespace(
            peers={},
            initial_members=all_members,
            timing=Timing(tail_entries=0),
            directory="/raft",
            log_disk=SimulatedDisk(RandomSource(0, "spool")),
            keyring=NO_ENCRYPTION,
            clock=SimpleNamespace(monotonic=now),
            rng=SimpleNamespace(random=lambda: 2 / 3),
            driver=mock.Mock(seconds_until_tick=0.2),
            machine=NoSnapshotMachine(),
            hooks=NodeHooks(),
            apply_entry=lambda index, entry: index,
            dispatch_message=mock.Mock(),
            spawn=self._spawn,
            fail=mock.Mock(),
            not_leader_error=lambda: NoLeader("no leader"),
        )
        self.core = RaftCore(me, others, journal, self.transport, self.host)
        self.raft, self.configurations = self.core.raft, self.core.configurations

    @classmethod
    def candidate(cls, terms: list[int], term: int, **options: Any) -> ScriptedReplica:
        """Return a replica that has just begun to campaign for `term`."""
        replica = cls(terms, term=term - 1, **options)
        replica.campaign()
        return replica

    @classmethod
    def leader(cls, terms: list[int], **options: Any) -> ScriptedReplica:
        """Return the leader of the last of `terms`. Its first entry of that term is the no-op."""
        term = terms[-1]
        replica = cls.candidate(terms[: terms.index(term)], term, **options)
        replica.receive_from_voters({"type": "response_vote", "term": term})
        for index in range(replica.journal.last_index + 1, len(terms) + 1):
            replica.journal.add(COMMAND, index, term)
        replica.sync()
        replica.sent.clear()
        return replica

    def _spawn(self, work: Any) -> None:
        """Run a background task if there is an event loop, and otherwise only count it."""
        try:
            self.tasks.append(asyncio.get_running_loop().create_task(work))
        except RuntimeError:
            self.tasks.append(work.close())

    @property
    def terms(self) -> list[int]:
        return [term for _, _, term in self.journal[:]]

    @property
    def seconds_to_election(self) -> float:
        return self.raft.election_deadline - _CLOCK.now

    def connect(self) -> None:
        for name in self.configurations.peers:
            self.transport.notify_connected(name)

    def sync(self) -> None:
        """Make the log durable, which releases the held messages."""
        self.journal.flush()
        self.journal.on_durable()

    def tick(self) -> None:
        self.core.tick()
        self.sync()

    def handle(self, node: Peer, message: Message) -> None:
        self.core.handle(node, message)
        self.sync()

    def receive_from_voters(self, message: Message) -> None:
        """Deliver the same response from each other voter."""
        for member in self.configurations.members:
            if member.is_voter and member.replica_id != self.raft.self_node:
                self.handle(Peer(member.replica_id), message | {"inc": member.incarnation})

    def campaign(self) -> None:
        """Time out and win the pre-vote."""
        term = self.raft.term
        advance(1.0)
        self.tick()
        self.receive_from_voters(
            {"type": "pre_vote_answer", "term": term + 1, "granted": True, "current": term}
        )
        self.tick()

    def receive_append(
        self, leader: Peer, term: int, previous: int, terms: list[int], commit: int
    ) -> None:
        """Receive entries from `leader`, whose log matches this one up to `previous`."""
        entries = [
            (COMMAND, index, entry_term) for index, entry_term in enumerate(terms, previous + 1)
        ]
        self.handle(
            leader, append_entries(term, previous, self.journal.term_at(previous), entries, commit)
        )

    def receive_response(
        self,
        follower: Peer,
        term: int,
        next_index: int,
        *,
        success: bool,
        read_round: int = 0,
        inc: bytes = b"",
    ) -> None:
        self.handle(
            follower,
            {
                "type": "next_node_idx",
                "term": term,
                "next_node_idx": next_index,
                "reset": not success,
                "success": success,
                "round": read_round,
                "inc": inc,
            },
        )


def append_entries(
    term: int, previous: int, previous_term: int, entries: list[Any], commit: int
) -> Message:
    return {
        "type": "append_entries",
        "term": term,
        "commit_index": commit,
        "entries": entries,
        "prevLogIdx": previous,
        "prevLogTerm": previous_term,
    }
