"""Compact outcomes behave like a list of `Answered` events, in memory and in snapshots."""

import random  # noqa: TID251 - seeded
import tracemalloc
from dataclasses import replace

import msgpack
import pytest

from raftalloc.core.codec import snapshot_reader
from raftalloc.core.codec.entries import SnapshotWriter, decode_state, encode_state
from raftalloc.core.encoding.fields import StringTableBuilder
from raftalloc.core.encoding.layout import Layout, pack
from raftalloc.core.model.events import Answered
from raftalloc.core.state.root import State
from raftalloc.core.state.sessions import SEQUENCE_WINDOW, Session, rejection_of


def answered(session, sequence, rng, *, rejected=0.0, key=""):
    event = Answered(session, sequence, key, rng.getrandbits(63), 1, rng.randrange(999), 1, 7)
    if rng.random() >= rejected:
        return event
    numbers = tuple((f"n{rng.randrange(5)}", rng.randrange(9)) for _ in range(rng.randrange(3)))
    return replace(
        event,
        rejection_code=rng.choice("AB"),
        rejection_field=rng.choice(("", "f")),
        rejection_numbers=numbers,
    )


def state_with_sessions(count):
    state = State.genesis()
    for session in range(1, count + 1):
        state.sessions.open(Session(session, "local", 1))
    return state


@pytest.mark.parametrize("seed", range(40))
def test_outcomes_match_a_list_of_events(seed):
    rng = random.Random(seed)
    rejected = rng.choice((0, 0.2, 1))
    state = state_with_sessions(3)
    kept = {session: [] for session in state.sessions.sessions}
    for block in range(rng.choice((0, 1, 30))):
        session = rng.choice(list(kept))
        for sequence in rng.sample(range(5 * block + 1, 5 * block + 6), 5):
            event = answered(session, sequence, rng, rejected=rejected)
            kept[session].append(event)
            acknowledged = max(0, 5 * block - rng.randrange(40))
            state.sessions.record(replace(event, acknowledged=acknowledged), 9, 1)
            while kept[session][0].sequence <= state.sessions.sessions[session].floor:
                del kept[session][0]
    keyed = [answered(0, 0, rng, rejected=rejected, key=f"k{n}") for n in range(rng.randrange(3))]
    for event in keyed:
        state.sessions.record(event, 9, 1)

    data = encode_state(state)
    _, table, sections = msgpack.unpackb(data, strict_map_key=False)
    events = [event for session in state.sessions.sessions for event in kept[session]]
    strings = StringTableBuilder()
    for text in table:
        strings.intern(text)
    expected = [len(events + keyed), *Layout(Answered).pack(events + keyed, strings)]
    assert pack(sections["sessions"][3]) == pack(expected)
    restored = decode_state(data)
    assert encode_state(restored) == data
    for event in events:
        stored = restored.sessions.sessions[event.session].outcomes.get(event.sequence)
        assert (stored.digest, stored.outcome.subject) == (event.digest, event.subject)
        assert stored.outcome.rejection == rejection_of(event)


def test_snapshot_ignores_later_outcomes_and_evictions():
    rng, state = random.Random(0), state_with_sessions(1)
    for sequence in range(1, 9):
        state.sessions.record(answered(1, sequence, rng, rejected=0.5), 9, 1)
    expected, writer = encode_state(state), SnapshotWriter(state)
    for sequence, _ in enumerate(writer, 9):
        event = answered(1, sequence, rng, rejected=0.5)
        state.sessions.record(replace(event, acknowledged=sequence - 2), 9, 1)
    assert b"".join(writer.chunks) == expected


def test_snapshot_loads_with_more_rejection_numbers_than_a_log_entry_can_hold(monkeypatch):
    monkeypatch.setattr(snapshot_reader, "ITEMS_MAX", 10)
    rng, state = random.Random(0), state_with_sessions(1)
    for sequence in range(1, 100):
        state.sessions.record(answered(1, sequence, rng, rejected=1), 9, 1)
    assert decode_state(encode_state(state)).sessions.outcomes_count() == 99


@pytest.mark.slow
def test_unacknowledged_outcome_takes_tens_of_bytes():
    rng, state = random.Random(0), state_with_sessions(1)
    tracemalloc.start()
    try:
        for sequence in range(1, 2 * SEQUENCE_WINDOW):
            state.sessions.record(answered(1, sequence, rng), sequence, 1)
        allocated, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert state.sessions.outcomes_count() == SEQUENCE_WINDOW
    assert allocated < 100 * SEQUENCE_WINDOW
