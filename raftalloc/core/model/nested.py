"""Canonical JSON encoding of nested records.

Records and tuples become lists, fields are positional, and trailing defaults are omitted. Equal
records encode identically, so the many requests that share one also share a string table entry.
"""

import dataclasses
import json
import types
import typing
from functools import cache, lru_cache
from typing import Any

from raftalloc.core import work
from raftalloc.core.model.quantities import Vector

_CACHE_SIZE = 8192
"""Caching pays off because an agent's requests are mostly alike and each is encoded several times."""
LONG_TEXT = 256
"""The number of entries is bound enough for a cache of texts up to this length."""
_CACHED_CHARACTERS_MAX = _CACHE_SIZE * LONG_TEXT
_type_hints = cache(typing.get_type_hints)


@lru_cache(_CACHE_SIZE)
def encode_nested(value: Any) -> str:
    """Encode a record or tuple. An empty or all-default value becomes the empty string."""
    lists = _to_lists(value)
    text = json.dumps(lists, separators=(",", ":"), ensure_ascii=False) if lists else ""
    _limit_cache(encode_nested, text)
    return text


@lru_cache(_CACHE_SIZE)
def decode_nested(hint: Any, text: str) -> Any:
    """Decode a value of type `hint`. Raise `ValueError` if the text is malformed."""
    _limit_cache(decode_nested, text)
    try:
        return _build(hint, json.loads(text) if text else [])
    except RecursionError as error:
        raise ValueError("record is nested too deeply") from error


def _limit_cache(cached: Any, text: str) -> None:
    """Empty a cache that would be too large if each of its entries were as long as this new one."""
    if cached.cache_info().currsize * len(text) > _CACHED_CHARACTERS_MAX:
        cached.cache_clear()


def _to_lists(value: Any) -> Any:
    if type(value) is int or type(value) is str:
        return value
    if isinstance(value, tuple):
        return [_to_lists(item) for item in value]
    if not dataclasses.is_dataclass(value):
        return value
    work.spend(10)
    fields = [(field, getattr(value, field.name)) for field in dataclasses.fields(value)]
    while fields and fields[-1][1] == fields[-1][0].default:
        fields.pop()
    return [_to_lists(item) for _, item in fields]


def _build(hint: Any, value: Any) -> Any:
    if hint in (int, str, bool):
        if type(value) is not hint:
            raise ValueError(f"expected {hint.__name__}, got {value!r:.40}")
        return value
    if type(value) is not list:
        raise ValueError(f"expected a list, got {value!r:.40}")
    if hint == Vector and all(map(_is_amount, value)):  # Every draw has several, each new.
        return tuple(map(tuple, value))
    if dataclasses.is_dataclass(hint):
        return _build_record(hint, value)
    item_types = typing.get_args(hint)
    assert isinstance(hint, types.GenericAlias), "unsupported nested field type"
    if len(item_types) == 2 and item_types[1] is Ellipsis:
        return tuple(_build(item_types[0], item) for item in value)
    if len(item_types) != len(value):
        raise ValueError(f"expected {len(item_types)} items, got {len(value)}")
    return tuple(map(_build, item_types, value))


def _is_amount(item: Any) -> bool:
    return type(item) is list and len(item) == 2 and type(item[0]) is str and type(item[1]) is int


def _build_record(record_type: Any, values: list[Any]) -> Any:
    work.spend(20)
    hints = _type_hints(record_type)
    fields = dataclasses.fields(record_type)
    if len(values) > len(fields):
        raise ValueError(f"{record_type.__name__} has more fields than this build supports")
    built = [_build(hints[field.name], item) for field, item in zip(fields, values, strict=False)]
    for field in fields[len(values) :]:
        if field.default is dataclasses.MISSING:
            raise ValueError(f"{record_type.__name__}.{field.name} is missing")
    return record_type(*built)
