"""Stream the lines of a text file or pipe, whatever its compression and encoding."""

from __future__ import annotations

import codecs
import gzip
import io
import logging
import unicodedata
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from raftalloc.errors import InvalidRequest

Warn = Callable[[str], None]
"""Receives a message about input that was skipped or may have been misread."""
log_warning: Final[Warn] = logging.getLogger(__name__).warning

LINE_LENGTH_MAX: Final = 1 << 20
MEAN_LINE_LENGTH_MAX: Final = 16 << 10
"""Applies beyond the first `_UNCHECKED_LENGTH`, and bounds the lines that a reader holds at once."""
EXPANSION_MAX: Final = 200
"""Real traces compress far less. Each line also counts `_LINE_COST`, because parsing an empty one takes time."""
_LINE_COST: Final = 8
_UNCHECKED_LENGTH: Final = 2 << 20
_UNSUPPORTED: Final = {
    b"PK\x03\x04": "a zip archive or a spreadsheet",
    b"\xd0\xcf\x11\xe0": "an Excel workbook",
    b"PAR1": "a Parquet file",
    b"BZh9": "compressed with bzip2",
    b"\xfd7zX": "compressed with xz",
    b"\x28\xb5\x2f\xfd": "compressed with zstd",
}


class _CountingReader:
    """Counts the bytes read, which `tell` cannot do for a pipe."""

    def __init__(self, file: io.BufferedReader) -> None:
        self._file = file
        self.seek = file.seek
        self.count = 0

    def read(self, size: int, /) -> bytes:
        data = self._file.read(size)
        self.count += len(data)
        return data


@contextmanager
def open_lines(path: str, warn: Warn) -> Iterator[Iterator[str]]:
    """Provide a lazy iterator over the lines. Raise InvalidRequest if the file is unreadable."""
    try:
        with open(path, "rb") as file:
            packed = _CountingReader(file) if file.peek(2).startswith(b"\x1f\x8b") else None
            data = gzip.GzipFile(fileobj=packed) if packed else file
            start = data.peek(4)[:4]
            if start in _UNSUPPORTED:
                remedy = "unpack it or export it as CSV; only gzip is read directly"
                raise InvalidRequest(path, f"is {_UNSUPPORTED[start]}", remedy)
            with io.TextIOWrapper(data, _detect_encoding(start), "surrogateescape") as text:
                yield _decode_lines(path, _read_lines(path, text.readline, packed), warn)
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise InvalidRequest(
            path, "is a damaged gzip file", "download or compress it again"
        ) from error
    except OSError as error:
        raise InvalidRequest(path, error.strerror or str(error), "check the path") from error
    except UnicodeError as error:
        raise InvalidRequest(path, "is not UTF-8 text", "save the file as UTF-8") from error


def _detect_encoding(start: bytes) -> str:
    if start in (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE):
        return "utf-32"
    if start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    return {0: "utf-16-be", 1: "utf-16-le"}.get(start.find(0), "utf-8")


def _read_lines(
    path: str, readline: Callable[[int], str], packed: _CountingReader | None
) -> Iterator[str]:
    length = count = 0
    while line := readline(LINE_LENGTH_MAX):
        if len(line) == LINE_LENGTH_MAX or "\0" in line:
            raise InvalidRequest(path, "has binary data or a line over 1 MiB", "check the path")
        count += 1
        length += len(line) + _LINE_COST
        excess = length - _UNCHECKED_LENGTH
        if excess > count * MEAN_LINE_LENGTH_MAX:
            raise InvalidRequest(path, "has lines of over 16 KiB on average", "check the path")
        if packed and excess > packed.count * EXPANSION_MAX:
            remedy = "check the path, or unpack the file first"
            raise InvalidRequest(path, "expands too much for a gzipped table", remedy)
        yield line


def _decode_lines(path: str, lines: Iterator[str], warn: Warn) -> Iterator[str]:
    warned = False
    for line in lines:
        try:
            line.encode()
        except UnicodeEncodeError:
            line = line.encode(errors="surrogateescape").decode("cp1252")
            if not warned:
                warn(f"{path} is not UTF-8; it was read as Windows-1252")
                warned = True
        # Concatenated files have a byte order mark at the start of each part.
        line = line.lstrip("\ufeff")
        yield unicodedata.normalize("NFC", line)  # macOS may store accents as separate characters.
