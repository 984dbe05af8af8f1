"""Command-line options for quota settings, generated from the quota field table."""

import re
from dataclasses import make_dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftalloc.api.quota_fields import FIELDS, FieldType, QuotaField
from raftalloc.cli.arguments import split_amounts
from raftalloc.client.model.removals import NONE
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Sequence

_PANEL: Final = "Quota settings (unchanged unless passed; `none` clears)"
_NEXT_RULE: Final = re.compile(r"[,\s](?=[A-Za-z][\w./:-]*=[^,=]*[<>])")
"""A separator before `NAME=CONDITION`. Unlike an option, a condition contains a comparison."""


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
    FieldType.MODELS: (list[str] | None, None, "PATTERNS"),
}


def _declare_option(spec: QuotaField) -> tuple[str, Any, str | None]:
    """Return the name, annotation and default of the dataclass field for one option."""
    value_type, default, metavar = _SYNTAX[spec.type]
    option = typer.Option(spec.flag, metavar=metavar, help=spec.help, rich_help_panel=_PANEL)
    return spec.key, Annotated[value_type, option], default


_Options: Any = make_dataclass("_Options", map(_declare_option, FIELDS), frozen=True)


class QuotaOptions(_Options):  # type: ignore[misc]  # the base class is generated
    """An option group with one attribute per quota field, named by its file key."""

    def to_settings(self) -> dict[str, Any]:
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
        case FieldType.AMOUNTS:
            return parse_pairs(value, field=spec.key)
        case FieldType.ADJUSTMENTS:
            return _parse_rules(value, field=spec.key)
        case FieldType.BUDGETS:
            return parse_budget_words(value, field=spec.key)
        case FieldType.COUNT:
            return _parse_count(value, field=spec.key)
        case _:
            return value


def collect_settings(
    rules: QuotaOptions, limits: Sequence[str] | None, parent: str, weight: str
) -> dict[str, Any]:
    """Merge the options and arguments into the form of a quota file section."""
    parsed = rules.to_settings()
    if limits:
        parsed["limits"] = parse_pairs(limits, field="limits")
    if parent:
        parsed["parent"] = parent
    if weight:
        parsed["weight"] = weight
    return parsed


def parse_budget_words(words: Sequence[str], *, field: str) -> dict[str, list[str]]:
    """Group values such as `gpu=10h/day` by kind. `["none"]` gives an empty dict."""
    parsed: dict[str, list[str]] = {}
    for word in words if list(words) != [NONE] else ():
        kind, sign, text = word.partition("=")
        if not (kind and sign):
            remedy = "use KIND=AMOUNT/PERIOD, e.g. gpu=100h/month, or none"
            raise InvalidRequest(field, f"{word!r:.40} is not a valid budget", remedy)
        parsed.setdefault(kind, []).append(text)
    return parsed


def parse_pairs(words: Sequence[str], *, field: str) -> dict[str, str]:
    """Split `kind=amount` arguments, leaving values unparsed. `["none"]` gives an empty dict."""
    if list(words) == [NONE]:
        return {}
    return split_amounts(words, field=field)


def _parse_rules(words: Sequence[str], *, field: str) -> dict[str, str]:
    """Split `NAME=RULE` arguments. One may hold several, but a rule's options stay with it."""
    rules: dict[str, str] = {}
    if list(words) == [NONE]:
        return rules
    for word in (part for each in words for part in _NEXT_RULE.split(each.strip())):
        typed_name, sign, rule = word.partition("=")
        if not sign:
            raise InvalidRequest(field, f"{word!r:.40} is not NAME=RULE", "put a name before it")
        name = typed_name.strip().lower()
        if name in rules:
            raise InvalidRequest(f"{field}.{name}", "is specified twice", "name each rule once")
        rules[name] = rule.rstrip(", ")
    return rules


def _parse_count(word: str, *, field: str) -> int:
    if not (word.isascii() and word.isdigit() and len(word) <= 18):
        raise InvalidRequest(
            field, f"{word!r:.40} is not a valid count", "use a non-negative integer, or none"
        )
    return int(word)
