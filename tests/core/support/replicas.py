"""Replicas that reach the same state by different routes, and must agree byte for byte."""

from contextlib import contextmanager
from dataclasses import replace
from itertools import islice
from typing import ClassVar
from zlib import crc32

from raftalloc.core.codec import entries
from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.encoding.results import OutcomeColumns, Outcomes
from raftalloc.core.fastpath import kernel, runner
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.invariants import check
from raftalloc.core.machine import apply, fold
from raftalloc.core.state.fleet.node_search import best_node
from raftalloc.core.state.root import State
from tests.marks import is_full_run

SNAPSHOT_STEPS = 250
"""Roughly the number of steps in the snapshot of a small state."""
QUICK_SAMPLE = 10
"""The quick run compares snapshots after one entry in this many."""


@contextmanager
def use_kernel(loop=kernel.run):
    """Send every eligible command through `loop`, by default the interpreted fast-path kernel.

    With None, disable the fast path and the compiled node search.
    """
    before = KERNEL.run, runner.RUN_MIN, best_node.run
    KERNEL.run, runner.RUN_MIN = loop, 1
    if loop is None:
        best_node.run = best_node.fallback
    try:
        yield
    finally:
        KERNEL.run, runner.RUN_MIN, best_node.run = before


class FastPathReplica:
    """Applies each entry on the slow path, and to a second state on the fast path.

    Attributes:
        fast: The second state.
        fast_outcomes: Its outcomes for the last entry.
        last_batched: The number of commands of the last entry that took the fast path.
        batched: The same, over all entries.
    """

    def __init__(self):
        self.fast, self.fast_outcomes = State.genesis(), ()
        self.batched = self.last_batched = 0
        self._events = b""

    def apply(self, state, entry, index):
        result = self._apply_on_both_paths(state, entry, index)
        assert entries.encode_state(self.fast) == entries.encode_state(state)
        return result

    def _apply_on_both_paths(self, state, entry, index):
        columns = CommandColumns.from_envelopes(entry.envelopes) if entry.envelopes else ()
        with use_kernel(None):
            result = apply(state, entry, index)
        with use_kernel():
            fast = apply(self.fast, replace(entry, envelopes=columns), index)
        self._events = entries.encode_events(result.events)
        assert fast == result, "the fast path decides differently"
        assert entries.encode_events(fast.events) == self._events
        parts = fast.outcomes.parts if isinstance(fast.outcomes, Outcomes) else [fast.outcomes]
        self.fast_outcomes = fast.outcomes
        self.last_batched = sum(len(p.status) for p in parts if isinstance(p, OutcomeColumns))
        self.batched += self.last_batched
        return result


class AllReplicas(FastPathReplica):
    """Also checks the invariants, the codecs, snapshots in progress and three more replicas.

    One is restored from a snapshot before the entry, and one only folds events. The third, the
    follower, folds while `follower_folds` is set and otherwise decides. It is created once a test
    makes it differ from the first state.

    Checks that need snapshots cost ten times as much as the rest. They are not repeated for a log
    that has already passed them, such as a shared set-up, and the quick run samples them.
    """

    _checked_logs: ClassVar[set[tuple[type, bytes, bytes]]] = set()

    def __init__(self):
        super().__init__()
        self.follower_folds = False
        self._state = None
        self._snapshot = None
        self._restored = None
        self._follower = None
        self._folded = State.genesis()
        self._log = []
        self._chain = entries.CHAIN_START

    def restore_follower(self):
        """Restart the follower from a snapshot of the current state."""
        self._follower = entries.decode_state(self._current_snapshot())

    def apply(self, state, entry, index):
        self._state = state
        token_before = state.token
        encoded = entries.encode_entry(entry)
        log_key = type(self), self._chain, encoded
        is_sampled = is_full_run() or crc32(self._chain + encoded) % QUICK_SAMPLE == 0
        # A follower's history is not part of the log.
        is_new = log_key not in self._checked_logs or self._follower is not None
        if is_sampled and is_new:
            result = self._apply_with_snapshots(state, entry, index)
            self._check_codecs(entry, encoded, result, index)
            self._checked_logs.add(log_key)
        else:
            result = self._apply_on_both_paths(state, entry, index)
            self._apply_to_replicas(entry, result, index)
            self._snapshot = self._restored = None
        assert state.token >= token_before
        assert check(state) == []
        self._chain = entries.next_chain(self._chain, index, encoded, self._events)
        self._log.append((entry, index))
        return result

    def _current_snapshot(self):
        if self._snapshot is None:
            self._snapshot = entries.encode_state(self._state)
        return self._snapshot

    def _apply_with_snapshots(self, state, entry, index):
        before = self._current_snapshot()
        restored = self._restored or entries.decode_state(before)
        with _snapshot_in_progress(state, before), _snapshot_in_progress(self.fast, before):
            result = self._apply_on_both_paths(state, entry, index)
        self._apply_to_replicas(entry, result, index, restored)
        self._snapshot = entries.encode_state(state)
        for name, replica in (
            ("fast-path", self.fast),
            ("restored", restored),
            ("folded", self._folded),
            ("follower", self._follower),
        ):
            if replica is not None:
                assert entries.encode_state(replica) == self._snapshot, f"the {name} state differs"
        self._restored = entries.decode_state(self._snapshot)
        assert entries.encode_state(self._restored) == self._snapshot
        assert check(self.fast) == []
        assert check(self._restored) == []
        return result

    def _apply_to_replicas(self, entry, result, index, restored=None):
        fold(self._folded, result.events, index=index, at_ms=entry.at_ms)
        if restored is not None:
            assert apply(restored, entry, index) == result, "the restored replica diverged"
        if self.follower_folds:
            self._follower = self._follower or self._replay_log()
            fold(self._follower, result.events, index=index, at_ms=entry.at_ms)
        elif self._follower is not None:
            assert apply(self._follower, entry, index) == result, "the follower diverged"

    def _replay_log(self):
        state = State.genesis()
        for entry, index in self._log:
            apply(state, entry, index)
        return state

    def _check_codecs(self, entry, encoded, result, index):
        assert entries.decode_entry(encoded) == entry
        assert entries.decode_events(self._events) == result.events
        block = entries.Block(index, entry.at_ms, encoded, self._events, self._chain)
        assert entries.decode_block(entries.encode_block(block)) == block


@contextmanager
def _snapshot_in_progress(state, expected):
    writer = entries.SnapshotWriter(state)
    steps = iter(writer)
    list(islice(steps, state.index * 37 % SNAPSHOT_STEPS))
    yield
    list(steps)
    assert b"".join(writer.chunks) == expected, "a later change leaked into a snapshot"
