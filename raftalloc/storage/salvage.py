"""Find the damage in an event store, and the unbroken run of blocks after it that a backup can use."""

from typing import TYPE_CHECKING, Final

from raftalloc.errors import DataDirectoryError, ReplicaFailed
from raftalloc.runtime.system import SystemDisk
from raftalloc.storage.directory import is_being_rewritten, read_identity
from raftalloc.storage.rocks import RocksStore

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from raftalloc.security.keyring import Keyring

PAGE_BLOCKS: Final = 1000


async def find_intact_start(
    read: Callable[[int, int], Awaitable[Sequence[tuple[int, bytes]]]], last_index: int
) -> int:
    """Return an index from which `read(index, limit)` yields every block, or 0 without damage."""
    start = 0
    position = 0
    limit = PAGE_BLOCKS
    stride = 1
    while position <= last_index:
        try:
            page = await read(position, limit)
        except DataDirectoryError, ReplicaFailed:
            if limit == 1:
                start = position = min(position + stride, last_index + 1)
                stride *= 2
            limit = 1
            continue
        if not page:
            break
        position = page[-1][0] + 1
        limit = min(2 * limit, PAGE_BLOCKS)
        stride = 1
    return start


def describe_salvage(start: int) -> list[str]:
    """Return the warning for a backup whose events begin at `start`, if it needs one."""
    text = f"the event store is damaged, so the events before index {start} are left out"
    return [f"{text}; the state is complete"] if start else []


async def check_event_store(directory: str, keys: Keyring) -> None:
    """Read a stopped replica's events and snapshots, if it has any. Raises `DataDirectoryError`."""
    disk = SystemDisk()
    path = f"{directory}/events"
    identity = read_identity(disk, directory)
    if identity is None or not disk.list(f"{path}/db") or is_being_rewritten(disk, directory):
        return
    keyring = keys.select(identity.key_id)
    store = RocksStore(disk, path, read_only=True, keyring=keyring, cluster_id=identity.cluster_id)
    try:
        cursor = b""
        while cursor := await store.scrub(cursor):
            continue
        if damaged := await store.damaged_snapshots():
            raise DataDirectoryError(f"{path}: the snapshot at index {damaged[0]} is damaged")
    finally:
        await store.close()
