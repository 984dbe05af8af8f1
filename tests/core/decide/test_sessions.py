"""Sessions follow live work: outcomes are acknowledged, and no full table locks a caller out."""

import pytest

from raftalloc.core.decide import idempotency
from raftalloc.core.decide import sessions as decide_sessions
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import (
    CloseSession,
    CommandEnvelope,
    Cordon,
    OpenSession,
    Origin,
    SwitchRules,
    Tick,
)
from raftalloc.core.model.events import SessionClosed
from raftalloc.core.model.records import DONE
from raftalloc.core.state.sessions import SESSIONS_MAX
from tests.core.support.commands import allocate, code_of, node
from tests.core.support.harness import MINUTE, Harness

REQUEST = allocate("a", cpu=1)


@pytest.fixture
def harness():
    return Harness(node("n1", cpu=8000))


def open_session(harness, principal="local", key=""):
    return harness.submit(OpenSession(), origin=Origin(principal, key=key)).subject


def call(session, sequence, acknowledged=0, command=REQUEST, principal="local"):
    return CommandEnvelope(command, Origin(principal, session, sequence, acknowledged=acknowledged))


@pytest.mark.slow
def test_acknowledged_outcomes_are_dropped(harness):
    session = open_session(harness)
    for sequence in range(1, 20):
        harness.submit(call(session, sequence, sequence - 1))
    assert harness.state.sessions.outcomes_count() == 1


def test_unacknowledged_outcome_is_replayed(harness):
    session = open_session(harness)
    harness.submit(call(session, 1))
    first = harness.submit(call(session, 2, 1))
    harness.submit(call(session, 3, 1))
    retry = harness.submit(call(session, 2, 1))
    assert retry.replayed
    assert retry.subject == first.subject


@pytest.mark.parametrize("was_applied", [True, False])
def test_late_duplicate_of_an_acknowledged_call_is_rejected(harness, was_applied):
    session = open_session(harness)
    if was_applied:
        harness.submit(call(session, 1))
    harness.submit(call(session, 2, 1))
    harness.replicas.restore_follower()
    assert code_of(harness.submit(call(session, 1))) == rejections.KEY_EXPIRED
    assert harness.state.live_count() == 1 + was_applied


def test_outcome_that_lingers_below_the_floor_is_not_replayed(harness):
    session = open_session(harness)
    for sequence in (5, 1, 4098):
        harness.submit(call(session, sequence))
    assert code_of(harness.submit(call(session, 1))) == rejections.KEY_EXPIRED


def test_stale_acknowledgement_does_not_lower_the_floor(harness):
    session = open_session(harness)
    harness.submit(call(session, 5, 3), call(session, 4, 1))
    assert code_of(harness.submit(call(session, 3))) == rejections.KEY_EXPIRED


def test_call_cannot_acknowledge_itself(harness):
    session = open_session(harness)
    harness.submit(call(session, 1, 100))
    assert harness.submit(call(session, 1, 100)).replayed


@pytest.mark.slow
def test_fast_path_drops_acknowledged_outcomes(harness):
    first, second = open_session(harness), open_session(harness)
    harness.submit(REQUEST)
    batched = harness.replicas.batched
    too_large = allocate("a", cpu=9000)
    for start in range(1, 100, 10):
        harness.submit(
            *(
                call(session, sequence, start - 1, too_large if sequence % 7 == 0 else REQUEST)
                for sequence in range(start, start + 10)
                for session in (first, second)
            )
        )
    assert harness.replicas.batched > batched
    assert harness.state.sessions.outcomes_count() == 20


def test_closed_session_rejects_retries_and_new_calls(harness):
    session = open_session(harness)
    harness.submit(call(session, 1))
    assert harness.submit(CloseSession(session)).count == 1
    assert not harness.state.sessions.sessions
    assert code_of(harness.submit(call(session, 1))) == rejections.KEY_EXPIRED
    assert code_of(harness.submit(call(session, 2))) == rejections.KEY_EXPIRED
    assert harness.state.live_count() == 1


def test_only_its_owner_closes_a_session(harness):
    session = open_session(harness, "alice")
    assert harness.submit(CloseSession(session), origin=Origin("bob")).count == 0
    assert session in harness.state.sessions.sessions


@pytest.mark.slow
def test_operator_gets_a_session_in_a_full_table():
    harness = Harness(node("n1", cpu=8000), replicas=None)
    harness.submit(*[OpenSession()] * SESSIONS_MAX)
    session = open_session(harness)
    assert harness.submit(call(session, 1, command=Cordon("n1"))).status == DONE
    assert len(harness.state.sessions.sessions) == SESSIONS_MAX


def test_flood_of_sessions_evicts_only_its_own(harness, monkeypatch):
    monkeypatch.setattr(decide_sessions, "SESSIONS_MAX", 5)
    quiet = open_session(harness, "alice")
    for _ in range(10):
        open_session(harness, "flood")
    harness.replicas.restore_follower()
    newcomer = open_session(harness, "bob")
    assert {quiet, newcomer} <= harness.state.sessions.sessions.keys()
    assert set(harness.values(SessionClosed, "principal")) == {"flood"}


def test_eviction_takes_an_unused_session_before_the_least_recently_used(harness, monkeypatch):
    monkeypatch.setattr(decide_sessions, "SESSIONS_MAX", 3)
    recent, oldest, unused = (open_session(harness) for _ in range(3))
    harness.submit(call(oldest, 1), call(recent, 1))
    harness.submit(call(open_session(harness), 1))
    open_session(harness)
    assert harness.values(SessionClosed, "session") == [unused, oldest]
    assert code_of(harness.submit(call(oldest, 1))) == rejections.KEY_EXPIRED


@pytest.mark.slow
def test_each_principal_leaves_keys_for_the_next(harness, monkeypatch):
    monkeypatch.setattr(idempotency, "KEYS_MAX", 8)
    for principal in ("alice", "bob", "carol"):
        for number in range(10):
            harness.submit(Tick(), origin=Origin(principal, key=f"{principal}{number}"))
    assert harness.state.sessions.key_counts == {"alice": 8, "bob": 4, "carol": 2}


def test_session_opens_although_its_key_cannot_be_stored(harness, monkeypatch):
    monkeypatch.setattr(idempotency, "KEYS_MAX", 1)
    harness.submit(Tick(), origin=Origin(key="a"))
    session = open_session(harness, key="b")
    assert harness.submit(call(session, 1, command=Cordon("n1"))).status == DONE
    assert harness.state.sessions.keys_count() == 1


def test_key_of_a_session_deduplicates_and_leaves_no_tombstone(harness):
    assert open_session(harness, key="k") == open_session(harness, key="k")
    harness.advance(11 * MINUTE)
    assert harness.state.sessions.keys_count() == 0


def test_key_of_a_session_survives_raising_the_rules():
    harness = Harness(rules=3)
    session = open_session(harness, key="k")
    harness.submit(SwitchRules(4))
    assert open_session(harness, key="k") == session
