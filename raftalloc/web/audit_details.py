"""Convert the values of an audit record to display units, for its dialog."""

import json
import re
from typing import TYPE_CHECKING, Any, Final

from raftalloc.audit.units import display_entry, display_field, has_entry_units

if TYPE_CHECKING:
    from raftalloc.audit.values import Value

_NUMBER: Final = re.compile(r"-?\d+(\.\d+)?")


def display_json(stored: str) -> str:
    """Convert a record's `value_json` or `previous_json`, either of which can be empty or null."""
    value = json.loads(stored or "null")
    return json.dumps(_display_record(value)) if value else stored


def _display_record(record: Value) -> Value:
    return dict(_display_item(field, item, record) for field, item in record.items())


def _display_item(field: str, item: Any, record: Value) -> tuple[str, Any]:
    if not item:  # 0 can mean an unset time, and needs no unit.
        return field.removesuffix("_ms"), item
    if isinstance(item, dict) and has_entry_units(field, item):
        entries = (display_entry(field, name, number) for name, number in item.items())
        return field, {label: _to_number(text) for label, text in entries}
    if isinstance(item, dict):
        return field, _display_record(item)
    if isinstance(item, list) and all(isinstance(each, dict) for each in item):
        return field, [_display_record(each) for each in item]
    if shown := display_field(field, item, record):
        label, text = shown
        return label, _to_number(text)
    return field, item


def _to_number(text: str) -> object:
    """Return the number in a text that has no unit, so that it is shown without quotes."""
    return json.loads(text) if _NUMBER.fullmatch(text) else text
