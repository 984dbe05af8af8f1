"""Stream the lines of a UTF-8 file or pipe, which may be gzipped."""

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
_SAVE_AS_UTF_8: Final = (
    'save it as UTF-8 (in Excel, as "CSV UTF-8"); '
    "export a workbook, and unpack any archive but gzip"
)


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
def open_lines(path: str) -> Iterator[Iterator[str]]:
    """Provide a lazy iterator over the lines. Raise InvalidRequest if the file is unreadable."""
    try:
        with open(path, "rb") as file:
            packed = _CountingReader(file) if file.peek(2).startswith(b"\x1f\x8b") else None
            data = gzip.GzipFile(fileobj=packed) if packed else file
            with io.TextIOWrapper(data, "utf-8-sig") as text:
                yield map(_normalize, _read_lines(path, text.readline, packed))
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise InvalidRequest(
            path, "is a damaged gzip file", "download or compress it again"
        ) from error
    except OSError as error:
        raise InvalidRequest(path, error.strerror or str(error), "check the path") from error
    except UnicodeDecodeError as error:
        raise InvalidRequest(path, "is not UTF-8 text", _SAVE_AS_UTF_8) from error


def _read_lines(
    path: str, readline: Callable[[int], str], packed: _CountingReader | None
) -> Iterator[str]:
    length = count = 0
    while line := readline(LINE_LENGTH_MAX):
        if "\0" in line:  # Binary data, or UTF-16 without a byte order mark.
            raise InvalidRequest(
                path, "is not UTF-8 text, because it has NUL bytes", _SAVE_AS_UTF_8
            )
        if len(line) == LINE_LENGTH_MAX:
            raise InvalidRequest(path, "has a line over 1 MiB", "check the path")
        count += 1
        length += len(line) + _LINE_COST
        excess = length - _UNCHECKED_LENGTH
        if excess > count * MEAN_LINE_LENGTH_MAX:
            raise InvalidRequest(path, "has lines of over 16 KiB on average", "check the path")
        if packed and excess > packed.count * EXPANSION_MAX:
            remedy = "check the path, or unpack the file first"
            raise InvalidRequest(path, "expands too much for a gzipped table", remedy)
        yield line


def _normalize(line: str) -> str:
    # Concatenated files have a byte order mark at the start of each part.
    line = line.lstrip("\ufeff")
    return unicodedata.normalize("NFC", line)  # macOS may store accents as separate characters.
