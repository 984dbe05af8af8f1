"""The messages around a commit: none delays the reply, and followers still learn of it soon."""

from typing import Any
from unittest import mock

import pytest

from raftalloc.raft.node.driver import Driver
from raftalloc.raft.protocol.adapter import FOLLOWER, LEADER
from raftalloc.raft.protocol.replication import COMMIT_DELAY_SECONDS, LARGE_ENTRY_BYTES
from tools.simulation.schedules.replica import B, C, ScriptedReplica, advance, now

pytestmark = pytest.mark.usefixtures("scripted_clock")

LARGE = bytes(LARGE_ENTRY_BYTES)
HEARTBEAT_SECONDS = 0.05


def replicated(*entries: bytes) -> tuple[ScriptedReplica, list[Any]]:
    """Return a leader that has sent entries from index 3 on, and the list for their results."""
    leader = ScriptedReplica.leader([0, 1])
    leader.connect()
    for follower in (B, C):
        leader.receive_response(follower, 1, 3, success=True)
    results: list[Any] = []
    for entry in entries:
        leader.core.applier.propose(entry, lambda result, _error: results.append(result))
    leader.tick()
    return leader, results


def commit(leader: ScriptedReplica) -> None:
    leader.sent.clear()
    leader.receive_response(B, 1, leader.journal.last_index + 1, success=True)
    leader.tick()


def sent_commits(leader: ScriptedReplica) -> list[tuple[str, int, int]]:
    return sorted((to, each["commit_index"], len(each["entries"])) for to, each in leader.sent)


@pytest.mark.parametrize(
    ("entry", "delay"),
    [(b"x", HEARTBEAT_SECONDS), (LARGE, COMMIT_DELAY_SECONDS)],
    ids=["x", "large"],
)
def test_the_commit_index_follows_the_reply(entry: bytes, delay: float):
    leader, results = replicated(entry)
    commit(leader)
    assert (results, sent_commits(leader)) == ([3], [])
    assert leader.core.seconds_until_due == pytest.approx(delay, abs=0.002)
    advance(leader.core.seconds_until_due)
    leader.tick()
    assert sent_commits(leader) == [(B, 3, 0), (C, 3, 0)]


def test_the_next_entry_carries_the_commit_index_instead():
    leader, _ = replicated(LARGE)
    commit(leader)
    leader.core.applier.propose(b"x", lambda *_: None)
    leader.tick()
    advance(2 * COMMIT_DELAY_SECONDS)
    leader.tick()
    assert sent_commits(leader) == [(B, 3, 1), (C, 3, 1)]


def test_pending_read_sends_a_full_follower_one_heartbeat_per_round():
    leader = ScriptedReplica.leader([0, 1])
    leader.connect()
    replicator = leader.core.replicator
    full = {"term": 1, "next_node_idx": 3, "success": True, "full": True}
    replicator.on_append_response(B, full)
    leader.core.applier.propose(b"x", lambda *_: None)
    leader.tick()
    leader.sent.clear()
    leader.core.reads.read(lambda *_: None)
    replicator.broadcast()
    for _ in range(3):
        replicator.on_append_response(B, full)
    assert [message["entries"] for to, message in leader.sent if to == B] == [[]]


def test_a_large_entry_is_answered_before_the_next_is_applied():
    leader, results = replicated(LARGE, LARGE)
    commit(leader)
    assert results == [3]
    assert leader.core.has_pending_work
    leader.tick()
    assert results == [3, 4]


@pytest.mark.parametrize(("entry", "timeout"), [(b"x", 0.5), (LARGE, 1.2)], ids=["x", "large"])
def test_a_follower_waits_longer_until_the_leader_has_applied_a_large_entry(
    entry: bytes, timeout: float
):
    leader, _ = replicated(entry)
    follower = ScriptedReplica([0, 1])

    def deliver_heartbeat() -> float:
        advance(HEARTBEAT_SECONDS + 0.001)
        leader.tick()
        for to, message in leader.sent:
            if to == B:
                follower.handle(C, message)
        return follower.seconds_to_election

    assert deliver_heartbeat() == pytest.approx(timeout)
    commit(leader)
    assert deliver_heartbeat() == pytest.approx(0.5)


def test_the_leader_waits_longer_for_followers_that_apply_a_large_entry():
    leader, _ = replicated(LARGE)
    commit(leader)
    for seconds, role in ((1.19, LEADER), (0.02, FOLLOWER)):
        advance(seconds)
        leader.tick()
        assert leader.raft.role == role


def test_a_follower_acknowledges_before_it_applies():
    follower = ScriptedReplica([0, 1])
    ticks: list[int] = []
    follower.host.driver.tick_now = lambda: ticks.append(len(follower.sent))
    leader, _ = replicated(b"x")
    follower.core.handle(C, leader.sent[-1][1] | {"commit_index": 2})
    follower.core.on_messages_delivered()
    assert (ticks, list(follower.sent)) == ([], [])
    follower.sync()
    assert ticks[0] == 1, "the acknowledgement was sent first"


@pytest.mark.parametrize("offset", [-3600.0, 3600.0])
def test_ticks_do_not_depend_on_the_offset_between_the_two_clocks(offset: float):
    """pysyncobj reads CLOCK_MONOTONIC_RAW, and the event loop CLOCK_MONOTONIC."""
    follower, tick = ScriptedReplica([0, 1]), mock.Mock(return_value=0.2)
    clock = mock.Mock(monotonic=lambda: now() + offset)
    follower.host.driver = driver = Driver(clock, alone=False, tick=tick, on_error=mock.Mock())
    clock.call_soon = lambda callback: callback()
    driver.start()
    clock.call_later.call_args.args[1]()  # the first timer, which arms the next
    tick.reset_mock()
    follower.receive_append(B, 1, 2, [], commit=1)
    assert not tick.called, "a heartbeat needs no tick"
    follower.raft.election_deadline = now() + 0.1
    follower.core.on_messages_delivered()
    assert tick.called, "the timer would fire after the deadline"
