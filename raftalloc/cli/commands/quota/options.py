"""Command-line options for quota settings, generated from the quota field table."""

from __future__ import annotations

from dataclasses import make_dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftalloc.api.quota_fields import FIELDS, FieldType, QuotaField
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Sequence

NONE: Final = "none"
"""Option value that clears a setting."""
_PANEL: Final = "Quota settings (replaced in full if passed; `none` clears)"


class Enforcement(StrEnum):
    """Handling of requests that exceed the quota."""

    STRICT = "strict"
    SOFT = "soft"


# The parameter type, default and metavar that Typer uses for each field type.
_SYNTAX: Final[dict[FieldType, tuple[object, str | None, str | None]]] = {
    FieldType.AMOUNTS: (list[str] | None, None, "KIND=AMOUNT"),
    FieldType.COUNT: (str, "", "N"),
    FieldType.DURATION: (str, "", "DURATION"),
    FieldType.MULTIPLIER: (str, "", "N"),
    FieldType.PRIORITY: (str, "", "PRIORITY"),
    FieldType.ENFORCEMENT: (Enforcement | None, None, None),
    FieldType.BOOLEAN: (bool | None, None, None),
    FieldType.BUDGETS: (list[str] | None, None, "KIND=AMOUNT/PERIOD"),
    FieldType.ADJUSTMENTS: (list[str] | None, None, "NAME=RULE"),
}


def _declare_option(spec: QuotaField) -> tuple[str, Any, str | None]:
    """Return the name, annotation and default of the dataclass field for one option."""
    value_type, default, metavar = _SYNTAX[spec.type]
    option = typer.Option(spec.flag, metavar=metavar, help=spec.help, rich_help_panel=_PANEL)
    return spec.key, Annotated[value_type, option], default


_Options: Any = make_dataclass("_Options", map(_declare_option, FIELDS), frozen=True)


class RuleOptions(_Options):  # type: ignore[misc]  # the base class is generated
    """An option group with one attribute per quota field, named by its file key."""

    def given(self) -> dict[str, Any]:
        """Return the options that were passed, in the form of a quota file section. Raises InvalidRequest."""
        return {
            spec.key: _parse_option(spec, value)
            for spec in FIELDS
            if (value := getattr(self, spec.key)) not in (None, "", [])
        }


def _parse_option(spec: QuotaField, value: Any) -> object:
    if value == NONE:
        return None
    match spec.type:
        case FieldType.AMOUNTS | FieldType.ADJUSTMENTS:
            return whole(value, field=spec.key)
        case FieldType.BUDGETS:
            return _of_kinds(value, field=spec.key)
        case FieldType.COUNT:
            return _whole_number(value, field=spec.key)
        case _:
            return value


def given(
    rules: RuleOptions, limits: Sequence[str] | None, parent: str, weight: str
) -> dict[str, Any]:
    """Merge the options and arguments into the form of a quota file section."""
    found = rules.given()
    if limits:
        found["limits"] = whole(limits, field="limits")
    if parent:
        found["parent"] = parent
    if weight:
        found["weight"] = weight
    return found


def _of_kinds(words: Sequence[str], *, field: str) -> dict[str, list[str]]:
    """Group values such as `gpu=10h/day` by kind. `["none"]` gives an empty dict."""
    found: dict[str, list[str]] = {}
    for word in words if list(words) != [NONE] else ():
        kind, sign, text = word.partition("=")
        if not (kind and sign):
            remedy = "use KIND=AMOUNT/PERIOD, e.g. gpu=100h/month, or none"
            raise InvalidRequest(field, f"{word!r:.40} is not a valid budget", remedy)
        found.setdefault(kind, []).append(text)
    return found


def whole(words: Sequence[str], *, field: str) -> dict[str, str]:
    """Split `key=value` arguments, leaving values unparsed. `["none"]` gives an empty dict."""
    if list(words) == [NONE]:
        return {}
    found: dict[str, str] = {}
    for word in words:
        kind, sign, text = word.partition("=")
        if not (kind and sign):
            remedy = "use kind=amount, e.g. cpu=4, or none"
            raise InvalidRequest(field, f"{word!r:.40} has no amount", remedy)
        if kind in found:
            raise InvalidRequest(f"{field}.{kind}", "is specified twice", "specify each kind once")
        found[kind] = text
    return found


def _whole_number(word: str, *, field: str) -> int:
    if not (word.isascii() and word.isdigit() and len(word) <= 18):
        raise InvalidRequest(
            field, f"{word!r:.40} is not a valid count", "use a non-negative integer, or none"
        )
    return int(word)
