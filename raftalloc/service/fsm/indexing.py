"""Secondary index keys for event blocks.

Blocks are indexed under `agent/<id>`, `workflow/<id>`, `allocation/<id>` and, for node events,
`node/<id>`.

Allocation ids increase, so those in a batch are close together. A block that mentions many ids
within one `SPAN` gets a single `allocations/<first>` key for them, at the cost of a few false
positives on lookup. A resize also adds `resized/<id>`, so an allocation's final size can be found
without reading all its renewals.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import compress
from typing import TYPE_CHECKING, Any, Final, NamedTuple, get_args

import numpy as np

from raftalloc.core.columnar.unique import distinct, each_once
from raftalloc.core.encoding.fields import picked
from raftalloc.core.encoding.results import Happenings
from raftalloc.core.model.events import (
    Event,
    NodeMeasured,
    NodeRegistered,
    NodeRemoved,
    NodeStateChanged,
    Resized,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.encoding.blocks import Rows
    from raftalloc.core.model.events import Happened
    from raftalloc.ports import EventReader

SPAN: Final = 256
MANY: Final = 16
"""Minimum ids from one span in a block to use a span key. Fewer ids get individual keys."""

_SUBJECT_FIELDS: Final = ("allocation_id", "request_id", "reservation_id", "session")
SUBJECTS: Final[dict[type[Any], str]] = {
    kind: next((name for name in _SUBJECT_FIELDS if hasattr(kind, name)), "")
    for kind in get_args(Event)
}
"""Name of each event type's subject id field, or "" if it has none."""


class About(NamedTuple):
    """The filterable attributes of an event. Absent ids are 0 or empty."""

    type: str
    subject: int
    agent_id: str
    workflow_id: str
    node_id: str


def about(event: Event) -> About:
    """Extract the attributes that event filters match on."""
    name = SUBJECTS[type(event)]
    return About(
        type(event).__name__,
        getattr(event, name) if name else 0,
        getattr(event, "agent_id", ""),
        getattr(event, "workflow_id", ""),
        getattr(event, "node_id", ""),
    )


def agent_key(agent_id: str) -> str:
    """Return the index key for an agent."""
    return f"agent/{agent_id}"


def workflow_key(workflow_id: str) -> str:
    """Return the index key for a workflow."""
    return f"workflow/{workflow_id}"


def allocation_key(allocation_id: int) -> str:
    """Return the index key for one allocation or request id."""
    return f"allocation/{allocation_id}"


def span_key(allocation_id: int) -> str:
    """Return the index key for the span of ids containing `allocation_id`."""
    return f"allocations/{allocation_id - allocation_id % SPAN}"


def resized_key(allocation_id: int) -> str:
    """Return the index key for an allocation's resizes."""
    return f"resized/{allocation_id}"


async def find_allocation(
    store: EventReader, allocation_id: int, before_index: int, limit: int
) -> list[tuple[int, bytes]]:
    """Return blocks that may mention an allocation or request id, like `EventReader.find`."""
    keys = (allocation_key(allocation_id), span_key(allocation_id))
    found = [await store.find(key, before_index, limit) for key in keys]
    return sorted([*found[0], *found[1]], key=lambda block: -block[0])[:limit]


def node_key(node_id: str) -> str:
    """Return the index key for changes to a node itself."""
    return f"node/{node_id}"


def keys_of(happened: Iterable[Happened]) -> list[str]:
    """Return the sorted, unique index keys for a block's events."""
    if isinstance(happened, Happenings):
        return sorted(_keys_of_columns(happened.rows))
    keys: set[str] = set()
    numbers: set[int] = set()
    for item in happened:
        event = item.event
        numbers.update([getattr(event, name, 0) for name in _NUMBERS])
        for name, key in _TEXTS.items():
            subject = getattr(event, name, None)
            if subject:
                keys.add(key(subject))
        if isinstance(event, _OF_NODES):
            keys.add(node_key(event.node_id))
        elif isinstance(event, Resized):
            keys.add(resized_key(event.allocation_id))
    if len(numbers) < MANY:  # Common case: too few ids for a span key.
        keys.update(allocation_key(number) for number in numbers if number)
        return sorted(keys)
    return sorted(keys.union(_keys_of_numbers([np.array(list(numbers), np.int64)])))


def _keys_of_columns(rows: Rows) -> list[str]:
    """Return the index keys for columnar events, building one key per distinct string."""
    named: dict[str, set[str]] = defaultdict(set)
    numbers: list[Column] = []
    for columns in rows.columns.values():
        streams, kind = columns.streams, columns.layout.record_type
        numbers += [streams[name][0] for name in _NUMBERS if name in streams]
        for name, key in (_TEXTS_OF_NODES if kind in _OF_NODES else _TEXTS).items():
            if name in streams:
                named[key("")].update(picked(columns.texts, distinct(streams[name][0])[0]))
        if kind is Resized:
            named[""].update(map(resized_key, columns.column("allocation_id").tolist()))
    keys = [prefix + text for prefix, texts in named.items() for text in texts if text]
    return keys + _keys_of_numbers(numbers)


def _keys_of_numbers(numbers: Sequence[Column]) -> list[str]:
    """Return the index keys for allocation and request ids, ignoring 0."""
    ids = each_once(np.concatenate([_NONE, *numbers]))[1:]
    spans, which = distinct(ids // SPAN)
    are_many = np.bincount(which) >= MANY
    keys = [span_key(span * SPAN) for span in compress(spans, are_many.tolist())]
    if len(keys) < len(spans):
        keys += map(allocation_key, ids[~are_many[which]].tolist())
    return keys


_TEXTS: Final[dict[str, Callable[[Any], str]]] = {
    "agent_id": agent_key,
    "workflow_id": workflow_key,
}
_TEXTS_OF_NODES: Final = {**_TEXTS, "node_id": node_key}
_NUMBERS: Final = ("allocation_id", "request_id")
_NONE: Final = np.zeros(1, np.int64)
_OF_NODES: Final = (NodeRegistered, NodeStateChanged, NodeRemoved, NodeMeasured)
