"""The rollup store: atomic commits, consistent copies and sealing."""

import os
import sqlite3
import zlib
from contextlib import closing

import pytest

from raftalloc.errors import DataDirectoryError
from raftalloc.security.keyring import sealing_key_id
from raftalloc.storage.rollups import PART_BYTES, RollupStore
from tests.keys import FIRST, SECOND

EARLY, LATE = (2, "allocated/", 10, 19, 1, 0, 0), (2, "allocated/", 20, 29, 2, 0, 0)


def test_writes_are_lost_or_kept_together_with_their_checkpoint(tmp_path):
    with closing(RollupStore(str(tmp_path))) as store:
        store.put(EARLY, b"kept")
        store.commit(b"first")
        store.put(LATE, b"lost")
        store.drop(2, 20)
        assert store.find(2, "allocated/", 0, 30) == [LATE]
    with closing(RollupStore(str(tmp_path))) as store:
        assert (store.checkpoint(), store.get(EARLY), store.get(LATE)) == (b"first", b"kept", b"")


def test_a_copy_is_of_one_commit_and_is_sealed_with_the_receivers_key(tmp_path):
    large = os.urandom(3 * PART_BYTES)
    with (
        closing(RollupStore(str(tmp_path / "a"), FIRST)) as source,
        closing(RollupStore(str(tmp_path / "b"), SECOND)) as target,
    ):
        source.put(EARLY, large)
        source.commit(b"copied")
        copy, offset = target.receive(), 0
        with closing(source.export()) as export:
            source.put(LATE, b"later")
            source.commit(b"later")
            while part := export.read(offset):
                assert export.read(offset) == part
                copy.write(part)
                offset += len(part)
            with pytest.raises(ValueError, match="offset 0"):
                export.read(0)
        target.install(copy)
        assert (target.checkpoint(), target.get(EARLY), target.get(LATE)) == (b"copied", large, b"")
    with closing(sqlite3.connect(next(tmp_path.glob("b/*.db")))) as db:
        values = db.execute("SELECT value FROM chunks").fetchall()
    assert {sealing_key_id(value) for (value,) in values} == {SECOND.active_id}


def test_an_incomplete_copy_replaces_nothing(tmp_path):
    with closing(RollupStore(str(tmp_path))) as store:
        store.commit(b"own")
        copy = store.receive()
        with closing(store.export()) as export:
            copy.write(export.read(0)[:-1])
        with pytest.raises(DataDirectoryError, match="incomplete"):
            store.install(copy)
        assert store.checkpoint() == b"own"


@pytest.mark.parametrize(
    ("statement", "parameters", "problem"),
    [
        ("UPDATE chunks SET value = ?", (zlib.compress(b"forged"),), "cannot be used"),
        ("PRAGMA user_version = 2", (), "use a newer raftalloc"),
    ],
)
def test_a_forged_or_newer_store_is_refused(tmp_path, statement, parameters, problem):
    with closing(RollupStore(str(tmp_path), FIRST)) as store:
        store.commit(b"true")
    with closing(sqlite3.connect(next(tmp_path.glob("*.db")))) as db, db:
        db.execute(statement, parameters)
    with (
        pytest.raises(DataDirectoryError, match=problem),
        closing(RollupStore(str(tmp_path), FIRST)) as store,
    ):
        store.checkpoint()
