"""A log gives the same results in any process, under any hash seed and from any snapshot."""

import os
import subprocess
import sys
from pathlib import Path

import msgpack
import pytest

from raftalloc.core.codec import entries
from raftalloc.core.machine import apply, fold
from raftalloc.core.model.commands import Entry
from raftalloc.core.state.root import State
from tests.core.support import specimens
from tests.core.support.replay_log import replay
from tests.core.support.walk import Walk
from tests.marks import heavy_after_first
from tools.support.choices import SeededRandom

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="module")
def walk():
    walk, rng = Walk(replicas=None), SeededRandom(3)
    walk.setup(rng)
    for _ in range(200):
        walk.step(rng)
    # Include every command type, even if it is rejected.
    walk.batch += specimens.entry().envelopes
    walk.now_ms += 1000
    walk.flush()
    return walk


@pytest.fixture(scope="module")
def log(walk):
    return [entries.encode_entry(entry) for entry in walk.harness.entries]


@pytest.mark.parametrize("hash_seed", heavy_after_first(["random", "0", "1"]))
def test_another_process_computes_the_same_digests(log, walk, hash_seed, tmp_path):
    file = tmp_path / "log"
    file.write_bytes(msgpack.packb(log))
    process = subprocess.run(
        [sys.executable, "-m", "tests.core.support.replay_log", str(file)],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        timeout=100,
        check=True,
    )
    assert process.stdout.split() == [
        replay(log)[0],
        entries.content_digest(walk.harness.state),
    ]


def test_hash_chain_covers_the_last_entry(log):
    assert replay(log)[0] != replay(log[:-1])[0]


def test_snapshot_plus_log_tail_equals_the_whole_log(log):
    """Restore at several indexes, fold some entries, then apply the rest."""
    states, folded = [State.genesis()], []
    for index, packed in enumerate(log, 1):
        state = entries.decode_state(entries.encode_state(states[-1]))
        applied = apply(state, entries.decode_entry(packed), index)
        states.append(state)
        folded.append(applied.events)
    for start in range(1, len(log), 37):
        follower = entries.decode_state(entries.encode_state(states[start]))
        for index in range(start + 1, len(log) + 1):
            entry = entries.decode_entry(log[index - 1])
            if index < start + 20:
                fold(follower, folded[index - 1], index=index, at_ms=entry.at_ms)
            else:
                assert apply(follower, entry, index).events == folded[index - 1]
        assert entries.encode_state(follower) == entries.encode_state(states[-1])


def test_renaming_nodes_changes_no_decision(log):
    renamed = [packed.replace(b"\xa2n1", b"\xa2x1").replace(b"\xa2n2", b"\xa2a9") for packed in log]
    state, other = State.genesis(), State.genesis()
    for index, (packed, renamed_entry) in enumerate(zip(log, renamed, strict=True), 1):
        outcomes = apply(state, entries.decode_entry(packed), index).outcomes
        theirs = apply(other, entries.decode_entry(renamed_entry), index).outcomes
        assert [(o.status, o.subject, o.count, o.token) for o in outcomes] == [
            (o.status, o.subject, o.count, o.token) for o in theirs
        ]


def test_time_is_monotonic_and_an_index_applies_once():
    state = State.genesis()
    apply(state, Entry(500, "r1", ()), 1)
    apply(state, Entry(400, "r2", ()), 2)
    assert state.now_ms == 500
    with pytest.raises(AssertionError, match="index 2 must be greater than 2"):
        apply(state, Entry(600, "r1", ()), 2)
