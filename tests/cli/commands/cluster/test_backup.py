"""`backup --prune` deletes nothing for a backup that has not started."""

import shutil
from pathlib import Path

import pytest

from raftalloc.api.v1 import admin_pb2, rollups_pb2
from raftalloc.errors import Forbidden, Unauthenticated, Unavailable
from raftalloc.storage.backups import TEMP_SUFFIX, BackupWriter
from raftalloc.storage.directory import IDENTITY

OLDER = ["1.backup", "2.backup", "3.backup"]
BACKUP = "backup backups/5.backup --prune *.backup --timeout 0.1"


@pytest.fixture
def backups(tmp_path, monkeypatch):
    """A directory with three backups, on a volume that reports no free space."""
    (directory := tmp_path / "backups").mkdir()
    for name in OLDER:
        with BackupWriter(directory / name) as writer:
            writer.write_state(b"state")
    measure = shutil.disk_usage

    def disk_usage(path):
        return measure(path)._replace(free=0) if path == Path("backups") else measure(path)

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    return lambda: sorted(path.name for path in directory.glob("*.backup"))


@pytest.mark.parametrize("error", [Unavailable, Unauthenticated, Forbidden])
@pytest.mark.parametrize("method", ["Status", "ExportRollups", "ReadState"])
def test_refused_backup_deletes_nothing(
    fake_cluster, raftalloc, backups, monkeypatch, method, error
):
    monkeypatch.setattr("raftalloc.client.stubs.base.HISTORICAL_TIMEOUT_S", 0)
    fake_cluster.respond("RecordBackup", admin_pb2.RecordBackupResponse())
    fake_cluster.respond("ExportRollups", rollups_pb2.ExportRollupsResponse())
    for name in (method, "ReadBlocks"):
        fake_cluster.respond(name, error("refused"))
    result = raftalloc(*BACKUP.split())
    assert "refused" in result.stderr
    assert backups() == OLDER


def test_only_a_backup_that_starts_makes_room(cli, backups):
    cli(f"{BACKUP} --data-dir missing", 6)
    (identity,) = Path("data").rglob(IDENTITY)
    assert "in use" in cli(f"{BACKUP} --data-dir {identity.parent}", 6).stderr
    Path(f"backups/5.backup{TEMP_SUFFIX}").touch()
    cli(BACKUP, 6)
    assert backups() == OLDER
    Path(f"backups/5.backup{TEMP_SUFFIX}").unlink()
    cli(BACKUP)
    assert backups() == ["3.backup", "5.backup"]
