"""Authenticated encryption of stored data, with AES-256-GCM.

A sealed value is `magic (4) | key id (4) | nonce (24) | ciphertext | tag (16)`. The nonce is random.
Its first half derives a key for this value alone, and its second half is the GCM nonce. There is no
counter that a truncation, a restore, a fork or a copied directory could rewind.

The magic is `c1 52 41 01`, and the value's key is the HMAC-SHA256 of its first 20 bytes. The chance
of any repeat among 2^64 values is below 2^-64. The key id, sealing key and index key are separate
HMACs of the secret. Index keys are hashed with 16-byte keyed BLAKE2s.

Associated data binds each value to its place:

    log batch               the batch number and the segment's tag
    incoming snapshot       the file offset
    block, store metadata   the cluster id and database key
    snapshot manifest       the index and stored size
    snapshot state          the offset and the sealed manifest
    rollup chunk            the row's key, which holds no names
    archive file            the file name
    backup frame            the digest of all preceding bytes
"""

import base64
import hashlib
import hmac
import os
import re
from typing import TYPE_CHECKING, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from raftalloc.errors import ConfigError, DataDirectoryError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

KEY_BYTES: Final = 32
KEYS_MAX: Final = 64
_MAGIC: Final = b"\xc1RA\x01"
"""No msgpack or UTF-8 text starts with 0xC1, so unencrypted data is never taken for sealed."""
_ID_END: Final = len(_MAGIC) + 4
_SALT_END: Final = _ID_END + 12
_HEADER_BYTES: Final = _SALT_END + 12
OVERHEAD_BYTES: Final = _HEADER_BYTES + 16
_BLIND_BYTES: Final = 16
_ENCODED_KEY: Final = re.compile(r"[A-Za-z0-9+/]{43}=")


class MissingKey(DataDirectoryError):
    """The data was sealed with a key that the keyring does not hold."""

    def at(self, path: object) -> MissingKey:
        """Return the same error for a named file or directory."""
        return MissingKey(f"{path}: {self}")


class Tampered(DataDirectoryError):
    """The data failed authentication: it was altered, or moved from another place."""


class Key:
    """One secret key. It prints as its id, which is derived from it and is safe to show."""

    __slots__ = ("_blinding", "_prefix", "_sealing", "_secret", "_token", "id")

    def __init__(self, secret: bytes, token: Callable[[int], bytes] = os.urandom) -> None:
        """Wrap a secret. `token` supplies the nonces; only the simulator replaces it."""
        assert len(secret) == KEY_BYTES
        self._token = token
        self._secret = secret
        self._sealing = hmac.digest(secret, b"raftalloc seal", "sha256")
        self._blinding = hashlib.blake2s(
            key=hmac.digest(secret, b"raftalloc index", "sha256"), digest_size=_BLIND_BYTES
        )
        self.id = hmac.digest(secret, b"raftalloc key id", "sha256")[:4].hex()
        self._prefix = _MAGIC + bytes.fromhex(self.id)

    @classmethod
    def generate(cls) -> Key:
        """Return a new random key."""
        return cls(os.urandom(KEY_BYTES))

    def __repr__(self) -> str:
        return f"Key({self.id})"

    def export(self) -> str:
        """Return the secret in base64."""
        return base64.b64encode(self._secret).decode()

    def seal(self, plain: bytes, context: bytes) -> bytes:
        header = self._prefix + self._token(_HEADER_BYTES - _ID_END)
        return header + self._cipher(header).encrypt(header[_SALT_END:], plain, context)

    def open(self, sealed: bytes, context: bytes) -> bytes:
        header = sealed[:_HEADER_BYTES]
        body = memoryview(sealed)[_HEADER_BYTES:]
        return self._cipher(header).decrypt(header[_SALT_END:], body, context)

    def blind(self, name: bytes) -> bytes:
        digest = self._blinding.copy()
        digest.update(name)
        return digest.digest()

    def _cipher(self, header: bytes) -> AESGCM:
        return AESGCM(hmac.digest(self._sealing, header[:_SALT_END], "sha256"))


class Keyring:
    """Keys in order of preference: the first, or active, key seals, and any key opens.

    Without keys, encryption is off and every operation returns its input. Thread-safe.
    """

    __slots__ = ("_active", "_keys")

    def __init__(self, keys: Iterable[Key] = ()) -> None:
        self._keys = {key.id: key for key in keys}
        self._active = next(iter(self._keys.values()), None)

    @classmethod
    def parse(cls, text: str, source: str = "keys") -> Keyring:
        """Read base64 keys, separated by whitespace or commas. `#` starts a comment.

        Raises ConfigError, which names `source` and never quotes the text.
        """
        keys = []
        for number, line in enumerate(text.splitlines(), 1):
            for word in line.partition("#")[0].replace(",", " ").split():
                if not _ENCODED_KEY.fullmatch(word):
                    raise ConfigError(
                        f"{source}: line {number} is not a key; a key is {KEY_BYTES} random bytes "
                        "in base64, as written by `raftalloc keys generate`"
                    )
                keys.append(Key(base64.b64decode(word)))
        if len(keys) > KEYS_MAX:
            raise ConfigError(f"{source}: has more than {KEYS_MAX} keys; retire the unused ones")
        return cls(keys)

    def export(self) -> str:
        """Return the secrets in the form that `parse` reads, to send over a child's pipe."""
        return "".join(f"{key.export()}  # {key.id}\n" for key in self._keys.values())

    def __repr__(self) -> str:
        return f"Keyring({', '.join(self._keys)})"

    def __iter__(self) -> Iterator[Key]:
        return iter(self._keys.values())

    @property
    def is_enabled(self) -> bool:
        """Whether encryption is on."""
        return self._active is not None

    @property
    def active_id(self) -> str:
        """The id of the key that seals, or "" if encryption is off."""
        return self._active.id if self._active else ""

    @property
    def ids(self) -> tuple[str, ...]:
        """The ids of all keys, the active one first."""
        return tuple(self._keys)

    def select(self, key_id: str) -> Keyring:
        """Return a keyring of only this key, or `NO_ENCRYPTION` for "". Raises MissingKey."""
        return Keyring([self._require(key_id)]) if key_id else NO_ENCRYPTION

    def seal(self, plain: bytes, context: bytes) -> bytes:
        """Encrypt up to 2 GiB. `context` names the value's place, and `open` must repeat it."""
        return self._active.seal(plain, context) if self._active else plain

    def open(self, sealed: bytes, context: bytes) -> bytes:
        """Reverse `seal`. Raises MissingKey, or Tampered, also for unencrypted data."""
        if self._active is None:
            return sealed
        key_id = sealing_key_id(sealed)
        if not key_id:
            raise Tampered("the value is not encrypted")
        try:
            return self._require(key_id).open(sealed, context)
        except InvalidTag:
            raise Tampered("the value fails authentication, so it was altered or moved") from None

    def blind(self, name: bytes) -> bytes:
        """Return a 16-byte keyed hash that stands for `name` in an index, under the active key."""
        return self._active.blind(name) if self._active else name

    def _require(self, key_id: str) -> Key:
        if key_id in self._keys:
            return self._keys[key_id]
        if not self._keys:
            raise MissingKey(
                f"encrypted with key {key_id}, but no key is configured; "
                "set encryption.key_file, key_env or key_command, or give a tool --key-file"
            )
        raise MissingKey(
            f"encrypted with key {key_id}, which is not among the configured keys "
            f"({', '.join(self._keys)}); add that key after the first one"
        )


NO_ENCRYPTION: Final = Keyring()


def looks_like_key(text: str) -> bool:
    """Return whether `text` contains a key, and so must not be shown."""
    return re.search(_ENCODED_KEY.pattern + r"([\s,]|$)", text) is not None


def sealing_key_id(data: bytes) -> str:
    """Return the id of the key that sealed `data`, or "" if it is not a sealed value."""
    is_sealed = len(data) >= OVERHEAD_BYTES and data.startswith(_MAGIC)
    return data[len(_MAGIC) : _ID_END].hex() if is_sealed else ""
