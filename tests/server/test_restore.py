"""Restore rejects inconsistent backups and non-empty target directories."""

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from raftalloc.config import load_config
from raftalloc.core.codec import entries
from raftalloc.core.state.root import State
from raftalloc.errors import DataDirectoryError
from raftalloc.server.restore import restore
from raftalloc.storage.backups import FORMAT, BackupHeader, BackupWriter

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.config import Config

STATE = entries.encode_state(State.genesis())
HEADER = BackupHeader(FORMAT, "old", 0, entries.CHAIN_START.hex(), len(STATE), 1_000, "0.1")
CONFIG = """
[cluster]
id = "new"
[tls]
mode = "off"
[storage]
data_dir = "data"
[replicas.n1]
grpc = "127.0.0.1:7001"
raft = "127.0.0.1:7101"
http = "127.0.0.1:7201"
"""


def write_config(path: Path) -> Config:
    (path / "cluster.toml").write_text(CONFIG)
    return load_config(path / "cluster.toml")


def write_backup(path: Path, header: BackupHeader, blocks: list[tuple[int, bytes]]) -> Path:
    with BackupWriter(path / "backup") as writer:
        writer.write_header(header)
        writer.write_state(STATE)
        writer.write_blocks(blocks)
    return path / "backup"


def block(index: int, chain: bytes) -> tuple[int, bytes]:
    return index, entries.encode_block(entries.Block(index, 1_000, b"commands", b"events", chain))


@pytest.mark.parametrize(
    ("header", "blocks", "problem"),
    [
        (replace(HEADER, state_bytes=7), [], "snapshot is incomplete"),
        (replace(HEADER, index=5), [], "snapshot index does not match"),
        (HEADER, [block(3, b"a" * 32)], "events do not match the snapshot"),
        (HEADER, [block(3, b"a" * 32), block(9, b"b" * 32)], "before index 9 are missing"),
        (HEADER, [], "holds no log entries"),
        (HEADER, [(3, b"rubbish")], "events at index 3"),
    ],
)
def test_inconsistent_backup_is_rejected_and_creates_nothing(tmp_path, header, blocks, problem):
    config = write_config(tmp_path)
    with pytest.raises(DataDirectoryError, match=problem):
        restore(write_backup(tmp_path, header, blocks), config)
    assert not (tmp_path / "data").exists()


def test_non_empty_directory_is_rejected_unchanged(tmp_path):
    config = write_config(tmp_path)
    used = tmp_path / "data" / "n1"
    used.mkdir(parents=True)
    (used / "identity.json").write_text("mine")
    with pytest.raises(DataDirectoryError, match="is not empty"):
        restore(write_backup(tmp_path, HEADER, []), config)
    assert [each.name for each in used.iterdir()] == ["identity.json"]
    (used / "identity.json").unlink()
    (used / ".restoring1234").mkdir()
    with pytest.raises(DataDirectoryError, match="interrupted restore"):
        restore(tmp_path / "backup", config)
