"""The file that `raftalloc invite` writes and `raftalloc connect` reads.

It is JSON with a cluster's addresses and CA, and a client certificate with its key. The cluster's
bindings decide the rights, and the certificate the expiry; `roles` and `expires` only state them.
The checksum detects damage in transit, not forgery.
"""

import hashlib
import json
from dataclasses import asdict, dataclass, fields
from typing import TYPE_CHECKING, Any, Final

from raftalloc.errors import ConfigError
from raftalloc.security.files import FILE_BYTES_MAX, Pem

if TYPE_CHECKING:
    from pathlib import Path

_FORMAT_KEY: Final = "raftalloc_invitation"
_FORMAT: Final = 1


@dataclass(frozen=True, slots=True, repr=False)
class Invitation:
    """Everything that a client needs to join a cluster. No repr, because of the key."""

    cluster_id: str
    principal: str
    roles: list[str]
    expires: str
    endpoints: list[str]
    ca: str
    certificate: str
    key: str

    @property
    def pem(self) -> Pem:
        return Pem(self.ca.encode(), self.certificate.encode(), self.key.encode())

    def encode(self) -> str:
        record = {_FORMAT_KEY: _FORMAT, **asdict(self)}
        return json.dumps({**record, "sha256": _checksum(record)}, indent=2) + "\n"


def is_invitation(content: bytes) -> bool:
    return _FORMAT_KEY.encode() in content


def read_invitation(path: Path) -> Invitation:
    """Read an invitation, which may have expired. Raises ConfigError or OSError."""
    with path.open("rb") as file:
        content = file.read(FILE_BYTES_MAX)
    if not is_invitation(content):
        raise ConfigError(f"{path}: is not an invitation; create one with `raftalloc invite`")
    try:
        record = json.loads(content)
        if record.pop("sha256") != _checksum(record):
            raise ValueError("wrong checksum")
        if record[_FORMAT_KEY] != _FORMAT:
            raise ConfigError(f"{path}: was written by a newer version; upgrade raftalloc")
        invitation = Invitation(**{each.name: record[each.name] for each in fields(Invitation)})
        _check_types(invitation)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ConfigError(
            f"{path}: is damaged or was edited; copy it again, or ask for a new invitation"
        ) from error
    return invitation


def _check_types(invitation: Invitation) -> None:
    for name, value in asdict(invitation).items():
        items = value if name in ("roles", "endpoints") else [value]
        if not (items and isinstance(items, list) and all(isinstance(each, str) for each in items)):
            raise TypeError(name)


def _checksum(record: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(record, sort_keys=True).encode()).hexdigest()
