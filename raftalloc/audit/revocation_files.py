"""The files in which a replica records revocations, outside its data directory, for a later restore.

A replica keeps two copies, because no one place suits every deployment. The copy beside
`storage.data_dir` survives when that whole directory is moved aside. The copy in it serves where the
parent is read-only or not persistent, as under systemd or in a container.

A file holds the cluster's ID and then the last change of each subject, as JSON lines. It is encrypted
as the data directory is. A replica only adds to its files, so that an empty cluster that was started by
mistake does not erase them. They can thus hold changes of another cluster with the same ID. So a token
is identified by its digest, and a change counts only if it follows the backup in both index and time.

A replica that cannot write its files logs a warning, keeps serving and tries again. A restore warns of an
unreadable file, and ignores another cluster's.
"""

import errno
import json
import os
from dataclasses import astuple, dataclass, fields
from pathlib import Path
from typing import TYPE_CHECKING, Final, get_args

from raftalloc.audit.archive import owner_name
from raftalloc.audit.revocations import LostAccess, Revocation, subject_of
from raftalloc.base.small_files import read_small, replace_file
from raftalloc.core.model.cluster import access
from raftalloc.errors import RaftallocError
from raftalloc.security.keyring import sealing_key_id

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.core.state.root import State
    from raftalloc.security.keyring import Keyring

SUFFIX: Final = ".revocations"
BINDINGS_MAX: Final = access.PRINCIPALS_MAX
"""The changes of bindings that a file keeps. Older ones are dropped."""
_BYTES_MAX: Final = 1 << 28
_CONTEXT: Final = b"revocations"
_NO_PLACE: Final = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOENT)
_UNREADABLE: Final = (OSError, RaftallocError, ValueError)

RecordedEvent = Revocation | access.RoleBound
"""A binding is recorded because it can undo a removal."""
_TYPES: Final = {each.__name__: each for each in get_args(RecordedEvent)}


@dataclass(frozen=True, slots=True)
class Change:
    """A change to access, made at or before a log entry. `digest` and `expires_ms` are a revoked token's."""

    at_ms: int
    index: int
    event: RecordedEvent
    digest: str = ""
    expires_ms: int = 0

    @property
    def subject(self) -> object:
        """A key that is equal for changes of which only the last one counts."""
        return self.digest or subject_of(self.event)


class RevocationFiles:
    """The two copies of one replica."""

    def __init__(self, data_dir: str, cluster_id: str, replica_id: str, keyring: Keyring) -> None:
        root = os.path.abspath(data_dir)
        name = owner_name(cluster_id, replica_id) + SUFFIX
        self.paths = Path(f"{root}.{name}"), Path(root, name)
        self._cluster_id = cluster_id
        self._keyring = keyring

    def add(self, changes: Sequence[Change], now_ms: int) -> list[str]:
        """Merge changes into both copies, and return a warning for each unreadable one that was replaced.

        Raises OSError, unless the only failure is that one of the places is closed to the replica.
        """
        known, problems = _read_all(self.paths, self._cluster_id, self._keyring)
        merged = _merge(known, changes, now_ms)
        if not (merged or known or problems):
            return []
        lines = [json.dumps(self._cluster_id), *map(_encode, merged)]
        content = self._keyring.seal("\n".join(lines).encode(), _CONTEXT)
        errors = []
        for path in self.paths:
            try:
                replace_file(path, content, mode=0o600)
            except OSError as error:
                errors.append(OSError(error.errno, error.strerror, str(path)))
        for each in errors:
            if each.errno not in _NO_PLACE or len(errors) == len(self.paths):
                raise each
        return problems


def read_recorded_access(
    data_dirs: Iterable[str | Path], keys: Keyring, cluster_id: str, backup: State
) -> LostAccess:
    """Read every replica's changes after a backup. An unusable file must not prevent a restore."""
    paths = set[Path]()
    for root in map(Path, map(os.path.abspath, data_dirs)):
        paths.update(root.glob(f"*{SUFFIX}"))
        beside = root.parent.glob(f"*{SUFFIX}")
        paths.update(each for each in beside if each.name.startswith(f"{root.name}."))
    changes, problems = _read_all(sorted(paths), cluster_id, keys)
    lost = LostAccess(problems=problems)
    for change in dict.fromkeys(changes):
        is_later = change.index > backup.index and change.at_ms >= backup.now_ms
        if is_later and (not change.digest or change.digest in backup.access.tokens):
            lost.by_index.setdefault(change.index, []).append(change.event)
    return lost


def _merge(known: Sequence[Change], new: Sequence[Change], now_ms: int) -> list[Change]:
    """Return the last change of each subject, oldest first, without those that no restore needs."""
    unbound = {each.event.principal for each in known if isinstance(each.event, access.RoleBound)}
    changes = sorted([*known, *new], key=lambda each: (each.at_ms, each.index))
    unbound.update(
        each.event.principal for each in changes if isinstance(each.event, access.RoleUnbound)
    )
    kept = dict[object, Change]()
    bindings = 0
    for change in reversed(changes):
        event = change.event
        if change.subject in kept or 0 < change.expires_ms <= now_ms:
            continue
        if isinstance(event, access.RoleBound | access.RoleUnbound):
            if event.principal not in unbound or bindings == BINDINGS_MAX:
                continue
            bindings += 1
        kept[change.subject] = change
    return list(reversed(kept.values()))


def _read_all(
    paths: Iterable[Path], cluster_id: str, keys: Keyring
) -> tuple[list[Change], list[str]]:
    """Return the changes in the files of a cluster, and a warning for each unreadable file."""
    changes, problems = list[Change](), list[str]()
    for path in paths:
        try:
            content = read_small(path, _BYTES_MAX)
            owner, *lines = (
                keys.select(sealing_key_id(content)).open(content, _CONTEXT).split(b"\n")
            )
            if json.loads(owner) == cluster_id:
                changes += [_decode(line) for line in lines]
        except FileNotFoundError:
            continue  # A replica writes its files only where it may, and once it has a revocation.
        except _UNREADABLE as error:
            problems.append(f"cannot read the revocations in {path}: {error}")
    return changes, problems


def _encode(change: Change) -> str:
    event = [type(change.event).__name__, *astuple(change.event)]
    return json.dumps([change.at_ms, change.index, change.digest, change.expires_ms, *event])


def _decode(line: bytes) -> Change:
    match json.loads(line):
        case [int(at_ms), int(index), str(digest), int(expires_ms), str(name), *values] if (
            kind := _TYPES.get(name)
        ):
            if list(map(type, values)) == [each.type for each in fields(kind)]:
                return Change(at_ms, index, kind(*values), digest, expires_ms)
    raise ValueError("a line is damaged")
