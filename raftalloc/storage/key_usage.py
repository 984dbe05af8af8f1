"""Find the keys that stored data needs. This takes no keys and no locks."""

from typing import TYPE_CHECKING

from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.system import SystemDisk
from raftalloc.storage import rollups
from raftalloc.storage.backups import backup_key_id
from raftalloc.storage.directory import is_being_rewritten, read_identity

if TYPE_CHECKING:
    from pathlib import Path


def key_ids(path: Path) -> set[str]:
    """Return the key ids of a data directory or backup, with "" for unencrypted data.

    Raises `DataDirectoryError` for any other path, and while the answer is changing.
    """
    if not path.is_dir():
        return {backup_key_id(path)}
    disk = SystemDisk()
    identity = read_identity(disk, str(path))
    if identity is None:
        raise DataDirectoryError(f"{path} is not a replica's data directory")
    if is_being_rewritten(disk, str(path)):
        raise DataDirectoryError(
            f"{path} is being rewritten under a new key; start its replica and let it finish"
        )
    return {identity.key_id, *rollups.key_ids(str(path))}
