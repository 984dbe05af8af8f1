"""Replicas and states built from a log of entries."""

import functools
from typing import TYPE_CHECKING

from raftalloc.core import machine
from raftalloc.core.codec.entries import content_digest, decode_entry
from raftalloc.core.state.root import State
from tests.service.support.fakes import Replica, cpu_request, entry_of, node
from tests.service.support.past_states import random_entries
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from collections.abc import Sequence

if TYPE_CHECKING:
    pass


async def replica_after(
    store: MemoryStore, entries: list[bytes], *, gap: int = 1, snapshot_entries: int = 10_000
) -> tuple[Replica, dict[int, str]]:
    """Apply the entries at every `gap`-th index. Return the replica and the digest at each index."""
    replica = await Replica(store, snapshot_entries=snapshot_entries).open()
    digests = {}
    for number, entry in enumerate(entries, 1):
        replica.engine.apply(number * gap, entry)
        digests[number * gap] = content_digest(replica.engine.state)
    await replica.engine.wait_stored(replica.engine.index)
    return replica, digests


def simple_entries(count: int) -> list[bytes]:
    """Return entries that register a node, then allocate once a second."""
    entries = [entry_of(node(), at_ms=1_000_000)]
    return entries + [
        entry_of(cpu_request(f"a{n}"), at_ms=1_000_000 + n * 1000) for n in range(1, count)
    ]


def state_after(entries: Sequence[bytes]) -> State:
    state = State.genesis()
    for index, entry in enumerate(entries, 1):
        machine.apply(state, decode_entry(entry), index)
    return state


@functools.cache
def log(seed: int) -> tuple[bytes, ...]:
    return tuple(random_entries(seed))
