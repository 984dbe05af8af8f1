"""Secondary index keys for event blocks.

Blocks are indexed under `agent/<id>`, `workflow/<id>`, `allocation/<id>` and, for node events,
`node/<id>`. Those with an infrequent kind of audit record are under `audit`, and a switch of rules is
under `rules`.

Allocation ids increase, so those in a batch are close together. A block that mentions many ids
within one `SPAN` gets a single `allocations/<first>` key for them, at the cost of a few false
positives on lookup. A resize also adds `resized/<id>`, so an allocation's final size can be found
without reading all its renewals.
"""

from collections import defaultdict
from itertools import compress
from typing import TYPE_CHECKING, Any, Final, NamedTuple, get_args

import numpy as np

from raftalloc.audit import catalog
from raftalloc.core import work
from raftalloc.core.columnar.unique import distinct, distinct_values
from raftalloc.core.encoding.fields import select_strings
from raftalloc.core.encoding.results import EventColumns, count_types
from raftalloc.core.model.events import (
    Event,
    NodeContactChanged,
    NodeMeasured,
    NodeRegistered,
    NodeRemoved,
    NodeStateChanged,
    NodeThrottled,
    NodeUnthrottled,
    ReservationDefined,
    ReservationMade,
    Resized,
    RulesSwitched,
)
from raftalloc.core.model.fleet.card_cordons import CardCordoned, CardUncordoned
from raftalloc.core.model.fleet.cards import CardsWatched
from raftalloc.core.model.fleet.pools import NodeMoved, PoolNodeChanged

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.encoding.blocks import MixedRecords
    from raftalloc.core.model.events import EventRecord
    from raftalloc.runtime.ports import EventReader

RULES_KEY: Final = "rules"
"""Marks the block that left rules version 1, where the full audit trail starts."""
SPAN: Final = 256
SPAN_IDS_MIN: Final = 16
"""Minimum ids from one span in a block to use a span key. Fewer ids get individual keys."""

_SUBJECT_FIELDS: Final = ("allocation_id", "request_id", "reservation_id", "session")
SUBJECT_FIELD_BY_TYPE: Final[dict[type[Any], str]] = {
    kind: next((name for name in _SUBJECT_FIELDS if hasattr(kind, name)), "")
    for kind in get_args(Event)
}
"""Name of each event type's subject id field, or "" if it has none."""
OWNER_FIELD_BY_TYPE: Final[dict[str, dict[type[Any], str]]] = {
    names[0]: {
        kind: next((name for name in names if hasattr(kind, name)), "") for kind in get_args(Event)
    }
    for names in (("agent_id", "agent"), ("workflow_id", "workflow"))
}
"""Likewise for each name in a filter. The events of calls and budgets use the shorter spellings."""


class EventAttributes(NamedTuple):
    """The common attributes of an event. Absent ids are 0 or empty."""

    type: str
    subject: int
    agent_id: str
    workflow_id: str
    node_id: str


def event_attributes(event: Event) -> EventAttributes:
    """Extract the attributes that the API shows beside an event's details."""
    name = SUBJECT_FIELD_BY_TYPE[type(event)]
    return EventAttributes(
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


def build_index_keys(events: Sequence[EventRecord]) -> list[str]:
    """Return the sorted, unique index keys for a block's events."""
    keys = _build_subject_keys(events)
    if not catalog.needs_index(events):
        return keys
    leaves_rules_1 = RulesSwitched in count_types(events) and any(
        isinstance(each.event, RulesSwitched) and each.previous is None for each in events
    )
    return sorted([*keys, catalog.INDEX_KEY, *[RULES_KEY] * leaves_rules_1])


def _build_subject_keys(events: Sequence[EventRecord]) -> list[str]:
    if isinstance(events, EventColumns):
        return sorted(_build_column_keys(events.rows))
    keys: set[str] = set()
    ids: set[int] = set()
    for item in work.counted(events, 3):
        event = item.event
        id_fields, key_builders = _INDEXED_FIELDS[type(event)]
        for name in id_fields:
            ids.add(getattr(event, name))
        for name, key in key_builders:
            if subject := getattr(event, name):
                keys.add(key(subject))
    if len(ids) < SPAN_IDS_MIN:  # Common case: too few ids for a span key.
        keys.update(allocation_key(subject_id) for subject_id in ids if subject_id)
        return sorted(keys)
    return sorted(keys.union(_build_id_keys([np.array(list(ids), np.int64)])))


def _find_indexed_fields(
    kind: type[Any],
) -> tuple[list[str], list[tuple[str, Callable[[Any], str]]]]:
    """Return an event type's id fields, and its other indexed fields with the builders of their keys."""
    id_fields = [name for name in _ID_FIELDS if hasattr(kind, name)]
    if kind in _NEW_RESERVATIONS:
        id_fields.append("reservation_id")
    builders = _NODE_KEY_BUILDERS if kind in _NODE_EVENTS else _KEY_BUILDERS
    key_builders = [(name, key) for name, key in builders.items() if hasattr(kind, name)]
    if kind is Resized:
        key_builders.append(("allocation_id", resized_key))
    return id_fields, key_builders


def _build_column_keys(rows: MixedRecords) -> list[str]:
    """Return the index keys for columnar events, building one key per distinct string."""
    by_prefix: dict[str, set[str]] = defaultdict(set)
    id_columns: list[Column] = []
    for columns in rows.columns.values():
        streams = columns.streams
        kind = columns.layout.record_type
        id_columns += [streams[name][0] for name in _ID_FIELDS if name in streams]
        if kind in _NEW_RESERVATIONS:
            id_columns.append(columns.column("reservation_id"))
        for name, key in (_NODE_KEY_BUILDERS if kind in _NODE_EVENTS else _KEY_BUILDERS).items():
            if name in streams:
                by_prefix[key("")].update(
                    select_strings(columns.string_table, distinct(streams[name][0])[0])
                )
        if kind is Resized:
            by_prefix[""].update(map(resized_key, columns.column("allocation_id").tolist()))
    keys = [prefix + text for prefix, texts in by_prefix.items() for text in texts if text]
    return keys + _build_id_keys(id_columns)


def _build_id_keys(id_columns: Sequence[Column]) -> list[str]:
    """Return the index keys for allocation and request ids, ignoring 0."""
    ids = distinct_values(np.concatenate([_ZERO_ID, *id_columns]))[1:]
    spans, span_positions = distinct(ids // SPAN)
    is_dense = np.bincount(span_positions) >= SPAN_IDS_MIN
    keys = [span_key(span * SPAN) for span in compress(spans, is_dense.tolist())]
    if len(keys) < len(spans):
        keys += map(allocation_key, ids[~is_dense[span_positions]].tolist())
    return keys


_KEY_BUILDERS: Final[dict[str, Callable[[Any], str]]] = {
    "agent_id": agent_key,
    "workflow_id": workflow_key,
}
_NODE_KEY_BUILDERS: Final = {**_KEY_BUILDERS, "node_id": node_key}
_ID_FIELDS: Final = ("allocation_id", "request_id")
_NEW_RESERVATIONS: Final = (ReservationMade, ReservationDefined)
"""Indexed like allocations, so that the tenant of an ended reservation can be found."""
_ZERO_ID: Final = np.zeros(1, np.int64)
_NODE_EVENTS: Final = (
    CardCordoned,
    CardUncordoned,
    CardsWatched,
    NodeContactChanged,
    NodeRegistered,
    NodeStateChanged,
    NodeRemoved,
    NodeMoved,
    PoolNodeChanged,
    NodeMeasured,
    NodeThrottled,
    NodeUnthrottled,
)
_INDEXED_FIELDS: Final = {kind: _find_indexed_fields(kind) for kind in get_args(Event)}
