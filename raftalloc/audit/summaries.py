"""Describe a change in one line of text, in display units."""

import json
import re
from typing import TYPE_CHECKING, Any, Final

from raftalloc.audit.identities import IDENTITIES
from raftalloc.audit.units import ZERO_MS, display_entry, display_field, has_entry_units

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.audit.values import Value

LENGTH_MAX: Final = 1_000
_OMITTED: Final = frozenset(
    (
        "version", "suppliers", "token", "wish", "again", "terms", "request_id", "called_ms",
        "category", "method", "outcome", "numbers", "spent_ms",
    )
)  # fmt: skip
"""Fields that are shown only as part of a difference. The record's value has them all."""
_PLAIN: Final = re.compile(r"[\w./:@+-]+")
UNSET: Final = "(unset)"


def describe(value: Value, hidden: Collection[str] = ()) -> str:
    """List the fields that are set, as `a=1 b=2`."""
    # A budget's record is named after its quota, so a summary that is cut must still show the workflow.
    shown = {
        key: item
        for key, item in sorted(value.items(), key=lambda pair: pair[0] != "workflow")
        if item and key not in _OMITTED and key not in hidden
    }
    return " ".join(f"{path}={text}" for path, text in _flatten(shown, record=value).items())


def describe_change(value: Value, previous: Value, hidden: Collection[str] = ()) -> str:
    """List the differences, as `a: 1 -> 2`, and then the fields that `previous` lacks."""
    # A quota's or pool's version always differs, and says nothing about the change.
    keys = [key for key in previous if key != "version"] or list(previous)
    before, after = (
        _flatten({key: each[key] for key in keys}, record=each) for each in (previous, value)
    )
    for one, other in ((before, after), (after, before)):
        # Beside a time, 0 means unset instead of a duration.
        for path, text in other.items():
            if one.get(path) == ZERO_MS and text.endswith("Z"):
                del one[path]
    parts = [
        f"{path}: {before.get(path, UNSET)} -> {after.get(path, UNSET)}"
        for path in {**before, **after}
        if before.get(path) != after.get(path)
    ]
    if not parts and list(before) != list(after):
        parts.append("reordered")
    rest = describe(value, (*previous, *hidden))
    return ", ".join([*parts, rest] if rest else parts) or "unchanged"


def shorten(text: str) -> str:
    """Cut a summary to `LENGTH_MAX`, with a mark."""
    return text if len(text) <= LENGTH_MAX else text[: LENGTH_MAX - 3] + "..."


def _flatten(value: Value, prefix: str = "", record: Value | None = None) -> dict[str, str]:
    """Map the dotted path of each leaf to its text. `record` has the fields that `value` leaves out."""
    leaves: dict[str, str] = {}
    for key, item in value.items():
        path = prefix + quote(key)
        if isinstance(item, dict) and has_entry_units(key, item):
            for name, number in item.items():
                label, text = display_entry(key, name, number)
                leaves[f"{path}.{quote(label)}"] = text
        elif isinstance(item, dict):
            leaves |= _flatten(item, f"{path}.")
        elif isinstance(item, list) and all(isinstance(each, dict) for each in item):
            leaves |= _flatten_list(key, item, path)
        elif shown := display_field(key, item, record or value):
            leaves[prefix + quote(shown[0])] = shown[1]
        else:
            leaves[path] = quote(item)
    return leaves


def _flatten_list(field: str, items: list[Value], path: str) -> dict[str, str]:
    """Name the items by their identity, since positions shift. Without one, the list is one value."""
    identify = IDENTITIES.get(field)
    identities = dict(map(identify, items)) if identify else {}
    if len(identities) < len(items):
        texts = (" ".join(map("=".join, _flatten(item).items())) for item in items)
        return {path: f"[{'; '.join(texts)}]"}
    leaves = {}
    for item, (name, implied) in zip(items, identities.items(), strict=True):
        settings = {key: setting for key, setting in item.items() if key not in implied}
        for label, text in _flatten(settings, record=item).items():
            suffix = "" if label == "amount" else f".{label}"
            leaves[f"{path}.{quote(name)}{suffix}"] = text
    return leaves


def quote(item: Any) -> str:
    """Quote text that could pass for more than one field."""
    if type(item) is int or (type(item) is str and _PLAIN.fullmatch(item)):
        return str(item)
    return json.dumps(item, ensure_ascii=False, separators=(",", ":"))
