"""State snapshots, stored as immutable directories.

    snap-<index>/state      the serialized state
    snap-<index>/db/        a checkpoint of the event store, if it supports one
    snap-<index>/MANIFEST   a line of JSON, followed by its SHA-256

The manifest holds the index, the format, the state's size and SHA-256, and the caller's own
manifest. It is written last, so a partially written snapshot is never loaded.
"""

from __future__ import annotations

import base64
import hashlib
import json
import logging
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.ports import Disk

logger = logging.getLogger(__name__)

FORMAT: Final = 1
SNAPSHOTS_KEPT: Final = 2
"""The newest snapshot and one fallback."""
_MANIFEST: Final = "MANIFEST"
_STATE: Final = "state"
_PREFIX: Final = "snap-"


class SnapshotStore:
    """A directory of snapshots, created on the first save."""

    def __init__(self, disk: Disk, path: str) -> None:
        self._disk = disk
        self._path = path

    def save(
        self, index: int, state: bytes, manifest: bytes, checkpoint: Callable[[str], None]
    ) -> tuple[str, int]:
        """Write a snapshot, prune old ones, and return its path and state size in bytes.

        An existing valid snapshot at `index` is left unchanged.
        """
        directory = self._directory(index)
        if self._load(index) is None:
            self._disk.remove_tree(directory)
            self._disk.make_directory(directory)
            checkpoint(f"{directory}/db")
            self._disk.write(f"{directory}/{_STATE}", state)
            self._disk.write(f"{directory}/{_MANIFEST}", _encode_manifest(index, state, manifest))
        self._prune()
        return directory, len(state)

    def load(self) -> tuple[int, bytes, bytes] | None:
        """Return (index, state, manifest) of the newest valid snapshot, or None."""
        for index in self._all_indices():
            snapshot = self._load(index)
            if snapshot is not None:
                return (index, *snapshot)
            logger.warning("skipping snapshot %s: damaged or incomplete", self._directory(index))
        return None

    def load_at(self, index: int) -> tuple[int, bytes, bytes] | None:
        """Load the newest valid snapshot at or before `index`, in the same form as `load`."""
        for candidate in self._all_indices():
            snapshot = self._load(candidate) if candidate <= index else None
            if snapshot is not None:
                return (candidate, *snapshot)
        return None

    def indices(self) -> list[int]:
        """Return the indexes of snapshots with a valid manifest, newest first."""
        return [index for index in self._all_indices() if self._read_manifest(index) is not None]

    def _directory(self, index: int) -> str:
        return f"{self._path}/{_PREFIX}{index:020d}"

    def _all_indices(self) -> list[int]:
        names = (
            name.removeprefix(_PREFIX)
            for name in self._disk.list(self._path)
            if name.startswith(_PREFIX)
        )
        return sorted((int(name) for name in names if name.isdigit()), reverse=True)

    def _read_manifest(self, index: int) -> dict[str, object] | None:
        content = self._disk.read(f"{self._directory(index)}/{_MANIFEST}")
        if content is None:
            return None
        body, _, digest = content.rpartition(b"\n")
        if hashlib.sha256(body).hexdigest().encode() != digest:
            return None
        manifest = json.loads(body)
        if (
            not isinstance(manifest, dict)
            or manifest.get("format") != FORMAT
            or manifest.get("index") != index
        ):
            return None
        return manifest

    def _load(self, index: int) -> tuple[bytes, bytes] | None:
        manifest = self._read_manifest(index)
        state = self._disk.read(f"{self._directory(index)}/{_STATE}")
        if manifest is None or state is None:
            return None
        if hashlib.sha256(state).hexdigest() != manifest["state_sha256"]:
            return None
        return state, base64.b64decode(str(manifest["manifest"]))

    def _prune(self) -> None:
        complete = self.indices()
        keep = set(complete[:SNAPSHOTS_KEPT])
        for index in self._all_indices():
            if index not in keep and index < complete[0]:
                self._disk.remove_tree(self._directory(index))


def _encode_manifest(index: int, state: bytes, manifest: bytes) -> bytes:
    body = json.dumps(
        {
            "format": FORMAT,
            "index": index,
            "state_bytes": len(state),
            "state_sha256": hashlib.sha256(state).hexdigest(),
            "manifest": base64.b64encode(manifest).decode(),
        }
    ).encode()
    return body + b"\n" + hashlib.sha256(body).hexdigest().encode()
