"""State snapshots, stored as immutable directories.

    snap-<index>/state      the serialized state
    snap-<index>/db/        a checkpoint of the event store, in the newest two only
    snap-<index>/MANIFEST   a line of JSON, followed by its SHA-256

The manifest holds the index, the format, the state's size and SHA-256, and the caller's own
manifest. It is written last, so a partially written snapshot is never loaded.

The newest two serve recovery. Older ones serve queries on past states until the caller removes them.
They lose their checkpoints, whose hard links would keep deleted event files on the disk.

With encryption, the caller's manifest is sealed and bound to the index and size. The state is sealed
in pieces, each bound to its position and to that sealed manifest. Sizes and digests describe the
stored bytes, so accidental damage is still told apart from tampering.

Snapshots are synced after each megabyte, so that Raft syncs do not queue behind large writes.
"""

import base64
import hashlib
import io
import json
import logging
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.ports import RECOVERY_SNAPSHOTS
from raftalloc.security.keyring import NO_ENCRYPTION, OVERHEAD_BYTES, Keyring, sealing_key_id

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import Disk

logger = logging.getLogger(__name__)

FORMAT: Final = 1
_PIECE_BYTES: Final = 4 << 20
_MANIFEST: Final = "MANIFEST"
_CHECKPOINT: Final = "db"
_STATE: Final = "state"
_PREFIX: Final = "snap-"


class _StoredManifest(NamedTuple):
    state_bytes: int
    state_sha256: str
    caller_manifest: bytes


class SnapshotStore:
    """A directory of snapshots, created on the first save."""

    def __init__(self, disk: Disk, path: str, keyring: Keyring = NO_ENCRYPTION) -> None:
        self._keyring = keyring
        self._disk = disk
        self._path = path
        self._past_sizes: dict[int, int] = {}
        """Sizes of the snapshots that recovery no longer uses, to avoid rereading their manifests."""

    def save(
        self, index: int, state: bytes, manifest: bytes, checkpoint: Callable[[str], None]
    ) -> tuple[str, int]:
        """Write a snapshot, and return its path and state size in bytes.

        An existing valid snapshot at `index` is left unchanged.
        """
        directory = self._directory(index)
        if self._load(index) is None:
            self.remove(index)
            self._disk.make_directory(directory)
            if sum(other > index for other in self.indices()) < RECOVERY_SNAPSHOTS:
                checkpoint(f"{directory}/{_CHECKPOINT}")
            stored, manifest = self._seal(index, state, manifest)
            self._disk.write(f"{directory}/{_STATE}", stored)
            self._disk.write(f"{directory}/{_MANIFEST}", _encode_manifest(index, stored, manifest))
        self._remove_leftovers()
        return directory, len(state)

    def load(self) -> tuple[int, bytes, bytes] | None:
        """Return (index, state, manifest) of the newest valid snapshot, or None.

        Raises `DataDirectoryError` if its checksums are valid but it cannot be decrypted.
        """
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
        return list(self.sizes())

    def sizes(self) -> dict[int, int]:
        """Return the stored state size of each snapshot with a valid manifest, newest first."""
        sizes: dict[int, int] = {}
        for index in self._all_indices():
            if index in self._past_sizes:
                sizes[index] = self._past_sizes[index]
            elif manifest := self._read_manifest(index):
                sizes[index] = manifest.state_bytes
        self._past_sizes = dict(list(sizes.items())[RECOVERY_SNAPSHOTS:])
        return sizes

    def damaged(self) -> list[int]:
        """Return the indexes of the recovery snapshots that were completed, but fail their checksums."""
        completed = (
            index
            for index in self._all_indices()
            if _MANIFEST in self._disk.list(self._directory(index))
        )
        return [
            index for index in islice(completed, RECOVERY_SNAPSHOTS) if not self.is_intact(index)
        ]

    def is_intact(self, index: int) -> bool:
        """Return whether a snapshot exists and passes its checksums."""
        return self._read(index) is not None

    def remove(self, index: int) -> None:
        """Delete a snapshot, if it exists. The manifest goes first, so a crash leaves no valid part."""
        self._past_sizes.pop(index, None)
        self._disk.remove_tree(f"{self._directory(index)}/{_MANIFEST}")
        self._disk.remove_tree(self._directory(index))

    def _directory(self, index: int) -> str:
        return f"{self._path}/{_PREFIX}{index:020d}"

    def _all_indices(self) -> list[int]:
        names = (
            name.removeprefix(_PREFIX)
            for name in self._disk.list(self._path)
            if name.startswith(_PREFIX)
        )
        return sorted((int(name) for name in names if name.isdigit()), reverse=True)

    def _read_manifest(self, index: int) -> _StoredManifest | None:
        """Parse a snapshot's manifest file, or return None if it is invalid."""
        content = self._disk.read(f"{self._directory(index)}/{_MANIFEST}")
        if content is None:
            return None
        body, _, digest = content.rpartition(b"\n")
        if hashlib.sha256(body).hexdigest().encode() != digest:
            return None
        try:
            fields = json.loads(body)
            if (fields["format"], fields["index"]) != (FORMAT, index):
                return None
            return _StoredManifest(
                state_bytes=int(fields["state_bytes"]),
                state_sha256=fields["state_sha256"],
                caller_manifest=base64.b64decode(fields["manifest"]),
            )
        except ValueError, TypeError, KeyError, RecursionError, OverflowError:
            return None

    def _read(self, index: int) -> tuple[bytes, bytes] | None:
        """Return the stored state and manifest, if their checksums are valid."""
        manifest = self._read_manifest(index)
        state = self._disk.read(f"{self._directory(index)}/{_STATE}")
        if manifest is None or state is None:
            return None
        if hashlib.sha256(state).hexdigest() != manifest.state_sha256:
            return None
        return state, manifest.caller_manifest

    def _load(self, index: int) -> tuple[bytes, bytes] | None:
        stored = self._read(index)
        try:
            return stored and self._open(index, *stored)
        except DataDirectoryError as error:
            raise DataDirectoryError(
                f"{self._directory(index)}: the snapshot is refused: {error}; "
                "if it is not this replica's own, move it away and restart"
            ) from error

    def _seal(self, index: int, state: bytes, manifest: bytes) -> tuple[bytes, bytes]:
        if not self._keyring.is_enabled:
            return state, manifest
        starts = range(0, len(state), _PIECE_BYTES)
        size = len(state) + len(starts) * OVERHEAD_BYTES
        manifest = self._keyring.seal(manifest, _manifest_context(index, size))
        stored = bytearray()
        for start in starts:
            piece = state[start : start + _PIECE_BYTES]
            stored += self._keyring.seal(piece, _piece_context(len(stored), manifest))
        return cast("bytes", stored), manifest  # Safe: the buffer is not modified again.

    def _open(self, index: int, stored: bytes, manifest: bytes) -> tuple[bytes, bytes]:
        if not self._keyring.is_enabled:
            self._keyring.select(sealing_key_id(manifest))
            return stored, manifest
        opened = self._keyring.open(manifest, _manifest_context(index, len(stored)))
        step = _PIECE_BYTES + OVERHEAD_BYTES
        state = io.BytesIO()
        for start in range(0, len(stored), step):
            piece = stored[start : start + step]
            state.write(self._keyring.open(piece, _piece_context(start, manifest)))
        return state.getvalue(), opened

    def _remove_leftovers(self) -> None:
        """Delete interrupted snapshots, and the checkpoints of those that recovery no longer uses."""
        complete = self.indices()
        for index in set(self._all_indices()).difference(complete):
            if index < complete[0]:
                self.remove(index)
        for index in complete[RECOVERY_SNAPSHOTS:]:
            self._disk.remove_tree(f"{self._directory(index)}/{_CHECKPOINT}")


def _manifest_context(index: int, stored_bytes: int) -> bytes:
    return b"snapshot %d %d" % (index, stored_bytes)


def _piece_context(offset: int, sealed_manifest: bytes) -> bytes:
    return b"snapshot piece %d " % offset + sealed_manifest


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
