"""Tolerant access to provider JSON: a malformed value reads as absent."""

import json
from typing import Any, Final

COUNT_MAX: Final = 100_000_000
"""A larger token count for one call is treated as malformed."""

JsonObject = dict[str, Any]

_PART_LISTS: Final = frozenset(("content", "input", "messages", "system", "tool_changes", "tools"))


def parse_objects(data: bytes | bytearray) -> list[JsonObject]:
    """Parse a JSON object, or a list of them, as Gemini sends. Other input reads as an empty object."""
    try:
        value = json.loads(data)
    except ValueError, RecursionError:
        return [{}]
    return list(map(as_object, value)) if isinstance(value, list) and value else [as_object(value)]


def parse_object(data: bytes | bytearray) -> JsonObject:
    """Parse a JSON object, or the last in a list."""
    return parse_objects(data)[-1]


def as_object(value: object) -> JsonObject:
    return value if isinstance(value, dict) else {}


def as_list(value: object) -> list[Any]:
    return value if isinstance(value, list) else []


def as_text(value: object) -> str:
    return value if isinstance(value, str) else ""


def first_count(source: JsonObject, *keys: str) -> int | None:
    """Return the first valid count stored under one of `keys`."""
    for key in keys:
        value = source.get(key)
        if type(value) is int and 0 <= value <= COUNT_MAX:
            return value
    return None


def request_parts(body: JsonObject) -> list[JsonObject]:
    """Return a request, and its tools, messages and content blocks at any depth."""
    parts = [body, as_object(body.get("toolConfig"))]
    for part in parts:  # It grows as it is read.
        for field, members in part.items():
            if field in _PART_LISTS and isinstance(members, list):
                parts += [each for each in members if isinstance(each, dict)]
    return parts
