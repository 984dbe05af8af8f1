"""Encrypted event stores, snapshots and backups refuse data that was altered or moved."""

import base64
import json
import shutil
import struct
from contextlib import closing

import pytest
from google_crc32c import value
from rocksdict import Options, Rdict

from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.system import SystemDisk, SystemSpawn
from raftalloc.security.keyring import NO_ENCRYPTION, MissingKey
from raftalloc.storage import snapshots
from raftalloc.storage.backups import MAGIC, BackupWriter, backup_key_id, read_backup
from raftalloc.storage.directory import mark_stopped, read_stopped_index
from raftalloc.storage.process import open_process_store
from raftalloc.storage.rocks import RocksStore
from raftalloc.storage.snapshots import SnapshotStore
from tests.keys import FIRST, MARK, SECOND, files_with_plaintext, joined

NAME = MARK.encode()


def open_store(path, keyring=FIRST, cluster_id="ours"):
    return RocksStore(SystemDisk(), str(path), keyring=keyring, cluster_id=cluster_id)


async def fill(store):
    for index in (1, 2, 3):
        await store.append(index, b"%s %d" % (NAME, index), [f"agent/{MARK}{index}"])
    await store.set_note(NAME, [])
    await store.save_snapshot(3, NAME, NAME)
    await store.close()


def raw(path):
    return closing(Rdict(str(path / "db"), Options(raw_mode=True)))


def block_key(index):
    return b"b" + index.to_bytes(8)


def test_the_store_process_writes_no_name(tmp_path, run):
    async def scenario():
        await fill(open_store(tmp_path / "plain", NO_ENCRYPTION))
        path = str(tmp_path / "encrypted")
        await fill(await open_process_store(SystemSpawn(), path, keyring=FIRST, cluster_id="ours"))
        store = open_store(path)
        assert await store.find(f"agent/{MARK}2", 9, 9) == [(2, NAME + b" 2")]
        assert await store.load_snapshot() == (3, NAME, NAME)
        assert await store.note() == NAME
        await store.close()

    run(scenario())
    found = {
        name.rpartition("/")[2].rpartition(".")[2]
        for name in files_with_plaintext(tmp_path / "plain")
    }
    assert found >= {"sst", "state", "MANIFEST", "CURRENT"}, (
        "the search must find names in an unencrypted store"
    )
    assert files_with_plaintext(tmp_path / "encrypted") == []


@pytest.mark.parametrize(
    ("written", "opened", "cluster_id"),
    [
        (FIRST, NO_ENCRYPTION, "ours"),
        (FIRST, joined(SECOND, FIRST), "ours"),
        (NO_ENCRYPTION, FIRST, "ours"),
        (FIRST, FIRST, "theirs"),
    ],
)
def test_a_store_of_another_key_or_cluster_is_refused(tmp_path, run, written, opened, cluster_id):
    run(fill(open_store(tmp_path, written)))
    with pytest.raises(DataDirectoryError, match="move this directory away"):
        open_store(tmp_path, opened, cluster_id)
    run(open_store(tmp_path, written).close())


@pytest.mark.parametrize("origin", ["another index", "the note", "another cluster", "plaintext"])
def test_a_value_moved_to_another_key_is_never_served(tmp_path, run, origin):
    run(fill(open_store(tmp_path / "ours")))
    run(fill(open_store(tmp_path / "theirs", cluster_id="theirs")))
    with raw(tmp_path / "ours") as ours, raw(tmp_path / "theirs") as theirs:
        ours[block_key(2)] = {
            "another index": ours[block_key(1)],
            "the note": ours[b"n"],
            "another cluster": theirs[block_key(2)],
            "plaintext": bytes(100),
        }[origin]
    store = open_store(tmp_path / "ours")
    for call in (store.read(1, 9), store.find(f"agent/{MARK}2", 9, 9), store.prune(3)):
        with pytest.raises(DataDirectoryError, match="damaged at index 2"):
            run(call)
    run(store.close())


def test_an_index_entry_moved_to_another_block_is_refused(tmp_path, run):
    run(fill(open_store(tmp_path)))
    with raw(tmp_path) as database:
        database[b"k" + FIRST.blind(b"agent/%s1" % NAME) + b"\0" + (3).to_bytes(8)] = b""
    store = open_store(tmp_path)
    with pytest.raises(DataDirectoryError, match="damaged"):
        run(store.find(f"agent/{MARK}1", 9, 9))
    run(store.close())


def saved(path, index, state, keyring=FIRST):
    """Save a snapshot and return its stored state and stored inner manifest."""
    store = SnapshotStore(SystemDisk(), str(path), keyring)
    store.save(index, state, b"manifest", lambda _path: None)
    assert store.load() == (index, state, b"manifest")
    directory = path / f"snap-{index:020d}"
    outer = json.loads((directory / "MANIFEST").read_bytes().partition(b"\n")[0])
    return (directory / "state").read_bytes(), base64.b64decode(outer["manifest"])


@pytest.mark.parametrize("edit", ["byte", "swapped", "cut", "older", "spliced", "plaintext"])
def test_a_tampered_snapshot_with_valid_checksums_is_refused(tmp_path, monkeypatch, edit):
    monkeypatch.setattr(snapshots, "_PIECE_BYTES", 52)  # 100 bytes when sealed
    state, manifest = saved(tmp_path / "a", 9, bytes(156))
    forged = {
        "byte": (state[:-1] + bytes([state[-1] ^ 1]), manifest),
        "swapped": (state[100:200] + state[:100] + state[200:], manifest),
        "cut": (state[:200], manifest),
        "older": saved(tmp_path / "b", 5, bytes(156)),
        "spliced": (saved(tmp_path / "c", 9, bytes(156))[0], manifest),
        "plaintext": saved(tmp_path / "d", 9, bytes(156), NO_ENCRYPTION),
    }[edit]
    shutil.rmtree(tmp_path / "a")
    SnapshotStore(SystemDisk(), str(tmp_path / "a")).save(9, forged[0], b"", lambda _path: None)
    (tmp_path / "a" / f"snap-{9:020d}" / "MANIFEST").write_bytes(
        snapshots._encode_manifest(9, *forged)
    )
    with pytest.raises(DataDirectoryError, match=r"snap-0+9: the snapshot is refused"):
        SnapshotStore(SystemDisk(), str(tmp_path / "a"), FIRST).load()


def test_an_accidentally_damaged_snapshot_falls_back_to_the_older_one(tmp_path):
    saved(tmp_path, 5, b"")
    state, _ = saved(tmp_path, 9, NAME)
    (tmp_path / f"snap-{9:020d}" / "state").write_bytes(state[:-1])
    assert SnapshotStore(SystemDisk(), str(tmp_path), FIRST).load() == (5, b"", b"manifest")
    with pytest.raises(DataDirectoryError, match="no key is configured"):
        SnapshotStore(SystemDisk(), str(tmp_path)).load()


def backup_frames(path):
    with BackupWriter(path, FIRST) as writer:
        for part in (b"a", b"b", b"c"):
            writer.write_state(NAME + part)
    data, frames = path.read_bytes()[len(MAGIC) :], []
    while data:
        end = 8 + int.from_bytes(data[:4])
        frames.append(data[8:end])
        data = data[end:]
    return frames


def test_a_backup_needs_its_key(tmp_path):
    path = tmp_path / "backup"
    backup_frames(path)
    assert files_with_plaintext(path) == []
    assert backup_key_id(path) == FIRST.active_id
    assert next(read_backup(path, joined(SECOND, FIRST))) == ("state", NAME + b"a")
    for keyring in (NO_ENCRYPTION, SECOND):
        with pytest.raises(MissingKey, match=f"backup: encrypted with key {FIRST.active_id}"):
            next(read_backup(path, keyring))


def test_backup_frames_cannot_be_dropped_reordered_or_replaced(tmp_path):
    path = tmp_path / "backup"
    a, b, c, end = backup_frames(path)
    foreign = backup_frames(tmp_path / "other")[1]
    magic = path.read_bytes()[: len(MAGIC)]
    for frames in ([a, c, end], [b, c, end], [a, c, b, end], [a, foreign, c, end], [a, b, c], []):
        framed = (struct.pack(">II", len(frame), value(frame)) + frame for frame in frames)
        path.write_bytes(magic + b"".join(framed))
        with pytest.raises(DataDirectoryError, match="damaged at offset"):
            list(read_backup(path, FIRST))


def test_the_stop_marker_omits_the_error_text(tmp_path):
    mark_stopped(SystemDisk(), str(tmp_path), index=7, reason=f"KeyError: {MARK}", keyring=FIRST)
    assert read_stopped_index(SystemDisk(), str(tmp_path)) == 7
    assert files_with_plaintext(tmp_path) == []
