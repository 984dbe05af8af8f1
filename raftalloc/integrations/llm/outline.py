"""Parse the small parts of a JSON document of any size, in bounded memory.

A streaming JSON library would not do: it buffers each whole string, and an image is one string.
"""

import json
import re
from collections.abc import Generator, Mapping
from typing import Any, Final

from raftalloc.integrations.llm.payload import JsonObject, as_object

VALUE_BYTES_MAX: Final = 64 << 10
KEPT_BYTES_MAX: Final = 512 << 10
"""The most that is kept of one document, counting `_ENTRY_BYTES` more for each value."""

Shape = Mapping[str, "Shape | None"]
"""The members to keep of an object, or of each object in an array. None keeps a whole value."""

type _Parser[T] = Generator[None, None, T]  # It yields when it needs more data.

_ENTRY_BYTES: Final = 8
_TOKEN: Final = re.compile(rb"[^\s,:]")
_SCALAR_END: Final = re.compile(rb"[\s,\]}]")
# `bytes.find` is ten times faster than a regular expression, but seeks only one byte.
_BRACKETS_TO_QUOTES: Final = bytes.maketrans(b"[]{}", b'""""')
_QUOTE, _OPEN_ARRAY, _OPEN_OBJECT = b'"[{'


class Outliner:
    """Reduces one object, or each object in one array, to a shape. Skipped values are not validated.

    Attributes:
        has_ended: Whether the object or the array has ended.
        has_lost: Whether a part of the shape was too large to keep.
    """

    def __init__(self, shape: Shape) -> None:
        self.has_ended = False
        self.has_lost = False
        self._data = self._marks = b""
        self._position = 0
        self._backslash = b""
        self._room = KEPT_BYTES_MAX
        self._documents: list[JsonObject] = []
        self._parser = self._read_documents(shape)

    def feed(self, chunk: bytes | bytearray) -> list[JsonObject]:
        """Consume the next chunk, and return the documents that it completes."""
        data = self._backslash + chunk
        if b"\\" in data:  # With these escapes respelled, every quotation mark delimits a string.
            data = data.replace(b"\\\\", rb"\u005c").replace(b'\\"', rb"\u0022")
        self._backslash = b"\\" if data.endswith(b"\\") else b""
        self._data = data.removesuffix(b"\\")
        self._marks = self._data.translate(_BRACKETS_TO_QUOTES)
        self._position = 0
        next(self._parser, None)
        self._data = self._marks = b""
        documents = self._documents
        self._documents = []
        return documents

    def _read_documents(self, shape: Shape) -> _Parser[None]:
        is_array = (yield from self._peek()) == _OPEN_ARRAY
        self._position += is_array
        while not is_array or (yield from self._has_entry()):
            self._room = KEPT_BYTES_MAX
            document = yield from self._read_object(shape)
            self._documents.append(as_object(document))
            if not is_array:
                break
        self.has_ended = True

    def _read_value(self, shape: Shape | None) -> _Parser[Any]:
        if shape is None:
            text = yield from self._take(VALUE_BYTES_MAX)
            self.has_lost |= not text
            return _decode(text) if self._reserve(len(text)) else None
        if (yield from self._peek()) != _OPEN_ARRAY:
            return (yield from self._read_object(shape))
        self._position += 1
        items = []
        while (yield from self._has_entry()):
            room = self._room
            item = yield from self._read_object(shape)
            # Half of the room is left for the members that follow, such as the usage.
            if item is not None and self._reserve(0, floor=KEPT_BYTES_MAX // 2):
                items.append(item)
            else:
                self._room = room
        return items

    def _read_object(self, shape: Shape) -> _Parser[JsonObject | None]:
        if (yield from self._peek()) != _OPEN_OBJECT:
            yield from self._take(0)
            return None
        self._position += 1
        members = {}
        while (yield from self._has_entry()):
            key = (yield from self._take(VALUE_BYTES_MAX))[1:-1].decode(errors="replace")
            if key in shape:
                members[key] = yield from self._read_value(shape[key])
            else:
                yield from self._take(0)
        return members

    def _reserve(self, size: int, floor: int = 0) -> bool:
        fits = self._room - size - _ENTRY_BYTES >= floor
        if fits:
            self._room -= size + _ENTRY_BYTES
        self.has_lost |= not fits
        return fits

    def _peek(self) -> _Parser[int]:
        """Move to the next value or closing bracket, and return its first byte."""
        while not (match := _TOKEN.search(self._data, self._position)):
            yield
        self._position = match.start()
        return self._data[self._position]

    def _has_entry(self) -> _Parser[bool]:
        """Move to the next entry of an array or object, or else past its end."""
        has_ended = (yield from self._peek()) in b"]}"
        self._position += has_ended
        return not has_ended

    def _take(self, limit: int) -> _Parser[bytearray]:
        """Move past one value. Return its text, or nothing if that is longer than `limit`."""
        first = yield from self._peek()
        scanner = _Scanner(first)
        text = bytearray()
        size = 0
        start = self._position
        end = scanner.find_end(self._data, self._marks, start + 1)
        while True:
            stop = len(self._data) if end < 0 else end
            size += stop - start
            if size <= limit:
                text += self._data[start:stop]
            if end >= 0:
                self._position = end
                return text if size <= limit else bytearray()
            yield
            start = 0
            end = scanner.find_end(self._data, self._marks, 0)


class _Scanner:
    """Finds the end of a value across chunks, given its first byte."""

    def __init__(self, first: int) -> None:
        self._is_in_string = first == _QUOTE
        self._depth = int(first in b"[{")

    def find_end(self, data: bytes, marks: bytes, position: int) -> int:
        """Return the position after the value, or -1 if it continues in the next chunk.

        `marks` is `data` with quotation marks in place of its brackets.
        """
        if not (self._is_in_string or self._depth):
            match = _SCALAR_END.search(data, position)
            return match.start() if match else -1
        while self._is_in_string or self._depth:
            position = (data if self._is_in_string else marks).find(b'"', position) + 1
            if not position:
                return -1
            if data[position - 1] == _QUOTE:
                self._is_in_string = not self._is_in_string
            else:
                self._depth += 1 if data[position - 1] in b"[{" else -1
        return position


def _decode(text: bytearray) -> object:
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return None
