"""Convert events to the values of audit records, without secrets."""

import re
from dataclasses import fields, is_dataclass
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.model.cluster.audit import CallRecorded
from raftalloc.core.model.event_enums import enum_names
from raftalloc.core.model.events import (
    DelegationEnded,
    Ended,
    NodeContactChanged,
    RulesSwitched,
    Withdrawn,
)
from raftalloc.core.model.fleet.pools import NodeMoved
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quotas.adjustments import AdjustmentEnded, QuotaAdjusted

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.core.model.events import Event

Value = dict[str, Any]

_DIGEST: Final = re.compile(r"[0-9a-f]{32,}")
_REDACTED: Final = "(redacted)"


def to_value(event: object) -> Value:
    """Return the fields of an event or nested record, with mappings for pairs and names for enum numbers."""
    record_type: Any = type(event)
    return {
        name: getattr(event, name) if convert is None else convert(getattr(event, name))
        for name, convert in _converters(record_type)
    }


def redact(text: str) -> str:
    """Hide any token digest in a text."""
    return _DIGEST.sub(_REDACTED, text)


@cache
def _converters(record_type: Any) -> list[tuple[str, Callable[[Any], Any] | None]]:
    return [
        (field.name, _converter(record_type.__name__, field.name, field.type))
        for field in fields(record_type)
        if not field.name.endswith("digest")
    ]


def _converter(type_name: str, name: str, field_type: object) -> Callable[[Any], Any] | None:
    if field_type is int and (names := enum_names(type_name, name)):
        return lambda number: names[number].upper() if number in names else number
    if field_type is str and name.endswith("subject"):  # A rejection can name a token.
        return redact
    if field_type in (int, str, bool, tuple[str, ...]):
        return None
    # Labels are shown as a list of pairs.
    is_mapping = field_type in (Vector, tuple[tuple[str, str], ...]) and name != "labels"
    return dict if is_mapping else _nested


def _nested(value: Any) -> Any:
    """Convert a nested record or tuple. A record's default settings are left out, except a period."""
    if isinstance(value, tuple):
        return [_nested(item) for item in value]
    if not is_dataclass(value):
        return value
    defaults = {
        field.name for field in fields(value) if getattr(value, field.name) == field.default
    }
    defaults.discard("period")  # A budget's amount means nothing without it.
    return {name: item for name, item in to_value(value).items() if name not in defaults}


def _transition(before: str, after: str) -> Callable[[Value], tuple[Value, Value | None]]:
    return lambda value: ({"state": after, **value}, {"state": before})


def _adjustment(value: Value) -> tuple[Value, Value]:
    setting = str(value.pop("target")).lower()
    value[setting] = value.pop("after")
    return value, {setting: value.pop("before")}


def _membership(value: Value) -> tuple[Value, Value | None]:
    before = value.pop("previous_membership")
    return value, {"membership": before} if before else None


IMPLIED_CHANGES: Final[dict[type[Event], Callable[[Value], tuple[Value, Value | None]]]] = {
    # Only a switch from version 1 stores no previous value, so that 0.1.0 can read why it must stop.
    RulesSwitched: lambda value: (value, {"version": 1}),
    Ended: _transition("ACTIVE", "ENDED"),
    DelegationEnded: _transition("ACTIVE", "ENDED"),
    Withdrawn: _transition("PENDING", "WITHDRAWN"),
    QuotaAdjusted: _adjustment,
    AdjustmentEnded: _adjustment,
    NodeMoved: lambda value: (value, {"pool": value.pop("previous")}),
    NodeContactChanged: lambda value: (value, {"lost": not value["lost"]}),
    CallRecorded: _membership,
}
"""Split the value of an event that implies its previous value into (new, previous)."""
