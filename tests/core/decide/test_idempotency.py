"""Repeated, late, reordered and foreign retries never cause a second grant."""

import pytest

from raftalloc.core.decide import idempotency
from raftalloc.core.model import commands, rejections
from raftalloc.core.model.commands import CommandEnvelope, Constraint, Origin
from raftalloc.core.model.records import DONE
from raftalloc.core.state import sessions
from tests.core.support.commands import allocate, code_of, node
from tests.core.support.harness import Harness

ON_N1 = (Constraint("is", commands.IN, ("n1",)),)
N1 = (("is", "n1"),)


@pytest.fixture
def harness():
    return Harness(oracle=True)


def attempt(session: int, sequence: int, command=None) -> CommandEnvelope:
    return CommandEnvelope(command or commands.Tick(), Origin("local", session, sequence))


@pytest.mark.slow
def test_session_window_evicts_the_oldest_sequence_without_regranting_it(harness):
    harness.use_oracle = False
    harness.submit_at(1000, node("n1", cpu=8000), commands.OpenSession())
    first = harness.submit_at(1001, attempt(1, 1, allocate("a", cpu=1000)))
    harness.submit_at(
        1002, *[attempt(1, sequence) for sequence in range(2, sessions.SEQUENCE_WINDOW + 1)]
    )
    retry = harness.submit_at(1003, attempt(1, 1, allocate("a", cpu=1000)))
    assert (retry.replayed, retry.subject, retry.token) == (True, first.subject, first.token)
    harness.submit_at(1004, attempt(1, sessions.SEQUENCE_WINDOW + 1))
    harness.replicas.restore_follower()
    late = harness.submit_at(1005, attempt(1, 1, allocate("a", cpu=1000)))
    assert code_of(late) == rejections.KEY_EXPIRED
    assert harness.submit_at(1006, attempt(1, 2)).replayed
    assert harness.state.live_count() == 1


def test_sequence_jump_expires_sequences_outside_the_window(harness):
    harness.submit_at(1000, commands.OpenSession())
    harness.submit_at(1001, attempt(1, 10_000))
    assert (
        code_of(harness.submit_at(1002, attempt(1, 10_000 - sessions.SEQUENCE_WINDOW)))
        == rejections.KEY_EXPIRED
    )
    assert harness.submit_at(1003, attempt(1, 10_001 - sessions.SEQUENCE_WINDOW)).status == DONE


def test_sequences_may_come_in_any_order(harness):
    harness.submit_at(1000, node("n1", cpu=8000), commands.OpenSession())
    harness.submit_at(
        1001, *[attempt(1, sequence, allocate("a", cpu=500)) for sequence in (5, 3, 4, 1)]
    )
    harness.submit_at(
        1002, *[attempt(1, sequence, allocate("a", cpu=500)) for sequence in (1, 3, 5, 4, 2)]
    )
    assert [o.replayed for o in harness.result.outcomes] == [True, True, True, True, False]
    assert harness.state.live_count() == 5


def test_session_expires_only_when_idle(harness):
    harness.submit_at(1000, commands.OpenSession(), commands.OpenSession())
    harness.submit_at(500_000, attempt(1, 1))
    harness.submit_at(650_000, commands.Tick())
    assert code_of(harness.submit_at(650_001, attempt(2, 1))) == rejections.KEY_EXPIRED
    assert harness.submit_at(650_002, attempt(1, 1)).replayed
    assert (
        code_of(harness.submit_at(650_003, CommandEnvelope(commands.Tick(), Origin("other", 1, 2))))
        == "KEY_EXPIRED"
    )


def test_a_key_leaves_a_tombstone_for_a_day(harness):
    key = Origin(key="k")
    harness.submit_at(1000, node("n1", cpu=8000))
    first = harness.submit_at(1001, allocate("a", cpu=1000), origin=key)
    assert harness.submit_at(600_000, allocate("a", cpu=1000), origin=key).subject == first.subject
    late = harness.submit_at(640_000, allocate("a", cpu=1000), origin=key)
    assert code_of(late) == rejections.KEY_EXPIRED
    harness.replicas.restore_follower()
    assert (
        code_of(harness.submit_at(86_400_000, allocate("a", cpu=1000), origin=key)) == "KEY_EXPIRED"
    )
    assert harness.state.live_count() == 1


def test_key_reveals_nothing_about_another_principal(harness):
    harness.submit_at(1000, node("n1", cpu=8000))
    harness.submit_at(1001, allocate("a", cpu=1000), origin=Origin("alice", key="k"))
    outcome = harness.submit_at(1002, allocate("a", cpu=1000), origin=Origin("bob", key="k"))
    assert (outcome.subject, outcome.token, outcome.replayed) == (2, 2, False)


def test_full_key_table_rejects_instead_of_evicting(harness, monkeypatch):
    monkeypatch.setattr(idempotency, "KEYS_MAX", 2)
    harness.submit_at(1000, commands.Tick(), origin=Origin(key="a"))
    harness.submit_at(1000, commands.Tick(), origin=Origin(key="b"))
    rejected = harness.submit_at(1001, commands.Tick(), origin=Origin(key="c"))
    assert code_of(rejected) == rejections.KEYS_EXHAUSTED
    assert rejected.rejection.numbers == (("limit", 2),)
    assert harness.submit_at(1002, commands.Tick(), origin=Origin(key="a")).replayed


def test_retry_returns_the_stored_rejection(harness):
    harness.submit_at(1000, node("n1", cpu=1000), commands.OpenSession(), allocate("x", cpu=1000))
    rejected = harness.submit_at(1001, attempt(1, 1, allocate("a", cpu=1000)))
    harness.submit_at(1002, commands.Release(2, 1, "x"))
    retry = harness.submit_at(1003, attempt(1, 1, allocate("a", cpu=1000)))
    assert retry.replayed
    assert retry.rejection == rejected.rejection
    assert (
        code_of(harness.submit_at(1004, attempt(1, 1, allocate("a", cpu=500))))
        == rejections.KEY_REUSED
    )
