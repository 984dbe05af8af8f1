"""Convert core events to messages of the Events service.

Every watcher receives each event's fields as JSON, so that encoding is a hot path. Each event type
therefore has a precomputed format string, such as `{"node_id":%s}`, and one writer per field that
returns the field's JSON text.
"""

import json
from dataclasses import MISSING, fields, is_dataclass, replace
from functools import lru_cache
from json.encoder import encode_basestring
from operator import call
from typing import TYPE_CHECKING, Any, Final, get_args

from raftalloc.api.v1 import events_pb2
from raftalloc.core import work
from raftalloc.core.encoding.layout import Layout
from raftalloc.core.encoding.results import EVENTS
from raftalloc.core.model import events
from raftalloc.core.model.cluster.access import TokenIssued
from raftalloc.core.model.commands import Constraint
from raftalloc.core.model.quantities import Vector
from raftalloc.service.fsm.indexing import event_attributes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from dataclasses import Field

    from raftalloc.service.watch.subscriptions import LoggedEvent

EVENT_TYPES: Final[tuple[str, ...]] = tuple(kind.__name__ for kind in get_args(events.Event))


def detail_json(event: events.Event) -> str:
    """Encode an event as JSON, with vectors as objects and constraints as [key, op, values]."""
    if type(event) is TokenIssued:  # A weak token could be guessed from its digest.
        event = replace(event, digest="")
    template = _TEMPLATES[type(event)]
    values = template.row(event)
    if values[template.required_count :] == template.defaults:  # The common case.
        required_values = values[: template.required_count]
        return template.with_defaults % tuple(map(call, template.writers, required_values))
    return template.full % tuple(map(call, template.writers, values))


def _non_default_fields(value: object) -> dict[str, object]:
    """Represent a record inside an event by the fields that differ from their defaults."""
    assert is_dataclass(value), f"cannot encode {type(value).__name__} in an event"
    items = ((item.name, getattr(value, item.name), item.default) for item in fields(value))
    return {name: actual for name, actual, default in items if actual != default}


_json: Final = json.JSONEncoder(
    separators=(",", ":"), ensure_ascii=False, default=_non_default_fields
).encode


@lru_cache(maxsize=1_024)
def _encode_vector(value: Vector) -> str:
    members = [f"{encode_basestring(kind)}:{amount}" for kind, amount in dict(value).items()]
    return "{" + ",".join(members) + "}"


@lru_cache(maxsize=4_096)
def _encode_strings(value: tuple[str, ...]) -> str:
    return "[" + ",".join(map(encode_basestring, value)) + "]"


def _encode_pairs(value: Iterable[tuple[str, object]]) -> str:
    return _json(dict(value))


def _encode_constraints(value: Iterable[Constraint]) -> str:
    return _json(
        [[constraint.key, constraint.operator, list(constraint.values)] for constraint in value]
    )


# Common field types bypass JSONEncoder, whose overhead dominates for small values.
_WRITERS: Final[dict[object, Callable[[Any], str]]] = {
    int: str,
    str: encode_basestring,
    Vector: _encode_vector,
    tuple[str, ...]: _encode_strings,
    tuple[tuple[str, str], ...]: _encode_pairs,
    tuple[Constraint, ...]: _encode_constraints,
}


def _select_writer(event_field: Field[Any]) -> Callable[[Any], str]:
    if event_field.name == "labels":  # They are shown as a list of pairs.
        return _json
    return _WRITERS.get(event_field.type, _json)


class _JsonTemplate:
    """Precomputed format strings for one event type.

    `full` has a placeholder for every field. `with_defaults` has placeholders for only the first
    `required_count` fields and applies when the rest equal their defaults.

    For an event with the fields `node_id: str` and `force: bool = False`:

        full            {"node_id":%s,"force":%s}
        with_defaults   {"node_id":%s,"force":false}

    `row` returns an event's field values, and `writers` has the JSON encoder of each field.
    """

    def __init__(self, layout: Layout) -> None:
        event_fields = fields(layout.record_type)
        self.row = layout.row
        self.writers = list(map(_select_writer, event_fields))
        self.required_count = layout.defaults.count(MISSING)
        self.defaults = layout.defaults[self.required_count :]
        self.full = "{" + ",".join(f'"{field.name}":%s' for field in event_fields) + "}"
        default_texts = map(call, self.writers[self.required_count :], self.defaults)
        # The result is a format string again, so it keeps placeholders and escapes percent signs.
        placeholders = ["%s"] * self.required_count
        escaped_defaults = [text.replace("%", "%%") for text in default_texts]
        self.with_defaults = self.full % (*placeholders, *escaped_defaults)


_TEMPLATES: Final = {layout.record_type: _JsonTemplate(layout) for layout in EVENTS.layouts}


def event_to_proto(
    record: LoggedEvent, message: events_pb2.Event | None = None
) -> events_pb2.Event:
    """Convert an event and its log position. Pass an empty `message` to fill it in place."""
    work.spend(20)
    message = events_pb2.Event() if message is None else message
    message.index = record.index
    message.sequence = record.sequence
    message.at_ms = record.at_ms
    message.type, message.subject, message.agent_id, message.workflow_id, message.node_id = (
        event_attributes(record.event)
    )
    message.detail_json = detail_json(record.event)
    return message
