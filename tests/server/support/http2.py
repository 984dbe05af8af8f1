"""A minimal HTTP/2 client, for frame sequences that a gRPC client would never send."""

import asyncio
import contextlib
import struct
from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.config import Address

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY = 0, 1, 3, 4, 6, 7
ACK, END_HEADERS = 1, 4
CANCEL = struct.pack(">I", 8)
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


def frame(kind: int, payload: bytes = b"", *, stream: int = 0, flags: int = 0) -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def start_call(number: int, method: str) -> bytes:
    """Return the headers of a connection's call number `number`, without a request message."""
    headers = {
        ":method": "POST",
        ":scheme": "http",
        ":path": f"/raftalloc.api.v1.{method}",
        ":authority": "localhost",
        "content-type": "application/grpc",
        "te": "trailers",
    }
    block = b"".join(
        b"\0%c%b%c%b" % (len(name), name.encode(), len(value), value.encode())
        for name, value in headers.items()
    )
    return frame(HEADERS, block, stream=2 * number + 1, flags=END_HEADERS)


def cancel_call(number: int) -> bytes:
    return frame(RST_STREAM, CANCEL, stream=2 * number + 1)


class Connection:
    """Counts the server's frames by type, and acknowledges its settings and pings."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self.received: Counter[int] = Counter()
        self.pings_acknowledged = 0
        self.goaway = b""
        self.is_closed = False

    async def send(self, data: bytes) -> None:
        self._writer.write(data)
        with contextlib.suppress(ConnectionError):
            await self._writer.drain()

    async def receive(self) -> None:
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            while True:
                head = await self._reader.readexactly(9)
                payload = await self._reader.readexactly(int.from_bytes(head[:3], "big"))
                kind, is_ack = head[3], bool(head[4] & ACK)
                self.received[kind] += 1
                self.pings_acknowledged += kind == PING and is_ack
                if kind == GOAWAY:
                    self.goaway = payload[8:]
                elif kind in (SETTINGS, PING) and not is_ack:
                    self._writer.write(frame(kind, payload if kind == PING else b"", flags=ACK))
        self.is_closed = True


@contextlib.asynccontextmanager
async def connect(address: Address) -> AsyncIterator[Connection]:
    reader, writer = await asyncio.open_connection(address.host, address.port)
    connection = Connection(reader, writer)
    await connection.send(_PREFACE + frame(SETTINGS))
    receiving = asyncio.create_task(connection.receive())
    try:
        yield connection
    finally:
        receiving.cancel()
        writer.transport.abort()
        await asyncio.wait([receiving])
