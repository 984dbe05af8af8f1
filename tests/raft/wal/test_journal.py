"""The Raft journal: recovery, group commit, disk errors and ownership."""

import asyncio
import errno
import os
import resource
from typing import TYPE_CHECKING

import pytest

from raftalloc.errors import DataDirectoryError, ReplicaFailed
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.raft.wal.journal import Journal
from raftalloc.raft.wal.log_state import Impossible
from raftalloc.raft.wal.segments import Identity, segment_name
from tests.raft.support.logs import (
    IDENTITY,
    SEGMENT_BYTES,
    append,
    log_state,
    new_disk,
    open_journal,
    segment_names,
    segment_path,
)

if TYPE_CHECKING:
    from pathlib import Path

    from tests.conftest import Run
    from tools.simulation.disk import SimulatedDisk


def reopen(journal: Journal, disk: SimulatedDisk) -> Journal:
    """Close and reopen the journal, and assert that its state is unchanged."""
    before = log_state(journal)
    journal.close()
    opened = open_journal(disk)
    assert log_state(opened) == before
    return opened


def test_empty_log_creates_no_files():
    disk = new_disk()
    journal = open_journal(disk)
    assert (len(journal), journal.last_index, journal.getCurrentTerm()) == (0, 0, 0)
    assert journal.getVotedForNodeId() is None
    reopen(journal, disk)
    assert segment_names(disk) == []


def test_entries_terms_and_votes_survive_restarts():
    disk = new_disk()
    journal = open_journal(disk)
    for term in range(1, 30):
        append(journal, b"", b"x" * term, bytes(term * 37), term=term)
        journal.setCurrentTerm(term, (None, "b", "")[term % 3])
        journal = reopen(journal, disk)
    assert len(segment_names(disk)) > 3
    assert [entry[1] for entry in journal[:]] == list(range(1, 88))
    assert journal[-1] == (bytes(29 * 37), 87, 29)


def test_truncation_is_recorded_without_rewriting():
    disk = new_disk()
    journal = open_journal(disk)
    append(journal, *(b"old %d" % number for number in range(500)))
    journal.flush()
    written = bytes(disk.files[segment_path(1)].content).rstrip(b"\0")
    journal.deleteEntriesFrom(3)
    append(journal, b"new", term=2)
    journal = reopen(journal, disk)
    assert journal[:] == [
        (b"old 0", 1, 1), (b"old 1", 2, 1), (b"old 2", 3, 1), (b"new", 4, 2),
    ]  # fmt: skip
    assert disk.files[segment_path(1)].content.startswith(written), "the file is append-only"
    journal.deleteEntriesFrom(0)
    journal = reopen(journal, disk)
    assert len(journal) == 0


def test_compaction_drops_whole_segments_and_keeps_term_and_vote():
    disk = new_disk()
    journal = open_journal(disk)
    journal.setCurrentTerm(3, "c")
    for _ in range(40):
        append(journal, *[b"x" * 200] * 10, term=3)
        journal.flush()
    had = len(segment_names(disk))
    journal.deleteEntriesTo(350)
    assert journal[0][1] == journal.first_index == 351
    assert len(segment_names(disk)) == had, "segments stay until the compaction is durable"
    journal.flush()
    left = segment_names(disk)
    assert 1 < len(left) < had / 4
    assert left[-1] != segment_name(1)
    journal = reopen(journal, disk)
    assert (journal.first_index, journal.last_index) == (351, 400)
    assert (journal.getCurrentTerm(), journal.getVotedForNodeId()) == (3, "c")
    append(journal, b"after", term=3)
    journal = reopen(journal, disk)
    assert journal[-1] == (b"after", 401, 3)


def test_log_can_restart_after_a_snapshot():
    disk = new_disk()
    journal = open_journal(disk)
    append(journal, b"a", b"b")
    journal.rebase(1_000, 7)
    append(journal, b"c", term=7)
    journal = reopen(journal, disk)
    assert journal[:] == [(b"c", 1_000, 7)]
    journal.clear()
    journal.add(b"d", 5_000, 9)
    journal.add(b"e", 5_001, 9)
    journal = reopen(journal, disk)
    assert journal[:] == [(b"d", 5_000, 9), (b"e", 5_001, 9)]


def test_recovery_handles_truncation_into_a_dropped_segment():
    disk = new_disk()
    journal = open_journal(disk)
    append(journal, *[b"x" * 100] * 90)
    journal.flush()
    journal.deleteEntriesFrom(40)  # this record is in a later segment than entry 41
    for _ in range(100):
        append(journal, *[b"y" * 100] * 3, term=2)
        journal.flush()
    journal.deleteEntriesTo(200)
    journal = reopen(journal, disk)
    assert segment_name(1) not in segment_names(disk)
    assert (journal.first_index, journal.last_index) == (201, 340)


def test_pending_changes_share_one_write_and_sync():
    disk = new_disk()
    journal = open_journal(disk, segment_bytes=1 << 20)
    append(journal, b"first")
    journal.flush()
    disk.counts.clear()
    notifications: list[int] = []
    journal.on_durable = lambda: notifications.append(journal.durable_index)
    append(journal, *[b"x"] * 50)
    journal.sync()
    append(journal, *[b"y"] * 70)
    journal.setCurrentTerm(9, "a")
    journal.sync()
    assert (journal.durable_index, journal.durable_vote) == (1, (0, None))
    assert disk.run_one()
    assert notifications == [51]
    assert journal.durable_sequence < journal.change_sequence
    assert disk.run_one(), "changes made during a sync are synced next"
    assert notifications == [51, 121]
    assert journal.durable_vote == (9, "a")
    assert journal.durable_sequence == journal.change_sequence
    assert (disk.counts["write"], disk.counts["sync"]) == (2, 2)
    assert not disk.run_one()


def test_entries_truncated_during_a_write_are_not_reported_durable():
    disk = new_disk()
    journal = open_journal(disk)
    append(journal, *[b"x"] * 10)
    journal.sync()
    journal.deleteEntriesFrom(4)
    append(journal, b"other", term=2)
    disk.run_one()
    assert journal.durable_index == 4
    journal.sync()
    disk.run_one()
    assert journal.durable_index == 5
    assert [entry[0] for entry in reopen(journal, disk)[3:]] == [b"x", b"other"]


@pytest.mark.parametrize("kind", ["write", "sync", "create", "rename", "sync_directory"])
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_nothing_is_reported_durable_after_a_disk_error(kind: str, code: int):
    disk = new_disk()
    journal = open_journal(disk)
    fatal: list[Exception] = []
    notifications: list[int] = []
    journal.on_fatal, journal.on_durable = fatal.append, lambda: notifications.append(1)
    append(journal, *[b"x" * 40] * 20)
    journal.sync()
    assert disk.run_one()
    durable, sequence = journal.durable_index, journal.durable_sequence
    notifications.clear()
    disk.fail(kind, code)
    for _ in range(20):
        append(journal, *[b"y" * 100] * 9)
        journal.sync()
        disk.run_one()
        if fatal:
            break
        durable, sequence = journal.durable_index, journal.durable_sequence
        notifications.clear()
    assert isinstance(fatal[0], ReplicaFailed)
    assert os.strerror(code) in str(fatal[0])
    disk.repair()
    append(journal, b"z")
    journal.sync()
    assert not disk.run_one(), "a failed sync is never tried again"
    journal.close()
    assert (journal.durable_index, journal.durable_sequence, notifications, len(fatal)) == (
        durable,
        sequence,
        [],
        1,
    )
    opened = open_journal(disk)
    assert opened.last_index >= durable


def test_recovery_rewrites_the_batch_of_a_failed_sync():
    disk = new_disk()
    journal = open_journal(disk)
    append(journal, b"a")
    journal.flush()
    append(journal, b"b")
    disk.fail("sync")
    journal.flush()
    assert journal.failure is not None
    disk.kill()
    disk.repair()
    # The page cache still has the entry and marks it clean, but the disk does not have it.
    opened = open_journal(disk)
    assert opened.last_index == 2
    disk.cut_power()
    assert open_journal(disk).last_index == 2, "recovery makes the recovered entries durable"


def test_recovery_syncs_writes_of_a_crashed_process():
    disk = new_disk()
    journal = open_journal(disk)
    append(journal, b"a")
    journal.flush()
    append(journal, b"b")
    disk.fail("sync")
    journal.flush()
    disk.files[segment_path(1)].dirty = [(0, bytes(disk.files[segment_path(1)].content))]
    disk.kill()
    disk.repair()
    assert open_journal(disk).last_index == 2
    for inode in disk.files.values():
        assert inode.dirty == []


def test_oversized_entry_gets_its_own_segment():
    disk = new_disk()
    journal = open_journal(disk)
    append(journal, b"a")
    journal.flush()
    append(journal, b"x" * 100_000)
    journal.flush()
    append(journal, b"b")
    journal = reopen(journal, disk)
    assert [len(entry[0]) for entry in journal[:]] == [1, 100_000, 1]
    assert len(segment_names(disk)) == 3


def test_the_commit_index_is_kept_as_a_hint_that_never_exceeds_the_log():
    disk = new_disk()
    journal = open_journal(disk)
    assert journal.getRaftCommitIndex() == 1
    append(journal, b"a", b"b", b"c")
    journal.setRaftCommitIndex(2)
    journal = reopen(journal, disk)
    assert journal.getRaftCommitIndex() == 2
    journal.setRaftCommitIndex(3)
    journal.onOneSecondTimer()
    assert disk.run_one()
    writes = disk.counts["write"]
    journal.onOneSecondTimer()
    assert not disk.run_one()
    assert disk.counts["write"] == writes, "an unchanged commit index is not rewritten"
    journal.deleteEntriesFrom(1)
    assert reopen(journal, disk).getRaftCommitIndex() == 1


def test_out_of_sequence_entries_are_rejected():
    disk = new_disk()
    journal = open_journal(disk)
    append(journal, b"a")
    with pytest.raises(Impossible, match="entry 3 of term 1 follows 1 of term 1"):
        journal.add(b"b", 3, 1)
    with pytest.raises(Impossible, match="of term 0 follows"):
        journal.add(b"b", 2, 0)
    assert journal.last_index == 1
    assert reopen(journal, disk).last_index == 1


@pytest.mark.parametrize("identity", [Identity("group", "b"), Identity("other", "a")])
def test_log_of_another_replica_is_refused_untouched(identity: Identity):
    disk = new_disk()
    journal = open_journal(disk)
    append(journal, b"a")
    journal.close()
    before = {name: bytes(inode.content) for name, inode in disk.files.items()}
    with pytest.raises(DataDirectoryError, match="belongs to replica 'a' of cluster 'group'"):
        open_journal(disk, identity=identity)
    assert {name: bytes(inode.content) for name, inode in disk.files.items()} == before


def test_lock_error_names_the_owning_process(tmp_path: Path):
    journal = Journal(SystemLogDisk(), str(tmp_path), IDENTITY, token=os.urandom)
    with pytest.raises(DataDirectoryError, match=f"in use by pid {os.getpid()}"):
        Journal(SystemLogDisk(), str(tmp_path), IDENTITY, token=os.urandom)
    journal.close()
    Journal(SystemLogDisk(), str(tmp_path), IDENTITY, token=os.urandom).close()


def test_pysyncobj_journal_file_is_refused(tmp_path: Path):
    (tmp_path / "journal").write_bytes(b"PYSYNCOBJ")
    with pytest.raises(DataDirectoryError, match="journal: unsupported log format"):
        Journal(SystemLogDisk(), str(tmp_path), IDENTITY, token=os.urandom)
    assert os.listdir(tmp_path) == ["journal"]


def test_real_sync_does_not_block_the_event_loop(tmp_path: Path, run: Run):
    async def scenario() -> None:
        journal = Journal(SystemLogDisk(), str(tmp_path), IDENTITY, token=os.urandom)
        durable = asyncio.Event()
        journal.on_durable = durable.set
        for number in range(20):
            append(journal, *[b"%d" % number] * 10)
            journal.sync()
            assert journal.durable_index < journal.last_index
            await durable.wait()
            durable.clear()
            assert journal.durable_index == journal.last_index
        append(journal, b"at the end")
        journal.close()
        opened = Journal(SystemLogDisk(), str(tmp_path), IDENTITY, token=os.urandom)
        assert opened.last_index == 201
        opened.close()

    run(scenario())


def test_disk_callbacks_run_in_order_even_after_close(run: Run):
    async def scenario() -> None:
        disk, results = SystemLogDisk(), list[OSError | None]()
        full = OSError(errno.ENOSPC, "full")

        def fail() -> None:
            raise full

        disk.submit(lambda: None, results.append)
        disk.submit(fail, results.append)
        disk.drain()
        await asyncio.sleep(0.01)
        assert results == [None, full]
        disk.submit(fail, results.append)
        disk.submit(lambda: None, results.append)
        disk.close()
        await asyncio.sleep(0)
        assert results == [None, full, full, None]

    run(scenario())


def test_write_waits_for_a_free_file_descriptor(tmp_path: Path, run: Run):
    async def scenario() -> None:
        journal = Journal(
            SystemLogDisk(), str(tmp_path), IDENTITY, token=os.urandom, segment_bytes=SEGMENT_BYTES
        )
        durable, fatal = asyncio.Event(), list[Exception]()
        journal.on_durable, journal.on_fatal = durable.set, fatal.append
        append(journal, b"in the first file")
        journal.sync()
        await durable.wait()
        durable.clear()
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        next_descriptor = os.dup(0)
        os.close(next_descriptor)
        resource.setrlimit(resource.RLIMIT_NOFILE, (next_descriptor, limits[1]))
        try:
            append(journal, bytes(SEGMENT_BYTES))
            journal.sync()
            await asyncio.sleep(0.1)
            assert not durable.is_set()
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        await durable.wait()
        assert journal.durable_index == journal.last_index
        assert not fatal
        journal.close()

    run(scenario())


def test_full_disk_error_has_a_remedy(tmp_path: Path, run: Run):
    class FullDisk(SystemLogDisk):
        def create(self, path: str, size: int):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    async def scenario() -> None:
        journal = Journal(FullDisk(), str(tmp_path), IDENTITY, token=os.urandom)
        failed: asyncio.Future[Exception] = asyncio.get_running_loop().create_future()
        journal.on_fatal = failed.set_result
        append(journal, b"a")
        journal.sync()
        error = await failed
        assert "No space left on device" in str(error)
        assert "free disk space" in str(error)
        assert journal.durable_index == 0
        journal.close()

    run(scenario())
