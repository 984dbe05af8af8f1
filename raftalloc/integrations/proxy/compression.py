"""Decode a gzipped request body as it arrives, in bounded memory."""

import zlib
from typing import Final

from raftalloc.errors import InvalidRequest
from raftalloc.integrations.proxy.errors import ProxyError

_GZIP_WINDOW_BITS: Final = 16 + zlib.MAX_WBITS


class GzipDecoder:
    """Decodes one gzip member. Its methods raise `InvalidRequest` for any other input."""

    def __init__(self) -> None:
        self._inflater = zlib.decompressobj(_GZIP_WINDOW_BITS)

    def decode(self, chunk: bytes, bytes_left: int) -> bytes:
        """Return a chunk's content. If that exceeds `bytes_left`, stop one byte beyond it."""
        try:
            content = self._inflater.decompress(chunk, bytes_left + 1)
        except zlib.error:
            raise _invalid("is not valid gzip") from None
        if self._inflater.unused_data:
            raise _invalid("continues after the end of its gzip data")
        return content

    def finish(self) -> None:
        if not self._inflater.eof:
            raise _invalid("ends before its gzip data is complete")


def choose_decoder(encoding: str) -> GzipDecoder | None:
    """Return a decoder for a Content-Encoding, or None if it needs none. Raises `ProxyError`."""
    match encoding.lower():
        case "" | "identity":
            return None
        case "gzip" | "x-gzip":
            return GzipDecoder()
    message = "this Content-Encoding cannot be metered; use gzip, or no compression"
    raise ProxyError(415, "COMPRESSED_BODY", message)


def _invalid(problem: str) -> InvalidRequest:
    return InvalidRequest("body", problem, "send one gzip stream, or remove Content-Encoding")
