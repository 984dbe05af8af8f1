"""Spare a leader the decoding of the entry that it has just encoded.

An entry is recognized by its bytes, so an election or an overwritten index cannot cause a wrong hit.
Followers decode the bytes, so a hit must return exactly what `decode_entry` would.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.core.codec import entries
from raftalloc.core.model.commands import Allocate, Release, Renew

if TYPE_CHECKING:
    from raftalloc.core.model.commands import Entry

CACHED_COMMANDS: Final = frozenset((Allocate, Release, Renew))
"""The frequent commands. Their parsers build only plain values, which decoding would not change."""


class EntryCache:
    """Encodes and decodes log entries, and remembers the last small one until it is decoded."""

    def __init__(self) -> None:
        self._data = b""
        self._entry: Entry | None = None

    def encode(self, entry: Entry) -> bytes:
        data = entries.encode_entry(entry)
        envelopes = entry.envelopes
        if (
            isinstance(envelopes, tuple)
            and len(envelopes) < entries.COLUMNAR_MIN  # More are decoded to columns.
            and {type(each.command) for each in envelopes} <= CACHED_COMMANDS
        ):
            self._data = data
            self._entry = entry
        return data

    def decode(self, data: bytes) -> Entry:
        """Return an encoded entry. Raises ValueError, like `decode_entry`."""
        entry = self._entry
        if entry is None or data != self._data:
            return entries.decode_entry(data)
        self._entry = None
        return entry
