"""An incomplete or damaged snapshot is ignored in favour of the previous one."""

from pathlib import Path

import pytest

from raftalloc.runtime.system import SystemDisk
from raftalloc.storage.snapshots import SnapshotStore


@pytest.fixture
def snapshots(tmp_path: Path) -> SnapshotStore:
    return SnapshotStore(SystemDisk(), str(tmp_path))


def save(snapshots: SnapshotStore, index: int) -> Path:
    path, _ = snapshots.save(index, b"state %d" % index, b"said", lambda _: None)
    return Path(path)


@pytest.mark.parametrize("name", ["state", "MANIFEST"])
@pytest.mark.parametrize("damage", ["flip", "cut", "remove", "empty"])
def test_damaged_snapshot_is_skipped(snapshots: SnapshotStore, name: str, damage: str):
    save(snapshots, 10)
    file = save(snapshots, 20) / name
    data = file.read_bytes()
    if damage == "remove":
        file.unlink()
    else:
        flipped = bytes([data[0] ^ 1]) + data[1:]
        file.write_bytes({"flip": flipped, "cut": data[:-1], "empty": b""}[damage])
    assert snapshots.load() == (10, b"state 10", b"said")


def test_interrupted_snapshot_is_written_again(snapshots: SnapshotStore):
    directory = save(snapshots, 10)
    (directory / "MANIFEST").unlink()
    (directory / "state").write_bytes(b"half")
    assert snapshots.load() is None
    save(snapshots, 10)
    assert snapshots.load() == (10, b"state 10", b"said")


def test_complete_snapshot_is_not_rewritten(snapshots: SnapshotStore):
    directory = save(snapshots, 10)
    before = (directory / "MANIFEST").stat().st_mtime_ns
    save(snapshots, 10)
    assert (directory / "MANIFEST").stat().st_mtime_ns == before


def test_only_recovery_snapshots_keep_their_checkpoints(snapshots: SnapshotStore, tmp_path: Path):
    for index in (20, 30, 40, 50, 10):
        snapshots.save(index, b"state", b"said", lambda path: Path(path).mkdir())
    assert snapshots.indices() == [50, 40, 30, 20, 10]
    assert [path.parent.name[-2:] for path in sorted(tmp_path.glob("*/db"))] == ["40", "50"]


def test_removed_snapshot_is_gone_for_another_reader(snapshots: SnapshotStore, tmp_path: Path):
    for index in (10, 20, 30, 40):
        save(snapshots, index)
    reader = SnapshotStore(SystemDisk(), str(tmp_path))
    assert reader.sizes() == dict.fromkeys((40, 30, 20, 10), len(b"state 10"))
    snapshots.remove(20)
    assert reader.indices() == [40, 30, 10]


def test_manifest_of_another_index_is_rejected(snapshots: SnapshotStore, tmp_path: Path):
    directory = save(snapshots, 10)
    directory.rename(tmp_path / "snap-00000000000000000099")
    assert snapshots.load() is None
