"""`raftalloc log` on intact and damaged Raft logs."""

import json
import os
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from raftalloc.cli.main import app
from raftalloc.core.codec.entries import encode_entry
from raftalloc.core.model.commands import CommandEnvelope, Cordon, Entry, Tick
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.raft.wal.journal import SEGMENT_BYTES, Journal
from raftalloc.raft.wal.segments import Identity

if TYPE_CHECKING:
    from pathlib import Path

    from typer.testing import Result


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A replica's data directory with a log of three terms."""
    (tmp_path / "raft").mkdir()
    journal = open_log(tmp_path)
    journal.setCurrentTerm(1, "n1")
    journal.add(b"\x01", 1, 1)
    envelopes = (
        CommandEnvelope(Cordon("a")),
        CommandEnvelope(Cordon("b")),
        CommandEnvelope(Tick()),
    )
    journal.add(b"\0" + encode_entry(Entry(5, "n1", envelopes)), 2, 1)
    journal.add(b"\0not an entry", 3, 1)
    journal.flush()
    journal.deleteEntriesFrom(2)
    journal.setCurrentTerm(3, None)
    journal.add(b"\x01", 3, 3)
    journal.setRaftCommitIndex(2)
    journal.close()
    return tmp_path


def open_log(path: Path, segment_bytes: int = SEGMENT_BYTES) -> Journal:
    identity = Identity("test", "n1")
    return Journal(
        SystemLogDisk(),
        str(path / "raft"),
        identity,
        token=os.urandom,
        segment_bytes=segment_bytes,
    )


def run_log(*words: str) -> Result:
    return CliRunner().invoke(app, ["log", *words])


def json_lines(result: Result) -> list[dict[str, Any]]:
    return [json.loads(line) for line in result.stdout.splitlines()]


def test_verify_summarizes_the_log(data: Path):
    result = run_log("verify", str(data))
    assert result.exit_code == 0
    assert "replica n1 of test: entries 1..3, term 3, no vote" in result.stdout
    assert "committed at least up to 2" in result.stdout
    report = json.loads(run_log("verify", str(data / "raft"), "--json").stdout)
    assert (report["ok"], report["last_index"], report["unfinished_bytes"]) == (True, 3, 0)


def test_dump_lists_records_in_order(data: Path):
    result = run_log("dump", str(data))
    assert result.exit_code == 0
    printed = [line.split("  (batch")[0].split(" (batch")[0] for line in result.stdout.splitlines()]
    assert printed[0] == "term 1, vote for n1"
    assert printed[1] == "entry 1 term 1: Raft internal"
    assert printed[2].startswith("entry 2 term 1: Cordon*2 Tick*1 (")
    assert printed[3].startswith("entry 3 term 1: not decodable")
    assert printed[4:] == [
        "entries above 2 truncated: conflict with the leader's log",
        "term 3, vote for none",
        "entry 3 term 3: Raft internal",
        "commit 2",
    ]


def test_json_dump_has_one_record_per_line(data: Path):
    records = json_lines(run_log("dump", str(data), "--json", "--from", "2"))
    entries = [record for record in records if record["kind"] == "entry"]
    assert [record["a"] for record in entries] == [2, 3, 3]
    assert entries[0]["asked"] == {"Cordon": 2, "Tick": 1}
    assert bytes.fromhex(entries[1]["payload"]) == b"\0not an entry"
    assert len(json_lines(run_log("dump", str(data), "--json", "-n", "2"))) == 2


def test_dump_of_one_index_includes_its_truncation(data: Path):
    (printed,) = run_log("dump", str(data), "--from", "2", "-n", "1").stdout.splitlines()
    assert printed.startswith("entry 2 term 1: Cordon*2 Tick*1 (")
    printed = run_log("dump", str(data), "--from", "3", "-n", "1").stdout
    assert [line.split()[:2] for line in printed.splitlines()] == [
        ["entry", "3"],
        ["entries", "above"],
        ["entry", "3"],
    ]
    missing = run_log("dump", str(data), "--from", "9", "-n", "1")
    assert missing.exit_code == 1
    assert "no entries at or after index 9: the log holds 1..3" in missing.stderr


def test_dump_of_a_range_before_the_log_says_that_the_log_starts_later(tmp_path: Path):
    (tmp_path / "raft").mkdir()
    journal = open_log(tmp_path)
    journal.add(b"\x01", 5000, 1)
    journal.close()
    missing = run_log("dump", str(tmp_path), "--from", "1000", "-n", "20")
    assert missing.exit_code == 1
    assert "index 1000 is before the first entry: the log holds 5000..5000" in missing.stderr


def test_damaged_log_exits_with_1(data: Path):
    (path,) = (data / "raft").glob("*.wal")
    content = bytearray(path.read_bytes())
    content[content.index(b"not an entry")] ^= 1
    path.write_bytes(content)
    result = run_log("verify", str(data))
    assert result.exit_code == 1
    assert f"{path}: offset " in result.stderr
    report = json.loads(run_log("verify", str(data), "--json").stdout)
    assert report["ok"] is False
    assert str(path) in report["problem"]
    assert path.read_bytes() == content


def test_missing_last_segment_is_reported(data: Path):
    journal = open_log(data, segment_bytes=8192)
    journal.add(b"x" * (1 << 20), 4, 3)
    journal.flush()
    journal.close()
    first, newest = sorted((data / "raft").glob("*.wal"))
    assert run_log("verify", str(data)).exit_code == 0
    newest.unlink()
    result = run_log("verify", str(data))
    assert result.exit_code == 1
    message = " ".join(result.stderr.split())
    assert f"{first}: offset " in message
    assert "the next segment, 2, is missing" in message
    assert "raftalloc replica replace" in message


def test_torn_write_is_reported_and_left_unchanged(data: Path):
    journal = open_log(data)
    journal.add(b"x" * 3_000, 4, 3)
    journal.close()
    (path,) = (data / "raft").glob("*.wal")
    content = bytearray(path.read_bytes())
    sector = (content.index(b"x" * 3_000) // 512 + 2) * 512
    content[sector : sector + 512] = bytes(512)
    path.write_bytes(content)
    result = run_log("verify", str(data))
    assert result.exit_code == 0
    assert "entries 1..3" in result.stdout
    assert "at the end; the next start truncates it" in result.stdout
    assert path.read_bytes() == content


def test_locked_log_error_names_the_process(data: Path):
    journal = open_log(data)
    result = run_log("verify", str(data))
    journal.close()
    assert result.exit_code == 6
    assert f"in use by pid {os.getpid()}" in result.stderr


def test_directory_without_a_log_is_rejected(tmp_path: Path):
    for path in (tmp_path, tmp_path / "nowhere"):
        result = run_log("dump", str(path))
        assert result.exit_code == 6
        assert "no Raft log found" in result.stderr
    assert os.listdir(tmp_path) == []
