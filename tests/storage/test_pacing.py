"""Large writes are synced in parts, so that they do not delay the Raft log's syncs."""

import os
from pathlib import Path
from unittest.mock import patch

from raftalloc.runtime.ports import UNSYNCED_BYTES_MAX
from raftalloc.runtime.system import SystemDisk
from raftalloc.storage.rocks import RocksStore
from tests.conftest import Run


def test_large_file_is_synced_in_parts(tmp_path: Path):
    content, sizes = os.urandom(2 * UNSYNCED_BYTES_MAX + 1), list[int]()
    with patch("os.fdatasync", lambda descriptor: sizes.append(os.fstat(descriptor).st_size)):
        SystemDisk().write(str(tmp_path / "state"), content)
    assert sizes == [UNSYNCED_BYTES_MAX, 2 * UNSYNCED_BYTES_MAX]
    assert (tmp_path / "state").read_bytes() == content


def test_event_store_syncs_by_bytes_written(tmp_path: Path, run: Run):
    async def scenario() -> list[int]:
        store, counts = RocksStore(SystemDisk(), str(tmp_path)), []
        with patch.object(store, "sync", wraps=store.sync) as sync:
            for index in range(1, 6):
                await store.append(index, bytes(UNSYNCED_BYTES_MAX // 2), ["key"])
                counts.append(sync.await_count)
        await store.close()
        return counts

    assert run(scenario()) == [0, 1, 1, 2, 2]
