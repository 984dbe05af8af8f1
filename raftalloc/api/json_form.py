"""Convert API messages to JSON values for the CLI and the web UI.

Unlike protobuf's own mapping, this lists every field, keeps int64 values as numbers and drops the
prefix of enum values.
"""

import math
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.descriptors import is_repeated

if TYPE_CHECKING:
    from google.protobuf.message import Message

_CLI_PREFIXES: Final = {"AT_ZERO_": "AT_", "GANG_LAYOUT_": "GANG_", "ON_PREEMPT_": "ON_"}
"""Enum prefixes of which the CLI drops only a part, as released: it prints `ZERO_REFUSE`."""


def to_json(message: Message, *, cli_compatible: bool = False) -> dict[str, Any]:
    """Convert a message. Unset messages, unset `optional` values and non-finite numbers are null.

    `cli_compatible` keeps two released forms: `_CLI_PREFIXES`, and the default value for an unset
    `optional`.
    """

    def convert_field(field: Any) -> object:
        value = getattr(message, field.name)
        is_nullable = field.has_presence and (field.message_type or not cli_compatible)
        if is_nullable and not message.HasField(field.name):
            return None
        if not is_repeated(field):
            return convert_value(value, field)
        if hasattr(value, "items"):
            return dict(sorted(value.items()))
        return [convert_value(item, field) for item in value]

    def convert_value(value: Any, field: Any) -> object:
        if field.message_type:
            return to_json(value, cli_compatible=cli_compatible)
        if field.enum_type:
            return _enum_name(
                field.enum_type.values_by_number, value, cli_compatible=cli_compatible
            )
        return None if isinstance(value, float) and not math.isfinite(value) else value

    return {field.name: convert_field(field) for field in message.DESCRIPTOR.fields}


def _enum_name(values: Any, number: int, *, cli_compatible: bool) -> str:
    """Return the name without its prefix. It is empty if unspecified, or from a newer server."""
    if number not in values:
        return ""
    prefix = values[0].name.removesuffix("UNSPECIFIED")
    if cli_compatible:
        prefix = _CLI_PREFIXES.get(prefix, prefix)
    name: str = values[number].name.removeprefix(prefix)
    return "" if name == "UNSPECIFIED" else name
