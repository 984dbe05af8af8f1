"""Convert core events to messages of the Events service."""

from __future__ import annotations

import json
from dataclasses import MISSING, fields, is_dataclass
from functools import lru_cache
from json.encoder import encode_basestring
from operator import call
from typing import TYPE_CHECKING, Any, Final, get_args

from raftalloc.api.v1 import events_pb2
from raftalloc.core.encoding.layout import Layout
from raftalloc.core.encoding.results import EVENTS
from raftalloc.core.model import events
from raftalloc.service.fsm.indexing import about

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from dataclasses import Field

    from raftalloc.core.model.commands import Constraint
    from raftalloc.core.model.quantities import Vector
    from raftalloc.service.reads.history import HistoryRow
    from raftalloc.service.watch.subscriptions import Seen

EVENT_TYPES: Final[tuple[str, ...]] = tuple(kind.__name__ for kind in get_args(events.Event))


def detail_json(event: events.Event) -> str:
    """Encode an event as JSON, with vectors as objects and constraints as [key, op, values]."""
    form = _FORMS[type(event)]
    values = form.row(event)
    if values[form.needed :] == form.defaults:  # The common case.
        return form.usual % tuple(map(call, form.writers, values[: form.needed]))
    return form.whole % tuple(map(call, form.writers, values))


def _said(value: object) -> dict[str, object]:
    assert is_dataclass(value), f"cannot encode {type(value).__name__} in an event"
    said = ((item.name, getattr(value, item.name), item.default) for item in fields(value))
    return {name: found for name, found, default in said if found != default}


_json: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, default=_said).encode


@lru_cache(maxsize=1_024)
def _vector(value: Vector) -> str:
    return (
        "{"
        + ",".join([f"{encode_basestring(kind)}:{amount}" for kind, amount in dict(value).items()])
        + "}"
    )


@lru_cache(maxsize=4_096)
def _texts(value: tuple[str, ...]) -> str:
    return "[" + ",".join(map(encode_basestring, value)) + "]"


def _pairs(value: Iterable[tuple[str, object]]) -> str:
    return _json(dict(value))


def _constraints(value: Iterable[Constraint]) -> str:
    return _json([[each.key, each.operator, list(each.values)] for each in value])


# Common field types bypass JSONEncoder, whose overhead dominates for small values. The keys must
# match the annotation text of the event fields.
_WRITERS: Final[dict[str, Callable[[Any], str]]] = {
    "int": str,
    "str": encode_basestring,
    "Vector": _vector,
    "tuple[str, ...]": _texts,
    "tuple[Constraint, ...]": _constraints,
}


def _writer(item: Field[Any]) -> Callable[[Any], str]:
    annotation = str(item.type)
    if annotation in _WRITERS:
        return _WRITERS[annotation]
    return _pairs if annotation.startswith("tuple[tuple[str") else _json


class _Form:
    """Precomputed format strings for one event type.

    `full` has a placeholder for every field. `with_defaults` has placeholders for only the first
    `required_count` fields and applies when the rest equal their defaults.
    """

    def __init__(self, layout: Layout) -> None:
        items = fields(layout.record_type)
        self.row, self.writers = layout.row, list(map(_writer, items))
        self.needed = layout.defaults.count(MISSING)
        self.defaults = layout.defaults[self.needed :]
        self.whole = "{" + ",".join(f'"{item.name}":%s' for item in items) + "}"
        written = map(call, self.writers[self.needed :], self.defaults)
        self.usual = self.whole % (
            *["%s"] * self.needed,
            *(each.replace("%", "%%") for each in written),
        )


_FORMS: Final = {layout.record_type: _Form(layout) for layout in EVENTS.layouts}


def event_message(seen: Seen, message: events_pb2.Event | None = None) -> events_pb2.Event:
    """Convert an event and its log position. Pass an empty `message` to fill it in place."""
    message = events_pb2.Event() if message is None else message
    message.index, message.sequence, message.at_ms = seen.index, seen.sequence, seen.at_ms
    message.type, message.subject, message.agent_id, message.workflow_id, message.node_id = about(
        seen.event
    )
    message.detail_json = detail_json(seen.event)
    return message


def history_row(row: HistoryRow) -> events_pb2.HistoryResponse.Row:
    grant = row.granted
    return events_pb2.HistoryResponse.Row(
        allocation_id=grant.allocation_id,
        agent_id=grant.agent_id,
        workflow_id=grant.workflow_id,
        node_id=grant.node_id,
        resources=dict(row.demand),
        granted_ms=row.granted_ms,
        ended_ms=row.ended_ms,
        end_reason=row.reason,
        index=row.index,
        waited_ms=grant.waited_ms,
    )
