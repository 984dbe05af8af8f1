"""Event blocks of a steady workload, built as columns so that a day of them takes seconds."""

from collections import deque
from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.core.codec import entries
from raftalloc.core.columnar.columns import broadcast
from raftalloc.core.encoding.blocks import MixedRecords, RecordColumns
from raftalloc.core.encoding.results import EVENTS, EventColumns
from raftalloc.core.model.events import Ended, EventRecord, Granted, NodeRegistered, QuotaSet

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.core.columnar.columns import Column

START_MS: Final = 1_800_000_012_345
"""Inside a minute, so that a report of the whole log has to cut both ends."""
ENTRY_MS: Final = 6_000
HELD_ENTRIES: Final = 50
NODES: Final = 1_000
AGENTS: Final = 1_000
WORKFLOWS: Final = 500
TYPES: Final = 20
TEAMS: Final = 5

_FIXED: Final = ("", "cpu", "memory", "RELEASED")
_GROUPS: Final = {"node": NODES, "agent": AGENTS, "workflow": WORKFLOWS, "type": TYPES}
_STRINGS: Final = [
    *_FIXED,
    *(f"{name}-{number}" for name, count in _GROUPS.items() for number in range(count)),
]
_FIRST: Final = {name: _STRINGS.index(f"{name}-0") for name in _GROUPS}


def blocks(seconds: int, grants_per_minute: int) -> Iterator[tuple[int, bytes]]:
    """Yield (index, block). Random agents get random nodes and one of 12 sizes, for five minutes."""
    chain = entries.CHAIN_START
    for index, events in enumerate(_events(seconds, grants_per_minute * ENTRY_MS // 60_000), 1):
        chain = entries.next_chain(chain, index, b"", events)
        block = entries.Block(index, START_MS + (index - 1) * ENTRY_MS, b"", events, chain)
        yield index, entries.encode_block(block)


def _events(seconds: int, count: int) -> Iterator[bytes]:
    capacity = (("cpu", 512_000), ("memory", 2048 * 1024))
    yield entries.encode_events(
        [
            EventRecord(event, 0)
            for event in (
                *(QuotaSet(f"team-{n}", "root", ()) for n in range(TEAMS)),
                *(QuotaSet(f"type-{n}", f"team-{n % TEAMS}", ()) for n in range(TYPES)),
                *(NodeRegistered(f"node-{n}", False, capacity, (), (), True) for n in range(NODES)),
            )
        ]
    )
    rng, held = np.random.default_rng(1), deque[RecordColumns]()  # noqa: TID251 - seeded
    for entry in range(seconds * 1000 // ENTRY_MS):
        held.append(_grants(rng, np.arange(count) + entry * count + 1))
        parts = [_ends(held.popleft()), held[-1]] if len(held) > HELD_ENTRIES else [held[-1]]
        tables = {EVENTS.type_ids[part.layout.record_type]: part for part in parts}
        rows = MixedRecords(EVENTS, b"".join(bytes([each]) * count for each in tables), tables)
        yield entries.encode_events(EventColumns(rows, np.arange(len(rows.type_ids))))


def _grants(rng: np.random.Generator, ids: Column) -> RecordColumns:  # noqa: TID251
    count = len(ids)
    agents, nodes = rng.integers(AGENTS, size=count), rng.integers(NODES, size=count)
    sizes = np.stack([500 << rng.integers(4, size=count), 1024 << rng.integers(3, size=count)], 1)
    zero, pairs, nothing = broadcast(0, count), broadcast(2, count), np.zeros(0, np.int64)
    unset = ("principal", "expires_ms", "ends_ms", "lease_ttl_ms", "reservation_id", "waited_ms")
    streams: dict[str, tuple[Column, ...]] = {
        **dict.fromkeys(unset, (zero,)),
        **dict.fromkeys(("allocation_id", "request_id", "token"), (ids,)),
        "agent_id": (agents + _FIRST["agent"],),
        "agent_type": (agents % TYPES + _FIRST["type"],),
        "workflow_id": (agents % WORKFLOWS + _FIRST["workflow"],),
        "priority": (pairs,),
        "demand": (pairs, np.tile([1, 2], count), sizes.reshape(-1)),
        "node_id": (nodes + _FIRST["node"],),
        "suppliers": (pairs, np.repeat(nodes + _FIRST["node"], 2)),
        "devices": (zero, nothing, nothing),
    }
    return RecordColumns(EVENTS.layouts[EVENTS.type_ids[Granted]], count, _STRINGS, streams)


def _ends(grants: RecordColumns) -> RecordColumns:
    names = ("allocation_id", "agent_id", "workflow_id", "node_id")
    streams = {name: grants.streams[name] for name in names}
    streams["reason"] = (broadcast(_FIXED.index("RELEASED"), grants.count),)
    return RecordColumns(EVENTS.layouts[EVENTS.type_ids[Ended]], grants.count, _STRINGS, streams)
