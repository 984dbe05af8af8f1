"""Skip markers in the Raft log."""

import os
from typing import TYPE_CHECKING

import pytest

from raftalloc.errors import InvalidRequest
from raftalloc.raft.offline import skip_entry
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.raft.wal.journal import Journal
from raftalloc.raft.wal.segments import Identity

if TYPE_CHECKING:
    from pathlib import Path


def open_journal(path: Path, segment_bytes: int = 8192) -> Journal:
    identity = Identity("group", "n1")
    return Journal(
        SystemLogDisk(), str(path), identity, token=os.urandom, segment_bytes=segment_bytes
    )


def filled_journal(path: Path, entries: int) -> Journal:
    journal = open_journal(path)
    journal.setCurrentTerm(1, "n1")
    for index in range(1, entries + 1):
        journal.add(b"\0" + bytes(1000), index, 1)
        journal.flush()
    return journal


def test_skip_survives_segment_rotation_and_restart(tmp_path: Path):
    journal = filled_journal(tmp_path, 20)
    journal.skip(7, 1234, "a bug")
    for index in range(21, 60):
        journal.add(b"\0" + bytes(1000), index, 1)
        journal.flush()
    journal.rebase(7, 1)
    journal.close()
    reopened = open_journal(tmp_path)
    assert dict(reopened.skips) == {7: "a bug"}
    assert reopened.first_index == 7
    reopened.rebase(8, 1)
    assert dict(reopened.skips) == {}, "compaction drops the marker"
    reopened.close()


def test_truncation_removes_the_skip(tmp_path: Path):
    journal = filled_journal(tmp_path, 5)
    journal.skip(4, 1234, "a bug")
    journal.skip(5, 1234, "another")
    journal.deleteEntriesFrom(4)
    assert dict(journal.skips) == {4: "a bug"}
    journal.close()
    reopened = open_journal(tmp_path)
    assert dict(reopened.skips) == {4: "a bug"}
    reopened.close()


@pytest.mark.parametrize(
    ("index", "reason", "problem"),
    [
        (9, "x", "is not in this log, which holds 1..5"),
        (3, " ", "give a reason"),
        (3, "x" * 501, "give a reason"),
    ],
)
def test_invalid_skip_is_rejected_without_writing(
    tmp_path: Path, index: int, reason: str, problem: str
):
    filled_journal(tmp_path, 5).close()
    before = {file.name: file.read_bytes() for file in tmp_path.glob("*.wal")}
    with pytest.raises(InvalidRequest, match=problem):
        skip_entry(str(tmp_path), index, at_ms=1, reason=reason, token=os.urandom)
    assert {file.name: file.read_bytes() for file in tmp_path.glob("*.wal")} == before


def test_internal_raft_entry_cannot_be_skipped(tmp_path: Path):
    journal = open_journal(tmp_path)
    journal.add(b"\x01", 1, 1)
    journal.close()
    with pytest.raises(InvalidRequest, match="internal to Raft"):
        skip_entry(str(tmp_path), 1, at_ms=1, reason="x", token=os.urandom)
