"""Raw connections to a test replica's Raft port, for checking how it treats untrusted peers."""

import asyncio
import contextlib
import ssl
import struct
from typing import TYPE_CHECKING, Any, Self

import msgpack

from raftalloc.raft.transport.frames import LENGTHS

if TYPE_CHECKING:
    from raftalloc.security.files import TlsFiles
    from tests.raft.support.replicas import RaftCluster

HUGE_LENGTHS = struct.pack(">II", 2**32 - 1, 2**32 - 1)


def frame(message: object, body: bytes = b"") -> bytes:
    head = message if isinstance(message, bytes) else msgpack.packb(message)
    return LENGTHS.pack(len(head), len(body)) + head + body


def hello(**changes: Any) -> bytes:
    fields = {
        "type": "hello",
        "version": 1,
        "oldest": 1,
        "cluster_id": "tests",
        "from": "c",
        "to": "a",
    }
    return frame({**fields, **changes})


def client_context(files: TlsFiles | None) -> ssl.SSLContext:
    """Return a client context that skips server verification and optionally has a certificate."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    if files is not None:
        tls.load_cert_chain(files.certificate, files.key)
    return tls


class RawPeer:
    """A connection to the Raft port of a replica."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    @classmethod
    async def connect(
        cls, cluster: RaftCluster, replica_id: str, tls: ssl.SSLContext | None
    ) -> Self:
        host, port = cluster.peers[replica_id]
        return cls(*await asyncio.open_connection(host, port, ssl=tls))

    async def send(self, data: bytes) -> None:
        self.writer.write(data)
        with contextlib.suppress(OSError):
            await self.writer.drain()

    async def read_until_closed(self, seconds: float = 10.0) -> bytes:
        """Return everything received until the replica closes the connection."""
        received = b""
        with contextlib.suppress(OSError):
            async with asyncio.timeout(seconds):
                while data := await self.reader.read(1 << 16):
                    received += data
        return received

    async def read_frame(self) -> dict[str, Any]:
        head_bytes, body_bytes = LENGTHS.unpack(await self.reader.readexactly(LENGTHS.size))
        head: dict[str, Any] = msgpack.unpackb(await self.reader.readexactly(head_bytes))
        await self.reader.readexactly(body_bytes)
        return head

    async def close(self) -> None:
        self.writer.close()
        with contextlib.suppress(OSError):
            await self.writer.wait_closed()


async def send_and_read(
    cluster: RaftCluster, replica_id: str, tls: ssl.SSLContext | None, data: bytes
) -> bytes:
    """Send `data`, and return the replica's output until it closes the connection."""
    try:
        peer = await RawPeer.connect(cluster, replica_id, tls)
    except OSError:
        return b""
    try:
        await peer.send(data)
        return await peer.read_until_closed()
    finally:
        await peer.close()
