"""In-process query workers, and log entries from a random workload."""

import asyncio
import functools
from typing import TYPE_CHECKING, Any

import msgpack

from raftalloc.core.codec.entries import encode_entry
from raftalloc.core.model.commands import BEST_FIT
from raftalloc.server.worker.main import QueryWorker
from raftalloc.service.reads.past_states import PastStates
from tests.core.support.walk import Walk
from tools.support.choices import SeededRandom

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.service.support.fakes import Replica
    from tools.support.memory_store import MemoryStore


class MemorySnapshots:
    """The snapshots of a MemoryStore, with the interface that a query worker uses."""

    def __init__(self, store: MemoryStore) -> None:
        self._store = store

    def indices(self) -> list[int]:
        return sorted(self._store._snapshots, reverse=True)

    def load_at(self, index: int) -> tuple[int, bytes, bytes] | None:
        found = [each for each in self._store._snapshots if each <= index]
        return (max(found), *self._store._snapshots[max(found)]) if found else None


class FakeChild:
    """An in-process query worker. It never replies while its spawner is `silent`."""

    pid = 1

    def __init__(self, store: MemoryStore, spawn: FakeSpawner) -> None:
        self._worker = QueryWorker(MemorySnapshots(store), default_policy=BEST_FIT)
        self._spawn = spawn
        self._replies: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.is_dead = False

    async def send(self, frame: bytes) -> None:
        if self.is_dead:
            raise EOFError
        method, arguments = msgpack.unpackb(frame)
        self._spawn.frames.append(method)
        if self._spawn.silent:
            return
        reply = await self._worker.handle(method, arguments)
        await self._replies.put(msgpack.packb(reply))

    async def receive(self) -> bytes:
        reply = await self._replies.get()
        if reply is None:
            raise EOFError
        return reply

    async def stop(self) -> None:
        await self.kill()

    async def kill(self) -> None:
        self.is_dead = True
        await self._replies.put(None)


class FakeSpawner:
    """Starts in-process workers. `frames` lists the methods called on all of them."""

    def __init__(self, store: MemoryStore) -> None:
        self._store = store
        self.children: list[FakeChild] = []
        self.frames: list[str] = []
        self.silent = False

    async def start_child(self, module: str, arguments: Sequence[str]) -> FakeChild:
        self.children.append(FakeChild(self._store, self))
        return self.children[-1]


def open_past_states(
    replica: Replica, store: MemoryStore, **settings: Any
) -> tuple[PastStates, FakeSpawner]:
    """Return a replica's pool of query workers, and its spawner."""
    spawn = FakeSpawner(store)
    states = PastStates(
        engine=replica.engine,
        store=store,
        spawn=spawn,
        clock=replica.clock,
        cluster_clock=replica.cluster_clock,
        program=("reader",),
        **settings,
    )
    return states, spawn


@functools.cache
def random_entries(seed: int, steps: int = 60) -> list[bytes]:
    """Return the encoded entries of a seeded random workload."""
    walk, rng = Walk(replicas=None), SeededRandom(seed)
    walk.setup(rng)
    for _ in range(steps):
        walk.step(rng)
    walk.flush()
    return [encode_entry(entry) for entry in walk.harness.entries]
