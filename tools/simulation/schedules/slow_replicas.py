"""Scripted schedules for lagging replicas and slow disks."""

from raftalloc.raft.node.interfaces import NodeHooks
from raftalloc.raft.protocol.adapter import FOLLOWER
from tools.simulation.schedules.replica import (
    COMMAND,
    B,
    C,
    ScriptedReplica,
    advance,
    append_entries,
)


def _follower_with_unfinished_sync(seconds: float) -> ScriptedReplica:
    """Return a follower that has answered a heartbeat this long into the sync of entry 3."""
    follower = ScriptedReplica([0, 1])
    follower.core.handle(B, append_entries(1, 2, 1, [(COMMAND, 3, 1)], commit=2))
    follower.journal.sync()
    advance(seconds)
    follower.core.handle(B, append_entries(1, 3, 1, [], commit=2))
    return follower


def slow_sync_answers_heartbeats_without_acknowledging() -> None:
    """S5: the leader must stay in office, but may not count an entry that a crash could lose."""
    follower = _follower_with_unfinished_sync(1.0)
    assert len(follower.sent) == 1
    assert follower.sent[0][1]["next_node_idx"] <= follower.journal.durable_index + 1
    follower.sync()
    assert follower.sent[-1][1]["next_node_idx"] == 4


def hung_sync_answers_no_heartbeat() -> None:
    """A1: a leader that cannot commit must step down."""
    assert not _follower_with_unfinished_sync(3.0).sent


def slow_voter_supports_no_second_campaign() -> None:
    """A2: the candidate may still be waiting for the other voters' disks."""
    voter = ScriptedReplica([0, 1])
    position = {"last_log_index": 2, "last_log_term": 1}
    voter.core.handle(B, {"type": "request_vote", "term": 2, **position})
    voter.journal.sync()
    advance(1.0)
    voter.sync()
    voter.handle(C, {"type": "pre_vote", "term": 3, **position})
    assert not voter.sent[-1][1]["granted"]
    advance(3.0)
    voter.handle(C, {"type": "pre_vote", "term": 3, **position})
    assert voter.sent[-1][1]["granted"]


def lagging_replica_lets_others_campaign() -> None:
    """A9: it could serve nothing until it has applied its backlog."""
    follower = ScriptedReplica([0, 1])
    follower.host.hooks = NodeHooks(may_apply=lambda _index: False)
    follower.receive_append(B, 1, 2, [1], commit=3)
    follower.campaign()
    assert follower.raft.role == FOLLOWER


def leadership_transfer_skips_a_lagging_voter() -> None:
    """A9: both voters have received the whole log."""
    leader = ScriptedReplica.leader([0, 1])
    response = {"type": "next_node_idx", "term": 1, "next_node_idx": 3, "success": True}
    leader.handle(B, response | {"lag_ms": 5_000})
    leader.handle(C, response)
    leader.connect()
    assert not leader.core.successors.request_campaign("b")
    assert leader.core.successors.request_campaign()
    assert [(node, message["type"]) for node, message in leader.sent] == [(C, "timeout_now")]
