"""Canonical JSON encoding of nested records.

Records and tuples become lists, fields are positional, and trailing defaults are omitted. Equal
records encode identically, so the many requests that share one also share a string table entry.
"""

from __future__ import annotations

import dataclasses
import json
import types
import typing
from functools import lru_cache
from typing import Any

_KEPT_MAX = 1024
"""Caching pays off because an agent's requests are mostly alike and each is encoded several times."""


@lru_cache(_KEPT_MAX)
def text_of_nested(value: Any) -> str:
    """Encode a record or tuple. An empty or all-default value becomes the empty string."""
    plain = _plain(value)
    return json.dumps(plain, separators=(",", ":"), ensure_ascii=False) if plain else ""


@lru_cache(_KEPT_MAX)
def nested_of_text(hint: Any, text: str) -> Any:
    """Decode a value of type `hint`. Raise `ValueError` if the text is malformed."""
    try:
        return _build(hint, json.loads(text) if text else [])
    except RecursionError as error:
        raise ValueError("record is nested too deeply") from error


def _plain(value: Any) -> Any:
    if isinstance(value, tuple):
        return [_plain(item) for item in value]
    if not dataclasses.is_dataclass(value):
        return value
    fields = [(field, getattr(value, field.name)) for field in dataclasses.fields(value)]
    while fields and fields[-1][1] == fields[-1][0].default:
        fields.pop()
    return [_plain(each) for _, each in fields]


def _build(hint: Any, value: Any) -> Any:
    if hint in (int, str, bool):
        if type(value) is not hint:
            raise ValueError(f"expected {hint.__name__}, got {value!r:.40}")
        return value
    if type(value) is not list:
        raise ValueError(f"expected a list, got {value!r:.40}")
    if dataclasses.is_dataclass(hint):
        return _build_record(hint, value)
    inner = typing.get_args(hint)
    assert isinstance(hint, types.GenericAlias), "unsupported nested field type"
    if len(inner) == 2 and inner[1] is Ellipsis:
        return tuple(_build(inner[0], item) for item in value)
    if len(inner) != len(value):
        raise ValueError(f"expected {len(inner)} items, got {len(value)}")
    return tuple(map(_build, inner, value))


def _build_record(record_type: Any, values: list[Any]) -> Any:
    hints = typing.get_type_hints(record_type)
    fields = dataclasses.fields(record_type)
    if len(values) > len(fields):
        raise ValueError(f"{record_type.__name__} has more fields than this build supports")
    built = [_build(hints[field.name], item) for field, item in zip(fields, values, strict=False)]
    for field in fields[len(values) :]:
        if field.default is dataclasses.MISSING:
            raise ValueError(f"{record_type.__name__}.{field.name} is missing")
    return record_type(*built)
