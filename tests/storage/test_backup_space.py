"""Backups are compressed, and make room for themselves without risking the last good one."""

import errno
import os

import pytest

from raftalloc.errors import DataDirectoryError
from raftalloc.security.keyring import NO_ENCRYPTION
from raftalloc.storage import backups
from raftalloc.storage.backup_pruning import BackupPruner
from raftalloc.storage.backups import BackupWriter, read_backup
from tests.keys import FIRST
from tests.server.support.damage import flip_byte
from tools.support.volumes import MIB, leave_free

REPETITIVE = b"allocation " * 100_000


def write(path, state, keyring=NO_ENCRYPTION):
    with BackupWriter(path, keyring) as writer:
        writer.write_state(state)


def write_pruning(path, size, pattern="*.backup"):
    """Write an incompressible backup, and return the names of the deleted files."""
    deleted = []
    pruner = BackupPruner(path, pattern, NO_ENCRYPTION, lambda old: deleted.append(old.name))

    def attempt():
        pruner.make_room()
        write(path, os.urandom(size))

    pruner.write_with_room(attempt)
    return deleted


@pytest.mark.parametrize("keyring", [NO_ENCRYPTION, FIRST])
def test_backup_is_compressed_before_it_is_encrypted(tmp_path, keyring):
    write(path := tmp_path / "backup", REPETITIVE, keyring)
    assert path.stat().st_size < len(REPETITIVE) / 20
    assert list(read_backup(path, keyring)) == [("state", REPETITIVE)]


def test_frame_that_expands_too_far_is_refused(tmp_path, monkeypatch):
    write(path := tmp_path / "backup", REPETITIVE)
    monkeypatch.setattr(backups, "PAYLOAD_BYTES_MAX", MIB)
    with pytest.raises(DataDirectoryError, match="expands to more than 1 MiB"):
        list(read_backup(path))


def test_backup_is_renamed_where_hard_links_are_unsupported(tmp_path, monkeypatch):
    def link(_source, _target):
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

    monkeypatch.setattr(os, "link", link)
    write(path := tmp_path / "backup", b"state")
    assert list(tmp_path.iterdir()) == [path]
    assert list(read_backup(path)) == [("state", b"state")]


@pytest.mark.slow
def test_full_volume_loses_its_oldest_backups_only(volume):
    (volume / "0-notes.backup").write_text("not a backup")
    write(volume / "0.other", b"another cluster")
    for number in (1, 2, 3, 4):
        write(volume / f"{number}.backup", os.urandom(MIB))
    leave_free(volume, MIB // 2)
    with pytest.raises(DataDirectoryError, match="use --prune"):
        write_pruning(volume / "5.backup", MIB, pattern="")
    assert write_pruning(volume / "5.backup", MIB) == ["1.backup"]
    assert write_pruning(volume / "6.backup", 2 * MIB) == ["2.backup", "3.backup", "4.backup"]


@pytest.mark.slow
@pytest.mark.parametrize("keyring", [NO_ENCRYPTION, FIRST])
def test_newest_intact_backup_is_never_pruned(volume, keyring):
    for number in (1, 2, 3):
        write(volume / f"{number}.backup", os.urandom(MIB), keyring)
    flip_byte(volume / "3.backup")
    leave_free(volume, 0)
    with pytest.raises(DataDirectoryError, match="no room"):
        write_pruning(volume / "4.backup", 3 * MIB)
    assert [path.name for path in volume.glob("*.backup*")] == ["2.backup"]
