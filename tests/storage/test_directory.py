"""The identity, creation and locking of a data directory."""

import errno
import json
import os
from typing import TYPE_CHECKING

import pytest

from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.system import SystemDisk
from raftalloc.storage.directory import open_directory

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.storage.directory import DataDirectory


def open_data_directory(path: Path, cluster_id: str = "c", replica_id: str = "r1") -> DataDirectory:
    return open_directory(SystemDisk(), str(path), cluster_id=cluster_id, replica_id=replica_id)


def contents(path: Path) -> dict[str, bytes]:
    return {
        str(file.relative_to(path)): file.read_bytes() for file in path.rglob("*") if file.is_file()
    }


def test_new_directory_can_be_reopened_by_its_replica(tmp_path: Path):
    path = tmp_path / "deep" / "data"
    open_data_directory(path).close()
    reopened = open_data_directory(path)
    assert (path / "raft").is_dir()
    assert reopened.raft_path == str(path / "raft")
    assert reopened.events_path == str(path / "events")
    reopened.close()


@pytest.mark.parametrize(
    ("identity", "says"),
    [
        ({"format": 1, "cluster_id": "other", "replica_id": "r1"}, "belongs to cluster 'other'"),
        ({"format": 1, "cluster_id": "c", "replica_id": "r2"}, "belongs to replica 'r2'"),
        ({"format": 3, "cluster_id": "c", "replica_id": "r1"}, "use a newer raftalloc"),
        ({"format": 1}, "damaged"),
        ([], "damaged"),
    ],
)
def test_directory_of_another_owner_is_rejected_unchanged(
    tmp_path: Path, identity: object, says: str
):
    (tmp_path / "identity.json").write_text(json.dumps(identity))
    before = contents(tmp_path)
    with pytest.raises(DataDirectoryError, match=says):
        open_data_directory(tmp_path)
    assert contents(tmp_path) == before


def test_directory_with_unrelated_files_is_rejected_unchanged(tmp_path: Path):
    (tmp_path / "thesis.tex").write_text("mine")
    with pytest.raises(DataDirectoryError, match=r"thesis\.tex"):
        open_data_directory(tmp_path)
    assert contents(tmp_path) == {"thesis.tex": b"mine"}


def test_a_new_volume_can_be_used(tmp_path: Path):
    (tmp_path / "lost+found").mkdir()
    open_data_directory(tmp_path).close()
    assert (tmp_path / "identity.json").exists()


def test_lock_error_names_the_holders_pid(tmp_path: Path):
    first = open_data_directory(tmp_path)
    with pytest.raises(DataDirectoryError, match=f"in use by pid {os.getpid()}"):
        open_data_directory(tmp_path)
    first.close()
    open_data_directory(tmp_path).close()


def test_interrupted_creation_can_be_retried(tmp_path: Path):
    (tmp_path / "lock").write_bytes(b"12345")
    (tmp_path / "identity.json.tmp").write_bytes(b"{")
    open_data_directory(tmp_path).close()


def test_directory_with_subdirectories_but_no_identity_can_be_used(tmp_path: Path):
    (tmp_path / "raft").mkdir()
    (tmp_path / "events").mkdir()
    open_data_directory(tmp_path).close()


def test_directory_without_its_raft_log_is_rejected_unchanged(tmp_path: Path):
    open_data_directory(tmp_path).close()
    (tmp_path / "raft").rmdir()
    before = contents(tmp_path)
    with pytest.raises(DataDirectoryError, match=r"Raft log .* is missing"):
        open_data_directory(tmp_path)
    assert contents(tmp_path).keys() == before.keys()
    assert not (tmp_path / "raft").exists()


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EROFS, errno.EACCES])
@pytest.mark.parametrize("call", ["make_directory", "lock", "write"])
def test_unwritable_disk_error_gives_a_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, code: int
):
    def refuse(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(SystemDisk, call, refuse)
    with pytest.raises(DataDirectoryError, match=f"{os.strerror(code)}.*check its disk"):
        open_data_directory(tmp_path)
    assert not (tmp_path / "identity.json").exists()


def test_creation_on_a_nearly_full_disk_fails_and_can_be_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    open_data_directory(tmp_path / "old").close()
    with monkeypatch.context() as patch:
        patch.setattr(os, "posix_fallocate", full)
        with pytest.raises(DataDirectoryError, match=r"at least 4 MiB.*free some space"):
            open_data_directory(tmp_path / "new")
        assert os.listdir(tmp_path / "new") == ["lock"]
        open_data_directory(tmp_path / "old").close()
    open_data_directory(tmp_path / "new").close()


def test_full_disk_leaves_no_partial_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", full)
        with pytest.raises(DataDirectoryError, match="No space left"):
            open_data_directory(tmp_path)
    open_data_directory(tmp_path).close()
