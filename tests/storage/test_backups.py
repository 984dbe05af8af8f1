"""A backup is a single file, which is rejected unless it is complete and intact."""

import zlib
from pathlib import Path
from typing import Any

import pytest

from raftalloc.errors import DataDirectoryError
from raftalloc.storage.backups import (
    COMPRESSION_LEVEL,
    FORMAT,
    BackupHeader,
    BackupWriter,
    parse_header,
    read_backup,
)

HEADER = BackupHeader(FORMAT, "group", 7, "ab" * 32, 10, 1_000, "0.1")


def write_backup(path: Path) -> Path:
    with BackupWriter(path) as writer:
        writer.write_header(HEADER)
        writer.write_state(b"state")
        writer.write_state(b"state")
        writer.write_blocks([(3, b"three"), (7, b"seven")])
    return path


def interrupt_write(path: Path) -> None:
    with BackupWriter(path) as writer:
        writer.write_header(HEADER)
        raise ZeroDivisionError


def write_concurrently(path: Path) -> None:
    with BackupWriter(path) as writer:
        writer.write_header(HEADER)
        path.write_bytes(b"another's")


def test_frames_are_read_in_the_order_written(tmp_path: Path):
    found = list(read_backup(write_backup(tmp_path / "b")))
    assert parse_header(found[0][1]) == HEADER
    assert found[1:] == [
        ("state", b"state"),
        ("state", b"state"),
        ("blocks", [[3, b"three"], [7, b"seven"]]),
    ]
    assert [each.name for each in tmp_path.iterdir()] == ["b"], "no temporary file may remain"


def test_existing_file_is_kept_and_an_unfinished_backup_is_discarded(tmp_path: Path):
    path = write_backup(tmp_path / "b")
    before = path.read_bytes()
    with (
        pytest.raises(DataDirectoryError, match="already exists; choose another"),
        BackupWriter(path),
    ):
        """It is refused before it begins."""
    (tmp_path / "c.part").write_bytes(b"")
    with (
        pytest.raises(DataDirectoryError, match="running or was interrupted"),
        BackupWriter(tmp_path / "c"),
    ):
        """Another process may be writing it."""
    with pytest.raises(ZeroDivisionError):
        interrupt_write(tmp_path / "d")
    assert sorted(each.name for each in tmp_path.iterdir()) == ["b", "c.part"]
    assert path.read_bytes() == before


def test_only_the_owner_can_read_a_backup(tmp_path: Path):
    with BackupWriter(tmp_path / "backup") as writer:
        writer.write_header(HEADER)
    assert (tmp_path / "backup").stat().st_mode & 0o777 == 0o600


def test_first_of_two_writers_keeps_the_file_name(tmp_path: Path):
    path = tmp_path / "b"
    with pytest.raises(DataDirectoryError, match="already exists; choose another"):
        write_concurrently(path)
    assert path.read_bytes() == b"another's"


@pytest.mark.parametrize("at", [0, 25, 60, -1])
def test_error_locates_the_damage(tmp_path: Path, at: int):
    path = write_backup(tmp_path / "b")
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)
    with pytest.raises(DataDirectoryError, match=r"damaged at offset|not a raftalloc backup"):
        list(read_backup(path))


@pytest.mark.parametrize("cut", [1, 40, 100])
def test_truncated_file_is_rejected(tmp_path: Path, cut: int):
    path = write_backup(tmp_path / "b")
    path.write_bytes(path.read_bytes()[:-cut])
    with pytest.raises(DataDirectoryError, match="damaged at offset"):
        list(read_backup(path))


def test_missing_frame_is_detected(tmp_path: Path):
    path = write_backup(tmp_path / "b")
    data = path.read_bytes()
    payload = zlib.compress(b"\x92\xa5state\xc4\x05state", COMPRESSION_LEVEL)
    at = data.index(payload) - 8
    size = len(payload) + 8
    path.write_bytes(data[:at] + data[at + size :])
    with pytest.raises(DataDirectoryError, match="digest mismatch"):
        list(read_backup(path))


@pytest.mark.parametrize("content", [{}, {**dict.fromkeys(("a", "b"), 1)}, []])
def test_foreign_header_is_rejected(content: Any):
    with pytest.raises(DataDirectoryError, match="invalid backup header"):
        parse_header(content)


def test_error_names_a_missing_file(tmp_path: Path):
    with pytest.raises(DataDirectoryError, match="no such file"):
        list(read_backup(tmp_path / "nowhere"))
