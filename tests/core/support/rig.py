"""Runs entries of a log through the core in every way there is, and sees that all come to the same.

After each entry: the laws hold; the fold of the events, a state read back from bytes before the entry, one that was
restored some entries ago and one that folds some entries and applies others have the same bytes; entry, events and
block survive their codecs; what is written down meanwhile is the state as it was; the audit agrees with every event
and outcome; the views tell what the audit knows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice

from raftalloc.core.codec import entries
from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.encoding.results import OutcomeColumns, Outcomes
from raftalloc.core.fastpath import kernel, runner
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.invariants import check
from raftalloc.core.machine import ApplyResult, apply, fold, next_due_ms
from raftalloc.core.model.commands import CommandEnvelope, Entry
from raftalloc.core.query import reservations as reservation_views
from raftalloc.core.query import views
from raftalloc.core.state.node_search import best_node
from raftalloc.core.state.root import State
from tests.core.oracle.audit import Audit

WRITING_STEPS = 250
"""About as many as it takes to write a small state down."""


@contextmanager
def in_batches(loop: kernel.KernelFunction | None = kernel.run) -> Iterator[None]:
    """Whatever is plain is decided as columns, by the loop as it is before it is compiled; with None, nothing is."""
    before = KERNEL.run, runner.RUN_MIN, best_node.run
    KERNEL.run, runner.RUN_MIN = loop, 1  # type: ignore[misc]
    if loop is None:
        best_node.run = best_node.fallback
    try:
        yield
    finally:
        KERNEL.run, runner.RUN_MIN, best_node.run = before  # type: ignore[misc]


class Rig:
    """One log, and everything that follows it. judged: whether the audit has a say."""

    def __init__(self, *, judged: bool = True) -> None:
        self.judged = judged
        self.state = State.genesis()
        self.folded = State.genesis()
        self.restored = State.genesis()
        self.follower = State.genesis()
        self.batched = State.genesis()
        self.together = 0
        self.chain = entries.CHAIN_START
        self.audit = Audit()
        self.index = 0
        self.log: list[Entry] = []
        self._data = entries.encode_state(self.state)
        """Of the state as it is now, which costs more than most entries do."""
        self._reborn = entries.decode_state(self._data)

    def enter(
        self, at_ms: int, asked: Sequence[CommandEnvelope], *, follower_folds: bool = False
    ) -> ApplyResult:
        """One entry, by every way."""
        entry = Entry(at_ms, "r1", tuple(asked))
        self.log.append(entry)
        self.index += 1
        packed = entries.encode_entry(entry)
        assert entries.decode_entry(packed) == entry
        token_before, before = self.state.token, self._data
        applied = _written_meanwhile(
            self.state, before, lambda: apply(self.state, entry, self.index)
        )
        events = entries.encode_events(applied.events)
        assert entries.decode_events(events) == applied.events
        self._data = entries.encode_state(self.state)
        self._same_in_batches(entry, applied, before, events)
        self._all_agree(entry, applied, follower_folds=follower_folds)
        assert self.state.token >= token_before
        assert check(self.state) == []
        if self.judged:
            self.audit.observe(entry, applied)
            self._views_agree()
        else:
            self.audit.follow(entry, applied)
        self._block(entry.at_ms, packed, events)
        return applied

    def restore(self) -> None:
        """From here on `restored` is what a snapshot of now gives."""
        self.restored = entries.decode_state(self._data)

    def _all_agree(self, entry: Entry, applied: ApplyResult, *, follower_folds: bool) -> None:
        fold(self.folded, applied.events, index=self.index, at_ms=entry.at_ms)
        assert apply(self._reborn, entry, self.index) == applied, (
            "a state from bytes decides otherwise"
        )
        assert apply(self.restored, entry, self.index) == applied, "a restored state strays"
        if follower_folds:
            fold(self.follower, applied.events, index=self.index, at_ms=entry.at_ms)
        else:
            assert apply(self.follower, entry, self.index) == applied, "a folded state strays"
        others = {"folded": self.folded, "reborn": self._reborn, "restored": self.restored}
        for name, other in {**others, "follower": self.follower}.items():
            assert entries.encode_state(other) == self._data, f"the {name} state has other bytes"
        self._reborn = entries.decode_state(self._data)
        assert entries.encode_state(self._reborn) == self._data
        assert check(self._reborn) == []

    def _same_in_batches(
        self, entry: Entry, applied: ApplyResult, before: bytes, events: bytes
    ) -> None:
        """A replica that decides runs of plain commands as columns gives the same bytes as one that has no compiler."""
        with in_batches():
            asked = CommandColumns.from_envelopes(entry.envelopes) if entry.envelopes else ()
            together = Entry(entry.at_ms, entry.proposer, asked)
            found = _written_meanwhile(
                self.batched, before, lambda: apply(self.batched, together, self.index)
            )
        assert entries.encode_events(found.events) == events, "a batch does something else"
        assert found == applied
        assert entries.encode_state(self.batched) == self._data
        assert check(self.batched) == []
        if isinstance(found.outcomes, Outcomes):
            runs = [part for part in found.outcomes.parts if isinstance(part, OutcomeColumns)]
            self.together += sum(len(run.status) for run in runs)

    def _block(self, at_ms: int, entry: bytes, events: bytes) -> None:
        self.chain = entries.next_chain(self.chain, self.index, entry, events)
        block = entries.Block(self.index, at_ms, entry, events, self.chain)
        assert entries.decode_block(entries.encode_block(block)) == block

    def _views_agree(self) -> None:
        """What the state shows is what the events told."""
        state, world = self.state, self.audit.world
        assert state.now_ms == world.now_ms
        assert state.live_count() == len(world.live)
        assert state.pending_count() == len(world.waiting)
        for row_id in world.rows:
            self._row_agrees(row_id)
        for name in world.quotas:
            quota = views.quota(state, name)
            assert quota is not None
            used = {k: world.charged(name, k) for k in [*self.audit.truth.known_kinds()]}
            assert dict(quota.used) == {kind: amount for kind, amount in used.items() if amount}
        shown = views.allocations(state, limit=len(world.live) + 1)
        assert [a.allocation_id for a in shown] == sorted(world.live)
        for allocation in shown:
            live = world.live[allocation.allocation_id]
            assert allocation.demand == live.grant.demand
            assert allocation.suppliers == live.grant.suppliers
            assert allocation.devices == live.grant.devices
            assert (allocation.expires_ms, allocation.ends_ms) == (live.expires_ms, live.ends_ms)
        waiting = views.pending_requests(state, limit=len(world.waiting) + 1)
        assert [w.request_id for w in waiting] == sorted(world.waiting)
        ranks = {i: world.rank(w, world.level_now(w)) for i, w in world.waiting.items()}
        order = sorted(ranks.values())
        for each in waiting:
            assert order[each.position - 1] == ranks[each.request_id]
            assert views.pending_request(state, each.request_id) == each
        self._windows_agree()
        self._due_agrees()

    def _row_agrees(self, row_id: str) -> None:
        state, world = self.state, self.audit.world
        row, node = world.rows[row_id], views.node(state, row_id)
        assert node is not None
        assert node.state == row.state
        report = world.reports.get(row_id)
        shown = node.measured, node.measured_until_ms
        assert shown == ((report.event.shares, report.event.until_ms) if report else ((), 0))
        kept = self.state.fleet.load_reports.by_row.get(self.state.fleet.row(row_id))
        assert dict(kept.beyond if kept else ()) == (report.beyond if report else {})
        used = dict(node.used)
        held = dict(node.held)
        for kind in self.audit.truth.known_kinds():
            free = row.capacity.get(kind, 0) - used.get(kind, 0) - held.get(kind, 0)
            assert free == world.free(row_id, kind)

    def _windows_agree(self) -> None:
        world = self.audit.world
        shown = reservation_views.reservations(self.state)
        assert [r.reservation_id for r in shown] == sorted(world.windows)
        for each in shown:
            window = world.windows[each.reservation_id]
            left = world.undrawn(window) if window.open else {}
            assert dict(each.remaining) == {kind: amount for kind, amount in left.items() if amount}
            assert (each.node_id, each.suppliers) == (window.made.node_id, window.made.suppliers)

    def _due_agrees(self) -> None:
        """No deadline of anything is later than what the state says is due."""
        world = self.audit.world
        times = [live.deadline_ms for live in world.live.values()]
        times += [waits.queued.deadline_ms for waits in world.waiting.values()]
        for window in world.windows.values():
            times.append(window.made.end_ms if window.open else window.made.start_ms)
        times += [row.deadline_ms for row in world.rows.values()]
        times += [report.event.until_ms for report in world.reports.values()]
        times += [tried.retry_ms for tried in world.drains.values()]
        earliest = min((t for t in times if t), default=0)
        due = next_due_ms(self.state)
        assert not earliest or 0 < due <= earliest


def _written_meanwhile(
    state: State, before: bytes, change: Callable[[], ApplyResult]
) -> ApplyResult:
    """Change a state while it is being written down: what is written is what it was."""
    writing = entries.SnapshotWriter(state)
    steps = iter(writing)
    for _ in islice(steps, state.index * 37 % WRITING_STEPS):
        pass
    applied = change()
    for _ in steps:
        pass
    assert b"".join(writing.chunks) == before, "a change shows in what is written of before"
    return applied
