"""Signed checkpoints: the line of JSON that vouches for part of an export or an archive file.

    {"checkpoint":{...,"cluster_id":...,"certificates":...},"signature":"..."}

A line has one valid spelling, so it cannot carry text that the signature does not cover.

The line is compact ASCII. The signature, in Base64, covers `raftalloc audit checkpoint`, a zero
byte and the value of `checkpoint`. RSA uses PKCS #1 v1.5 and ECDSA uses DER, both with SHA-256.
"""

import base64
import json
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, Protocol

from raftalloc.audit.chain import BrokenTrail
from raftalloc.security.names import REPLICA
from raftalloc.values.times import iso_time

PREFIX: Final = b'{"checkpoint":'
CHECKPOINT_BYTES_MAX: Final = 4 << 20
_DOMAIN: Final = b"raftalloc audit checkpoint\0"
"""Keeps these signatures apart from the key's use in TLS."""

Body = dict[str, Any]


class SigningKey(Protocol):
    """A replica's private key and certificate chain."""

    certificates: str

    def sign(self, message: bytes) -> bytes:
        """Return the signature of a message."""


@dataclass(frozen=True, slots=True)
class Issuer:
    """A replica that writes checkpoints. `load_key` returns None if TLS is off."""

    cluster_id: str
    replica_id: str
    load_key: Callable[[], SigningKey | None]
    wall_ms: Callable[[], int]

    def issue(self, fields: Body) -> tuple[bytes, bool]:
        """Return the checkpoint's line, and whether it is signed. An RSA key takes milliseconds."""
        key = self.load_key()
        body = {
            "cluster_id": self.cluster_id,
            "replica_id": self.replica_id,
            "signed_at": iso_time(self.wall_ms()),
            **fields,
            "certificates": key.certificates if key else "",
        }
        return _line(body, key.sign(_DOMAIN + _dump(body)) if key else b""), key is not None


@dataclass(frozen=True, slots=True)
class Trust:
    """The CA certificates to verify against, and whether unsigned checkpoints are acceptable."""

    ca_pem: bytes = b""
    allow_unsigned: bool = False

    def verify(self, line: bytes, file_format: str) -> Body:
        """Return the body of an authentic checkpoint. Raises BrokenTrail."""
        body, signature = parse(line, file_format)
        if not signature and not body["certificates"]:
            if self.allow_unsigned:
                return body
            raise BrokenTrail(
                "unsigned",
                "the checkpoint is not signed, so anyone could have rewritten the file; if the "
                "cluster runs without TLS, --allow-unsigned checks for accidental damage only",
            )
        if not self.ca_pem:
            raise BrokenTrail("untrusted", "no CA certificate to verify against; pass --ca FILE")
        from raftalloc.security import signatures  # `cryptography` is slow to import.

        try:
            signed_s = int(datetime.fromisoformat(body["signed_at"]).timestamp())
            signatures.check_signature(body["certificates"], _DOMAIN + _dump(body), signature)
        except ValueError as error:
            raise BrokenTrail("altered", f"the checkpoint was altered: {error}") from error
        try:
            signer = signatures.check_signer(body["certificates"], self.ca_pem, signed_s)
        except ValueError as error:
            raise BrokenTrail("untrusted", f"the checkpoint's certificate {error}") from error
        claimed = (body["cluster_id"], REPLICA, body["replica_id"])
        if (signer.cluster_id, signer.role, signer.name) != claimed:
            problem = f"the checkpoint is signed by {signer.uri}, not by the replica that it names"
            raise BrokenTrail("untrusted", problem)
        return body


def parse(line: bytes, file_format: str) -> tuple[Body, bytes]:
    """Return a checkpoint's body and signature, without verifying them. Raises BrokenTrail."""
    if len(line) > CHECKPOINT_BYTES_MAX:
        raise BrokenTrail("altered", f"the checkpoint is larger than {CHECKPOINT_BYTES_MAX} bytes")
    try:
        parsed = json.loads(line)
        body, signature = parsed["checkpoint"], base64.b64decode(parsed["signature"])
        texts = ("format", "cluster_id", "replica_id", "signed_at", "certificates")
        is_valid = _line(body, signature) == line and all(type(body[key]) is str for key in texts)
    except ValueError, TypeError, KeyError, RecursionError:
        is_valid = False
    if not is_valid:
        raise BrokenTrail("altered", "the checkpoint was altered or cut short")
    if body["format"] != file_format:
        problem = f"the format is {body['format']!r:.60}, but this version reads {file_format!r}"
        raise BrokenTrail("unreadable", problem)
    return body, signature


def _dump(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _line(body: Body, signature: bytes) -> bytes:
    return _dump({"checkpoint": body, "signature": base64.b64encode(signature).decode()}) + b"\n"
