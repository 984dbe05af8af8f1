"""Encode results and errors as JSON for the page."""

from __future__ import annotations

import json
import math
from typing import TYPE_CHECKING, Any

from google.protobuf.message import Message

from raftalloc.errors import InvalidRequest, OutcomeUnknown, Rejected, ReplicaFailed, Unavailable

if TYPE_CHECKING:
    from raftalloc.errors import RaftallocError


def encode(value: object) -> bytes:
    """Serialize plain values and any protobuf messages among them."""
    return json.dumps(value, default=_convert_message, separators=(",", ":")).encode()


def describe_error(error: RaftallocError) -> dict[str, object]:
    """Return an error's JSON form. After a `transient` error, the page keeps its last data."""
    has_details = isinstance(error, Rejected | InvalidRequest)
    return {
        "code": error.code if isinstance(error, Rejected) else type(error).__name__,
        "field": getattr(error, "field", "") if has_details else "",
        "message": error.problem if isinstance(error, InvalidRequest) else str(error),
        "remedy": getattr(error, "remedy", "") if has_details else "",
        "transient": isinstance(error, Unavailable | OutcomeUnknown | ReplicaFailed),
    }


def _convert_message(message: object) -> dict[str, object]:
    """List every field, with null for an unset message or `optional` value.

    Protobuf's own JSON mapping omits these, and writes int64 values as strings.
    """
    if not isinstance(message, Message):
        raise TypeError(f"{type(message).__name__} has no JSON form")
    fields: Any = message.DESCRIPTOR.fields
    return {field.name: _convert_field(message, field) for field in fields}


def _convert_field(message: Message, field: Any) -> object:
    value = getattr(message, field.name)
    if field.has_presence and not message.HasField(field.name):
        return None
    if hasattr(value, "items"):
        return dict(sorted(value.items()))
    if field.is_repeated:
        return [_convert_scalar(item, field) for item in value]
    return _convert_scalar(value, field)


def _convert_scalar(value: Any, field: Any) -> object:
    if field.enum_type is not None:
        names = field.enum_type.values_by_number
        prefix = names[0].name.removesuffix("UNSPECIFIED")
        return names[value].name.removeprefix(prefix) if value and value in names else ""
    return None if isinstance(value, float) and not math.isfinite(value) else value
