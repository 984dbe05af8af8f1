"""Crash consistency of the Raft journal, on a disk that can lose power during any operation.

The recovered state must equal an earlier state, no older than the last one reported durable.
"""

import contextlib
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftalloc.errors import DataDirectoryError
from raftalloc.raft.wal.journal import Journal
from raftalloc.raft.wal.recovery import read_log
from raftalloc.security.keyring import Keyring
from tests.keys import with_and_without_encryption
from tests.marks import campaign
from tests.raft.support.logs import (
    DIRECTORY,
    IDENTITY,
    LogState,
    append,
    log_state,
    new_disk,
    open_journal,
    segment_names,
    segment_path,
)
from tools.simulation.disk import Killed, SimulatedDisk

if TYPE_CHECKING:
    import random  # noqa: TID251 - a seeded source, given by hypothesis

SIZES = st.sampled_from([0, 1, 30, 300, 700, 3_000, 9_000])
STEPS = st.one_of(
    st.tuples(st.just("append"), st.lists(SIZES, min_size=1, max_size=6)),
    st.tuples(st.just("truncate"), st.floats(0, 1)),
    st.tuples(st.just("compact"), st.floats(0, 1)),
    st.tuples(st.just("rebase"), st.integers(0, 50)),
    st.tuples(st.just("vote"), st.sampled_from([None, "a", "b"])),
    st.tuples(st.just("commit"), st.just(0)),
    st.tuples(st.sampled_from(["sync", "work", "flush", "restart", "kill", "cut"]), st.just(0)),
    st.tuples(st.sampled_from(["cut at", "kill at"]), st.integers(0, 12)),
)


class CrashHarness:
    """Drives one journal through crashes. `history` maps each change sequence to the log's state."""

    def __init__(self, rng: random.Random, keyring: Keyring) -> None:
        self.keyring = keyring
        self.disk = SimulatedDisk(rng)
        self.term = 1
        self.number = 0
        self._loses_power = False
        self.journal: Journal
        self.history: dict[int, LogState]
        self._open()

    def _open(self) -> None:
        self.journal = open_journal(self.disk, keyring=self.keyring)
        self.term = max(self.term, self.journal.getCurrentTerm())
        self.history = {self.journal.change_sequence: log_state(self.journal)}

    def step(self, name: str, argument: Any) -> None:
        try:
            getattr(self, "do_" + name.replace(" ", "_"))(argument)
        except Killed:
            self._crash(power=self._loses_power)
        self.history[self.journal.change_sequence] = log_state(self.journal)

    def do_append(self, sizes: list[int]) -> None:
        for size in sizes:
            self.number += 1
            append(self.journal, b"%d " % self.number + b"x" * size, term=self.term)
            self.history[self.journal.change_sequence] = log_state(self.journal)

    def do_truncate(self, share: float) -> None:
        self.term += 1
        self.journal.deleteEntriesFrom(int(share * len(self.journal)))

    def do_compact(self, share: float) -> None:
        self.journal.deleteEntriesTo(int(share * len(self.journal)))

    def do_rebase(self, beyond: int) -> None:
        self.journal.rebase(self.journal.last_index + 1 + beyond, self.term)

    def do_vote(self, vote: str | None) -> None:
        self.term += 1
        self.journal.setCurrentTerm(self.term, vote)

    def do_commit(self, _: int) -> None:
        self.journal.setRaftCommitIndex(self.journal.last_index)

    def do_sync(self, _: int) -> None:
        self.journal.sync()

    def do_work(self, _: int) -> None:
        self.disk.run_one()

    def do_flush(self, _: int) -> None:
        self.journal.flush()
        assert self.journal.durable_sequence == self.journal.change_sequence

    def do_restart(self, _: int) -> None:
        before = log_state(self.journal)
        self.journal.close()
        self._open()
        assert log_state(self.journal) == before

    def do_kill(self, _: int) -> None:
        self._crash(power=False)

    def do_cut(self, _: int) -> None:
        self._crash(power=True)

    def do_kill_at(self, operations: int) -> None:
        self._flush_until(operations, power=False)

    def do_cut_at(self, operations: int) -> None:
        self._flush_until(operations, power=True)

    def _flush_until(self, operations: int, *, power: bool) -> None:
        """Crash after this many disk operations: during the flush or during the following recovery."""
        self._loses_power = power
        self.disk.kill_after = operations
        self.journal.flush()
        self._crash(power=power, reopen_operations=self.disk.kill_after)

    def _crash(self, *, power: bool, reopen_operations: int | None = None) -> None:
        durable = self.journal.durable_sequence
        last = self.journal.change_sequence
        crash = self.disk.cut_power if power else self.disk.kill
        crash()
        if reopen_operations is not None:
            self.disk.kill_after = reopen_operations
        allowed = [
            self.history[sequence]
            for sequence in range(durable, last + 1)
            if sequence in self.history
        ]
        try:
            self._open()
        except Killed:
            crash()
            self._open()
        self.disk.kill_after = 1 << 62
        assert log_state(self.journal) in allowed


@with_and_without_encryption
@settings(max_examples=campaign(short=100, long=300))
@given(st.randoms(use_true_random=False), st.lists(STEPS, max_size=40))
@pytest.mark.slow
def test_recovery_returns_an_earlier_state_with_all_durable_changes(
    keyring: Keyring, rng: random.Random, steps: list[tuple[str, Any]]
):
    harness = CrashHarness(rng, keyring)
    for name, argument in steps:
        harness.step(name, argument)
    harness.step("cut", 0)
    expected = log_state(harness.journal)
    harness.journal.close()
    assert log_state(open_journal(harness.disk, keyring=keyring)) == expected


def detects_missing_segment(disk: SimulatedDisk, keyring: Keyring) -> bool:
    """Return whether recovery refuses the log once its newest segment is removed."""
    newest = segment_path(len(segment_names(disk)))
    inode = disk.files.pop(newest)
    try:
        read_log(disk, DIRECTORY, IDENTITY, keyring=keyring)
    except DataDirectoryError:
        return True
    finally:
        disk.files[newest] = inode
    return False


@with_and_without_encryption
@pytest.mark.parametrize("power", [False, True])
@pytest.mark.parametrize("seed", range(10))
def test_crash_during_segment_creation_loses_nothing_durable(
    seed: int, power: bool, keyring: Keyring
):
    outcomes: list[tuple[bool, int]] = []
    for operations in range(12):
        disk = new_disk(seed)
        journal = open_journal(disk, keyring=keyring)
        append(journal, b"x" * 2_000)
        journal.flush()
        append(journal, b"y" * 3_000)
        disk.kill_after = operations
        with contextlib.suppress(Killed):
            journal.flush()
        is_durable = journal.durable_index == 2
        (disk.cut_power if power else disk.kill)()
        if is_durable:
            assert detects_missing_segment(disk, keyring), "the seal precedes durability"
        reopened = open_journal(disk, keyring=keyring)
        assert reopened.last_index in ((2,) if is_durable else (1, 2))
        outcomes.append((is_durable, len(segment_names(disk))))
        if len(segment_names(disk)) == 2:
            assert detects_missing_segment(disk, keyring), "recovery completes the seal"
    assert outcomes[0] == (False, 1)
    assert outcomes[-1] == (True, 2)
