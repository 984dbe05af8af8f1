"""Parsers for command-line values: resources, durations, timestamps and constraints.

Every parser raises `InvalidRequest` with the field name and the expected syntax.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime
from decimal import Decimal
from enum import StrEnum
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import types_pb2
from raftalloc.client.model.quantities import check_kind, parse_amount
from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Sequence

_MS_PER_UNIT: Final = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_DURATION_PART: Final = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h|d)")
_FULL_DURATION: Final = re.compile(rf"(?:{_DURATION_PART.pattern})+")
_TIME_AGO: Final = re.compile(rf"{_FULL_DURATION.pattern}|\d+(?:\.\d+)?")
_PERCENT: Final = re.compile(r"\d{1,3}(\.\d)?")
_CONSTRAINT: Final = re.compile(
    r"(?P<key>[^=!<>]+)(?:(?P<sign>!=|=|>|<)(?P<values>.*))?", re.DOTALL
)
_OPERATORS: Final = {
    "=": types_pb2.Constraint.OPERATOR_IN,
    "!=": types_pb2.Constraint.OPERATOR_NOT_IN,
    ">": types_pb2.Constraint.OPERATOR_GT,
    "<": types_pb2.Constraint.OPERATOR_LT,
}
_DURATION_HINT: Final = "use 250ms, 90s, 5m, 1h30m or 2d; a bare number is seconds"
_CONSTRAINT_HINT: Final = "use key=a,b  key!=a,b  key>3  key<3  or key (attribute exists)"
_RESOURCES_HINT: Final = "use kind=amount, e.g. cpu=4 memory=8 api_quota=1000"


class Priority(StrEnum):
    """Request priority."""

    LOW = "low"
    MEDIUM = "medium"
    HIGH = "high"
    CRITICAL = "critical"

    @property
    def message(self) -> types_pb2.Priority.ValueType:
        """The protobuf enum value."""
        return types_pb2.Priority.Value(f"PRIORITY_{self.name}")


class Policy(StrEnum):
    """Placement policy."""

    BEST_FIT = "best_fit"
    FIRST_FIT = "first_fit"
    WORST_FIT = "worst_fit"
    BALANCED = "balanced"
    FGD = "fgd"
    SPREAD = "spread"
    LEAST_WASTE = "least_waste"

    @property
    def message(self) -> types_pb2.Policy.ValueType:
        """The protobuf enum value."""
        return types_pb2.Policy.Value(f"POLICY_{self.name}")


def parse_resources(
    words: Sequence[str], *, field: str = "resources", allow_zero: bool = False
) -> dict[str, int]:
    """Parse `["cpu=4", "memory=1.5"]` into exact canonical units.

    Set `allow_zero` for limits and capacities.
    """
    if not words:
        raise InvalidRequest(field, "no resources specified", _RESOURCES_HINT)
    parsed: dict[str, int] = {}
    for word in words:
        kind, sign, text = word.partition("=")
        if not sign:
            raise InvalidRequest(field, f"{word!r} has no amount", _RESOURCES_HINT)
        if check_kind(kind, field) in parsed:
            raise InvalidRequest(f"{field}.{kind}", "is specified twice", "specify each kind once")
        parsed[kind] = parse_amount(kind, text, field=f"{field}.{kind}", allow_zero=allow_zero)
    return parsed


def parse_thousandths(text: str, *, field: str) -> int:
    """Parse a positive decimal, such as `2` or `0.5`, into thousandths."""
    remedy = "use a positive number with at most three decimals, such as 2 or 0.5"
    if not re.fullmatch(r"\d{1,6}(\.\d{1,3})?", text) or not Decimal(text):
        raise InvalidRequest(field, f"{text!r:.40} is not a valid weight", remedy)
    return int(Decimal(text) * 1000)


def parse_percentages(words: Sequence[str], *, field: str = "measure") -> dict[str, int]:
    """Parse percentages into thousandths: `["cpu=62.5"]` becomes `{"cpu": 625}`."""
    parsed: dict[str, int] = {}
    for word in words:
        kind, equals, amount = word.partition("=")
        if not (equals and _PERCENT.fullmatch(amount) and Decimal(amount) <= 100):
            problem, remedy = (
                f"{word[:60]!r} is not a valid percentage",
                "use kind=percent, e.g. cpu=62.5",
            )
            raise InvalidRequest(field, problem, remedy)
        parsed[check_kind(kind, field=field)] = int(Decimal(amount) * 10)
    return parsed


def parse_duration(text: str | None, *, field: str) -> int:
    """Parse a duration such as `1h30m` into milliseconds. Return 0 for None."""
    if text is None:
        return 0
    duration_ms = _parse_milliseconds(text.strip(), field)
    if duration_ms != int(duration_ms):
        raise InvalidRequest(
            field, f"{text} is finer than a millisecond", "round it to whole milliseconds"
        )
    if duration_ms > DURATION_MS_MAX:
        raise InvalidRequest(field, f"{text} is too long", "use at most 10 years")
    return int(duration_ms)


def _parse_milliseconds(text: str, field: str) -> Decimal:
    if re.fullmatch(r"\d+(?:\.\d+)?", text):
        return Decimal(text) * 1000
    parts = _DURATION_PART.findall(text)
    if not parts or "".join(number + unit for number, unit in parts) != text:
        raise InvalidRequest(field, f"{text!r} is not a valid duration", _DURATION_HINT)
    return sum((Decimal(number) * _MS_PER_UNIT[unit] for number, unit in parts), Decimal(0))


def parse_deadline(text: str, *, field: str, now_ms: int) -> int:
    """Parse a timestamp, reading an unsigned duration such as `10m` as time from now."""
    return parse_time(
        f"+{text}" if _FULL_DURATION.fullmatch(text) else text, field=field, now_ms=now_ms
    )


def parse_past_time(text: str, *, field: str, now_ms: int) -> int:
    """Parse a past timestamp, reading an unsigned duration such as `1h` as time ago."""
    at_ms = parse_time(
        f"-{text}" if _TIME_AGO.fullmatch(text) else text, field=field, now_ms=now_ms
    )
    if at_ms > now_ms:
        remedy = "use 1h for an hour ago, or a past timestamp such as 2026-12-01T09:00:00Z"
        raise InvalidRequest(field, f"{text} is in the future", remedy)
    return at_ms


def is_relative_time(text: str) -> bool:
    """Return whether parsing the timestamp requires the current time."""
    return text == "now" or text.startswith(("+", "-")) or _TIME_AGO.fullmatch(text) is not None


def parse_time(text: str, *, field: str, now_ms: int) -> int:
    """Parse ISO 8601, `now`, `+10m` or `-10m` into Unix milliseconds. The default zone is UTC."""
    if text == "now":
        return now_ms
    if text.startswith("+"):
        return now_ms + parse_duration(text[1:], field=field)
    if text.startswith("-"):
        return max(0, now_ms - parse_duration(text[1:], field=field))
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        raise InvalidRequest(
            field,
            f"{text!r} is not a valid time",
            "use 2026-12-01T09:00:00Z, now, +10m (from now) or -10m (ago)",
        ) from None
    zoned = parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC)
    return round(zoned.timestamp() * 1000)


def parse_constraints(words: Sequence[str]) -> list[types_pb2.Constraint]:
    """Parse node constraints such as `zone=a,b`, `zone!=c`, `generation>3` and `nvme`."""
    return [_parse_constraint(word, f"constraints[{row}]") for row, word in enumerate(words)]


def _parse_constraint(word: str, field: str) -> types_pb2.Constraint:
    parts = _CONSTRAINT.fullmatch(word)
    if parts is None:
        raise InvalidRequest(field, f"{word!r} is not a valid constraint", _CONSTRAINT_HINT)
    key, sign, values = parts["key"].strip(), parts["sign"], parts["values"]
    if sign is None:
        return types_pb2.Constraint(key=key, operator=types_pb2.Constraint.OPERATOR_EXISTS)
    operands = [value.strip() for value in values.split(",")]
    if not all(operands):
        raise InvalidRequest(field, f"{word!r} has no value", _CONSTRAINT_HINT)
    if sign in "<>" and not (len(operands) == 1 and re.fullmatch(r"-?\d+", operands[0])):
        raise InvalidRequest(field, f"{values!r} is not a single integer", _CONSTRAINT_HINT)
    return types_pb2.Constraint(key=key, operator=_OPERATORS[sign], values=operands)


def parse_attributes(words: Sequence[str]) -> dict[str, str]:
    """Parse `["zone=a"]` into `{"zone": "a"}`."""
    parsed: dict[str, str] = {}
    for word in words:
        key, sign, value = word.partition("=")
        if not (key and sign):
            raise InvalidRequest(
                "attributes", f"{word!r} is not a valid attribute", "use key=value"
            )
        if key in parsed:
            raise InvalidRequest(
                f"attributes.{key}", "is specified twice", "specify each attribute once"
            )
        parsed[key] = value
    return parsed


def parse_devices(words: Sequence[str]) -> list[str]:
    """Expand `["A100:4", "T4"]` into one model name per device."""
    models: list[str] = []
    for word in words:
        model, sign, number = word.partition(":")
        if not model or (sign and not (number.isdecimal() and 1 <= int(number) <= 64)):
            raise InvalidRequest(
                "devices",
                f"{word!r} is not a valid device",
                "use MODEL or MODEL:COUNT, e.g. A100:4",
            )
        models += [model] * (int(number) if sign else 1)
    return models
