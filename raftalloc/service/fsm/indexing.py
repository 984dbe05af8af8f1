"""Under which names an entry's events are found again, and what an event is about.

Keys of the event store: `agent/<id>`, `workflow/<id>`, `allocation/<id>` and, for what concerns a node, `node/<id>`.
Ids of allocations rise, so that those of a batch are near each other: where a block speaks of many of SPAN in a row it
has one key for all of them, `allocations/<first>`, and who looks for one finds a few blocks too many. A block in which
an allocation was resized has `resized/<id>` besides: what was held last is found without reading all renewals.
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
"""So many ids of a span in one block are found by its key. An id alone in its block always has a key of its own."""

_SUBJECT_FIELDS: Final = ("allocation_id", "request_id", "reservation_id", "session")
SUBJECTS: Final[dict[type[Any], str]] = {
    kind: next((name for name in _SUBJECT_FIELDS if hasattr(kind, name)), "")
    for kind in get_args(Event)
}
"""The field that has what events of a type are about; empty where none has."""


class About(NamedTuple):
    """What an event is about, for filters: its type's name, and ids; 0 or empty where it has none."""

    type: str
    subject: int
    agent_id: str
    workflow_id: str
    node_id: str


def about(event: Event) -> About:
    """The names under which `event` can be asked for."""
    name = SUBJECTS[type(event)]
    return About(
        type(event).__name__,
        getattr(event, name) if name else 0,
        getattr(event, "agent_id", ""),
        getattr(event, "workflow_id", ""),
        getattr(event, "node_id", ""),
    )


def agent_key(agent_id: str) -> str:
    """The key of an agent's blocks."""
    return f"agent/{agent_id}"


def workflow_key(workflow_id: str) -> str:
    """The key of a workflow's blocks."""
    return f"workflow/{workflow_id}"


def allocation_key(allocation_id: int) -> str:
    """The key of the blocks that speak of one allocation or request id."""
    return f"allocation/{allocation_id}"


def span_key(allocation_id: int) -> str:
    """The key of the blocks that speak of many ids near this one."""
    return f"allocations/{allocation_id - allocation_id % SPAN}"


def resized_key(allocation_id: int) -> str:
    """The key of the blocks in which an allocation was resized."""
    return f"resized/{allocation_id}"


async def find_allocation(
    store: EventReader, allocation_id: int, before_index: int, limit: int
) -> list[tuple[int, bytes]]:
    """As EventReader.find: the blocks that may speak of one allocation or request id."""
    keys = (allocation_key(allocation_id), span_key(allocation_id))
    found = [await store.find(key, before_index, limit) for key in keys]
    return sorted([*found[0], *found[1]], key=lambda block: -block[0])[:limit]


def node_key(node_id: str) -> str:
    """The key of the blocks in which a node itself changed."""
    return f"node/{node_id}"


def keys_of(happened: Iterable[Happened]) -> list[str]:
    """The keys of a block with these events, each once, sorted."""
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
    if len(numbers) < MANY:  # as most often: no span has many
        keys.update(allocation_key(number) for number in numbers if number)
        return sorted(keys)
    return sorted(keys.union(_keys_of_numbers([np.array(list(numbers), np.int64)])))


def _keys_of_columns(rows: Rows) -> list[str]:
    """The same of columns: a key is made once for each text in them."""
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
    """Of ids of allocations and requests, among them 0 for none."""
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
