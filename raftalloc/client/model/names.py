"""Validate user-supplied names: 1 to 256 bytes of UTF-8 without control characters."""

from typing import Final

from raftalloc.core.model.quantities import NAME_BYTES_MAX
from raftalloc.errors import InvalidRequest

_REMEDY: Final = f"use 1 to {NAME_BYTES_MAX} bytes of text without control characters"


def check_name(value: str | None, *, field: str, optional: bool = False) -> str:
    """Return a valid name, or raise `InvalidRequest` without echoing the value."""
    if value is None and optional:
        return ""
    if not isinstance(value, str):
        raise InvalidRequest(field, f"must be a string, not {type(value).__name__}", _REMEDY)
    if not value:
        if optional:
            return value
        raise InvalidRequest(field, "is empty", _REMEDY)
    if len(value) > NAME_BYTES_MAX:
        raise InvalidRequest(field, f"is too long ({len(value)} characters)", _REMEDY)
    try:
        size = len(value.encode())
    except UnicodeEncodeError:
        raise InvalidRequest(field, "contains a lone surrogate", _REMEDY) from None
    if size > NAME_BYTES_MAX:
        raise InvalidRequest(field, f"is too long ({size} bytes)", _REMEDY)
    if any(ord(c) < 0x20 or 0x7F <= ord(c) < 0xA0 for c in value):
        raise InvalidRequest(field, "contains control characters", _REMEDY)
    return value
