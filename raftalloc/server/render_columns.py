"""Allocations as columns (allocator.proto has the format): thousands of them, of which no object is made for any."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.api.v1 import allocator_pb2
from raftalloc.core.query.allocation_columns import TEXTS, Held, is_usual, listing
from raftalloc.server import render

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.model.records import Waiting
    from raftalloc.core.query.allocation_columns import Listing
    from raftalloc.core.state.root import State

Message = allocator_pb2.AllocationColumns
_LENGTH_DELIMITED: Final = 2
_COLUMNS: Final = {
    "node_id": "node",
    "devices": "devices",
    "agent_id": "agent",
    "agent_type": "agent_type",
    "workflow_id": "workflow",
    "principal": "principal",
    "priority": "priority",
    "request_id": "request_id",
    "fencing_token": "token",
    "granted_ms": "granted_ms",
    "expires_ms": "expires_ms",
    "ends_ms": "ends_ms",
    "lease_ttl_ms": "lease_ttl_ms",
    "index": "index",
}
"""Field of the message -> column of the listing."""


def fill_columns(
    message: Message,
    state: State,
    ids: Column,
    rows: Column,
    waiting: Iterable[tuple[int, Waiting]] = (),
) -> None:
    """rows: of the table of allocations, one for each of `ids`; -1: it does not live.

    waiting: what waits, and in which row of the answer that stands.
    """
    live = rows >= 0
    usual = live.copy()
    usual[live] = is_usual(state, rows[live])
    others = [
        *_unusual(state, np.flatnonzero(live & ~usual), rows),
        *(Message.Other(row=row, allocation=render.waiting(each)) for row, each in waiting),
    ]
    message.others.extend(sorted(others, key=lambda other: other.row))
    places = np.flatnonzero(usual)
    found = listing(state, rows[places])
    message.texts.extend(found.texts)
    for each in found.holdings:
        message.holdings.add(resources=dict(each.demand), providers=dict(each.providers))
    message.MergeFromString(b"".join(_packed(found, places, ids)))


def _unusual(state: State, places: Column, rows: Column) -> Iterator[Message.Other]:
    """Those of which the columns cannot say all."""
    if not len(places):  # most often
        return
    held = Held(state, rows[places])
    for position, place in enumerate(places.tolist()):
        yield Message.Other(row=place, allocation=render.allocation(held.record(position)))


def _packed(found: Listing, places: Column, ids: Column) -> Iterator[bytes]:
    """The columns as protobuf has them on the wire: as they lie in memory, so that no list is made of them."""
    yield _field("id", ids)
    yield _field("holding", _among(found.holding + 1, places, len(ids)))
    for name, source in _COLUMNS.items():
        column = found.columns[source]
        if source in TEXTS:
            column = column + 1
        if not column.any():
            continue
        is_shared = (column == column[0]).all()
        yield _field(name, column[:1] if is_shared else _among(column, places, len(ids)))


def _among(column: Column, places: Column, count: int) -> Column:
    """(count,): 0 where there is none."""
    if len(places) == count:
        return column
    whole = np.zeros(count, np.int64)
    whole[places] = column
    return whole


def _field(name: str, column: Column) -> bytes:
    field = Message.DESCRIPTOR.fields_by_name[name]
    width = "<i8" if field.type == field.TYPE_SFIXED64 else "<u4"
    data = column.astype(width).tobytes()
    return _varint(field.number << 3 | _LENGTH_DELIMITED) + _varint(len(data)) + data


def _varint(number: int) -> bytes:
    data = bytearray()
    while number > 0x7F:
        data.append(number & 0x7F | 0x80)
        number >>= 7
    data.append(number)
    return bytes(data)
