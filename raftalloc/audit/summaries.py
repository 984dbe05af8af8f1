"""Describe a change in one line of text, in display units."""

from __future__ import annotations

import json
import re
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.model.periods import COST, format_unit_seconds
from raftalloc.core.model.quantities import format_quantity
from raftalloc.values.times import iso_time

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.audit.values import Value

LENGTH_MAX: Final = 1_000
_AMOUNTS: Final = frozenset(
    ("demand", "capacity", "limit", "limits", "nominal", "borrowing", "lending", "agent_limits")
)
"""Fields that map resource kinds to canonical units."""
_OMITTED: Final = frozenset(
    (
        "version", "suppliers", "token", "wish", "again", "terms", "request_id", "called_ms",
        "category", "method", "outcome", "numbers",
    )
)  # fmt: skip
"""Fields that are shown only as part of a difference. The record's value has them all."""
_PLAIN: Final = re.compile(r"[\w./:@+-]+")
_TIMES: Final = range(10**12, 10**14)
"""Milliseconds that are times rather than durations."""
_UNSET: Final = "(unset)"


def describe(value: Value, hidden: Collection[str] = ()) -> str:
    """List the fields that are set, as `a=1 b=2`."""
    shown = {
        key: item
        for key, item in value.items()
        if item and key not in _OMITTED and key not in hidden
    }
    return " ".join(f"{path}={text}" for path, text in _flatten(shown).items())


def describe_change(value: Value, previous: Value, hidden: Collection[str] = ()) -> str:
    """List the differences, as `a: 1 -> 2`, and then the fields that `previous` lacks."""
    # A quota's or pool's version always differs, and says nothing about the change.
    keys = [key for key in previous if key != "version"] or list(previous)
    before, after = (_flatten({key: each[key] for key in keys}) for each in (previous, value))
    for one, other in ((before, after), (after, before)):
        # A time of 0 is unset. Without this, it would be listed apart from the time that replaces it.
        for path in other:
            if one.get(f"{path}_ms") == "0":
                del one[f"{path}_ms"]
    parts = [
        f"{path}: {before.get(path, _UNSET)} -> {after.get(path, _UNSET)}"
        for path in {**before, **after}
        if before.get(path) != after.get(path)
    ]
    rest = describe(value, (*previous, *hidden))
    return ", ".join([*parts, rest] if rest else parts) or "unchanged"


def shorten(text: str) -> str:
    """Cut a summary to `LENGTH_MAX`, with a mark."""
    return text if len(text) <= LENGTH_MAX else text[: LENGTH_MAX - 3] + "..."


def _flatten(value: Value, prefix: str = "") -> dict[str, str]:
    """Map the dotted path of each leaf to its text."""
    leaves: dict[str, str] = {}
    for key, item in value.items():
        path = prefix + _text(key)
        if isinstance(item, dict) and key in _AMOUNTS:
            leaves |= {f"{path}.{kind}": format_quantity(kind, item[kind]) for kind in item}
        elif isinstance(item, dict):
            leaves |= _flatten(item, f"{path}.")
        elif isinstance(item, list) and all(isinstance(each, dict) for each in item):
            for position, each in enumerate(item):
                leaves |= _flatten(each, f"{path}[{position}].")
        elif type(item) is int and item in _TIMES and key.endswith("_ms"):
            leaves[path.removesuffix("_ms")] = iso_time(item)
        elif key == "picos" and isinstance(item, int):
            leaves[f"{prefix}price"] = f"{Decimal(item).scaleb(-12).normalize():f}"
        elif key in ("amount", "spent") and _is_budget(value) and isinstance(item, int):
            leaves[path] = format_unit_seconds(value["kind"], item)
        elif key == "weight" and isinstance(item, int):
            leaves[path] = f"{Decimal(item).scaleb(-3).normalize():f}"
        else:
            leaves[path] = _text(item)
    return leaves


def _is_budget(value: Value) -> bool:
    return value.get("kind") == COST or {"kind", "period"} <= value.keys()


def _text(item: Any) -> str:
    """Quote text that could pass for more than one field."""
    if type(item) is int or (type(item) is str and _PLAIN.fullmatch(item)):
        return str(item)
    return json.dumps(item, ensure_ascii=False, separators=(",", ":"))
