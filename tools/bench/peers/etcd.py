"""An allocator built on compare-and-swap transactions, on three etcd members with default settings.

The caller caches all nodes, as a watch would, and picks at random among the CANDIDATES best fits. One transaction
compares the revisions of the node and the quota, then writes both and the record. On a conflict it returns their
current values, and the caller retries. Callers in one process avoid nodes with a transaction in flight.
"""

import struct
from bisect import bisect_left, insort
from contextlib import asynccontextmanager
from dataclasses import dataclass
from random import Random  # noqa: TID251 - seeded
from typing import TYPE_CHECKING, Any, Final

import grpc

from raftalloc.cli.replicas.ports import HOST
from tools.bench.peers.peer import Peer, PeerFailed, Running
from tools.bench.support.job import AGENTS, QUOTA, nodes
from tools.chaos import etcd

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
    from pathlib import Path

CANDIDATES: Final = 32
OPERATIONS_MAX: Final = 4_096
"""Operations per transaction. The default of 128 is too few for a batch."""
_TXN: Final = "/etcdserverpb.KV/Txn"
AMOUNTS: Final = struct.Struct("<qq")
"""The stored value of a node or quota: CPU and memory."""
_CHUNK_SIZE: Final = 100
_EQUAL_MOD: Final = ((1, 0), (2, 2))
"""Compare fields: result EQUAL, target MOD."""


@asynccontextmanager
async def started(directory: Path) -> AsyncIterator[Running]:
    """Start three members, and yield the leader's port."""
    options = (*etcd.SETTINGS["default"], f"--max-txn-ops={OPERATIONS_MAX}")
    members = etcd.Members(directory / "members", options)
    try:
        await members.start(*range(3))
        leader = await members.wait_leader()
        yield Running((members.port(leader),), tuple(members.pids()))
    finally:
        await members.stop()


@dataclass(slots=True)
class _Cached:
    """The cached value and revision of a key."""

    cpu: int
    memory: int
    revision: int


class Transactions:
    """Implements `Job`."""

    def __init__(self, port: int) -> None:
        """Call `load` before use."""
        self._channel = grpc.aio.insecure_channel(f"{HOST}:{port}")
        self._call: Any = self._channel.unary_unary(_TXN)
        self._rng = Random(port)
        self._last = 0
        self._cache: dict[bytes, _Cached] = {}
        self._by_cpu: list[tuple[int, bytes]] = []
        self._changing: set[bytes] = set()

    async def load(self) -> None:
        """Write the initial nodes and quotas."""
        rows = {b"n/%d" % row: node for row, node in enumerate(nodes())}
        rows |= {b"q/%d" % agent: (0, 0) for agent in range(AGENTS)}
        keys = list(rows)
        for first in range(0, len(keys), _CHUNK_SIZE):
            block = keys[first : first + _CHUNK_SIZE]
            response = await self._txn([(2, put(key, *rows[key])) for key in block])
            for key in block:
                self._cache[key] = _Cached(*rows[key], revision(response))
        self._by_cpu = sorted((known.cpu, key) for key, known in self._nodes())

    async def allocate(
        self, _number: int, agent: int, cpu: int, memory: int
    ) -> tuple[bytes, int, bytes, int, int]:
        self._last += 1
        held, quota = self._last, b"q/%d" % agent
        while True:
            if self._cache[quota].cpu + cpu > QUOTA or self._cache[quota].memory + memory > QUOTA:
                raise PeerFailed("the quota is used up")
            node = self._choose(cpu, memory)
            record = (2, put(b"a/%d" % held, cpu, memory))
            if await self._change(node, quota, -cpu, -memory, record):
                return node, held, quota, cpu, memory

    async def release(self, _number: int, held: tuple[bytes, int, bytes, int, int]) -> None:
        node, number, quota, cpu, memory = held
        delete = (2, message((3, message((1, b"a/%d" % number)))))
        while not await self._change(node, quota, cpu, memory, delete):
            pass

    def _nodes(self) -> list[tuple[bytes, _Cached]]:
        return [(key, known) for key, known in self._cache.items() if key[:1] == b"n"]

    def _choose(self, cpu: int, memory: int) -> bytes:
        result: list[bytes] = []
        for _, key in self._by_cpu[bisect_left(self._by_cpu, (cpu, b"")) :]:
            if self._cache[key].memory >= memory and key not in self._changing:
                result.append(key)
                if len(result) == CANDIDATES:
                    break
        if not result:
            raise PeerFailed("no node has capacity")
        return self._rng.choice(result)

    async def _change(
        self, node: bytes, quota: bytes, cpu: int, memory: int, record: tuple[int, bytes]
    ) -> bool:
        """Move amounts from the quota's usage to the node's free capacity. Return False on a conflict."""
        before = {key: self._cache[key] for key in (node, quota)}
        after = {
            node: (before[node].cpu + cpu, before[node].memory + memory),
            quota: (before[quota].cpu - cpu, before[quota].memory - memory),
        }
        fields = [*self._if_unchanged(after), record]
        fields += [(2, put(key, *amounts)) for key, amounts in after.items()]
        self._changing.add(node)
        try:
            response = await self._txn(fields)
        finally:
            self._changing.discard(node)
        if dict(response).get(2):
            for key, amounts in after.items():
                self._update_cache(key, *amounts, revision(response))
            return True
        self._refresh_cache(response)
        return False

    def _if_unchanged(self, keys: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
        """Yield transaction fields that compare the cached revisions, and read the keys on a mismatch."""
        for key in keys:
            yield 1, message(*_EQUAL_MOD, (3, key), (6, self._cache[key].revision))
            yield 3, message((1, message((1, key))))

    def _refresh_cache(self, reply: Sequence[tuple[int, Any]]) -> None:
        """Update the cache from the response to a failed transaction."""
        for number, response in reply:
            if number == 3:
                pair = dict(fields_of(dict(fields_of(dict(fields_of(response))[1]))[2]))
                cpu, memory = AMOUNTS.unpack(pair[5])
                self._update_cache(pair[1], cpu, memory, pair[3])

    def _update_cache(self, key: bytes, cpu: int, memory: int, revision: int) -> None:
        known = self._cache[key]
        if revision <= known.revision:
            return
        if key[:1] == b"n":
            del self._by_cpu[bisect_left(self._by_cpu, (known.cpu, key))]
            insort(self._by_cpu, (cpu, key))
        self._cache[key] = _Cached(cpu, memory, revision)

    async def _txn(self, fields: Sequence[tuple[int, bytes]]) -> list[tuple[int, Any]]:
        return fields_of(await self._call(message(*fields)))


def put(key: bytes, cpu: int, memory: int) -> bytes:
    """Encode a RequestOp that writes a key."""
    return message((2, message((1, key), (2, AMOUNTS.pack(cpu, memory)))))


def revision(response: list[tuple[int, Any]]) -> int:
    """Return the revision in the header of a TxnResponse."""
    return int(dict(fields_of(dict(response)[1]))[3])


def message(*fields: tuple[int, int | bytes]) -> bytes:
    """Encode a protobuf message, omitting zero values."""
    return b"".join(
        etcd.varint(number << 3 | 2) + etcd.varint(len(value)) + value
        if isinstance(value, bytes)
        else etcd.varint(number << 3) + etcd.varint(value)
        for number, value in fields
        if value != 0
    )


def fields_of(message: bytes) -> list[tuple[int, Any]]:
    """Decode a protobuf message into (field number, value) pairs."""
    return list(etcd.each_field(message))


async def connect(ports: Sequence[int], _callers: int) -> Transactions:
    """Connect, and load the nodes and quotas."""
    job = Transactions(ports[0])
    await job.load()
    return job


def _missing() -> str:
    return "" if etcd.on_path() else "etcd (Debian's package etcd-server) is not on PATH"


PEER: Final = Peer("etcd", _missing, started, connect)
