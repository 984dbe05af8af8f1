"""Replicas that reach the same state by different routes, and must agree byte for byte."""

from contextlib import contextmanager
from dataclasses import replace
from itertools import islice

from raftalloc.core.codec import entries
from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.encoding.results import OutcomeColumns, Outcomes
from raftalloc.core.fastpath import kernel, runner
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.invariants import check
from raftalloc.core.machine import apply, fold
from raftalloc.core.state.fleet.node_search import best_node
from raftalloc.core.state.root import State

SNAPSHOT_STEPS = 250
"""Roughly the number of steps in the snapshot of a small state."""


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
        self._snapshot, self._events = entries.encode_state(self.fast), b""

    def apply(self, state, entry, index):
        columns = CommandColumns.from_envelopes(entry.envelopes) if entry.envelopes else ()
        with use_kernel(None):
            result = apply(state, entry, index)
        with use_kernel():
            fast = apply(self.fast, replace(entry, envelopes=columns), index)
        self._snapshot = entries.encode_state(state)
        self._events = entries.encode_events(result.events)
        assert fast == result, "the fast path decides differently"
        assert entries.encode_events(fast.events) == self._events
        assert entries.encode_state(self.fast) == self._snapshot
        parts = fast.outcomes.parts if isinstance(fast.outcomes, Outcomes) else [fast.outcomes]
        self.fast_outcomes = fast.outcomes
        self.last_batched = sum(len(p.status) for p in parts if isinstance(p, OutcomeColumns))
        self.batched += self.last_batched
        return result


class AllReplicas(FastPathReplica):
    """Also checks the invariants, the codecs, snapshots in progress and three more replicas.

    One is restored from a snapshot before every entry, and one only folds events. The third, the
    follower, folds while `follower_folds` is set and otherwise decides.
    """

    def __init__(self):
        super().__init__()
        self._restored, self._folded, self._follower = (State.genesis() for _ in range(3))
        self.follower_folds = False
        self._chain = entries.CHAIN_START

    def restore_follower(self):
        """Restart the follower from a snapshot of the current state."""
        self._follower = entries.decode_state(self._snapshot)

    def apply(self, state, entry, index):
        token_before = state.token
        with self._snapshot_in_progress(state), self._snapshot_in_progress(self.fast):
            result = super().apply(state, entry, index)
        assert state.token >= token_before
        self._check_replicas(entry, result, index)
        self._check_codecs(entry, result, index)
        for each in (state, self.fast, self._restored):
            assert check(each) == []
        return result

    @contextmanager
    def _snapshot_in_progress(self, state):
        expected, writer = self._snapshot, entries.SnapshotWriter(state)
        steps = iter(writer)
        list(islice(steps, state.index * 37 % SNAPSHOT_STEPS))
        yield
        list(steps)
        assert b"".join(writer.chunks) == expected, "a later change leaked into a snapshot"

    def _check_replicas(self, entry, result, index):
        for name, replica, folds in (
            ("restored", self._restored, False),
            ("folded", self._folded, True),
            ("follower", self._follower, self.follower_folds),
        ):
            if folds:
                fold(replica, result.events, index=index, at_ms=entry.at_ms)
            else:
                assert apply(replica, entry, index) == result, f"the {name} replica diverged"
            assert entries.encode_state(replica) == self._snapshot, f"the {name} state differs"
        self._restored = entries.decode_state(self._snapshot)
        assert entries.encode_state(self._restored) == self._snapshot

    def _check_codecs(self, entry, result, index):
        encoded = entries.encode_entry(entry)
        assert entries.decode_entry(encoded) == entry
        assert entries.decode_events(self._events) == result.events
        self._chain = entries.next_chain(self._chain, index, encoded, self._events)
        block = entries.Block(index, entry.at_ms, encoded, self._events, self._chain)
        assert entries.decode_block(entries.encode_block(block)) == block
