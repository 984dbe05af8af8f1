"""Adapt the parsers of `raftalloc.values` to command-line words.

Every parser raises `InvalidRequest` with the field name and the expected syntax.
"""

import math
import re
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Final

import typer

from raftalloc.api.v1 import types_pb2
from raftalloc.cli import output
from raftalloc.cli.plain_values import NUMBER_MAX
from raftalloc.core.model.quantities import DURATION_MS_MAX, KINDS_MAX
from raftalloc.errors import InvalidRequest
from raftalloc.values import quantities, times
from raftalloc.values.kinds import parse_kind
from raftalloc.values.numbers import parse_percentage
from raftalloc.values.text import quote

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

_NEXT_PAIR: Final = re.compile(r"[,\s](?=[A-Za-z][\w./:-]*=)")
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
    """Parse `["cpu=4", "memory=1.5"]` into canonical units.

    Set `allow_zero` for limits and capacities.
    """
    if not words:
        raise InvalidRequest(field, "no resources specified", _RESOURCES_HINT)
    amounts = split_amounts(words, field=field)
    return quantities.parse_resources(
        amounts, field=field, allow_zero=allow_zero, kinds_max=KINDS_MAX
    )


def split_amounts(words: Sequence[str], *, field: str) -> dict[str, str]:
    """Split `["CPU=4,memory=8Gi", "gpu=1"]` into the amount of each kind, as typed."""
    amounts: dict[str, str] = {}
    for pair in (pair for word in words for pair in _NEXT_PAIR.split(word.strip())):
        name, sign, text = pair.partition("=")
        if not sign:
            raise InvalidRequest(field, f"{quote(pair)} has no amount", _RESOURCES_HINT)
        kind = parse_kind(name, field)
        if kind in amounts:
            raise InvalidRequest(f"{field}.{kind}", "is specified twice", "specify each kind once")
        amounts[kind] = text.rstrip(", ")
    return amounts


def parse_percentages(words: Sequence[str], *, field: str = "measure") -> dict[str, int]:
    """Parse percentages into thousandths: `["cpu=62.5"]` becomes `{"cpu": 625}`."""
    amounts = split_amounts(words, field=field)
    return {kind: parse_percentage(text, field=field) for kind, text in amounts.items()}


def parse_id(digits: str, *, field: str, maximum: int = NUMBER_MAX) -> int:
    """Convert decimal digits to an ID or a log index."""
    if len(digits) > 20 or int(digits) > maximum:
        raise InvalidRequest(field, f"{quote(digits)} is out of range", f"use at most {maximum}")
    return int(digits)


def parse_duration(text: str | None, *, field: str) -> int:
    """Parse a duration such as `1h30m` into milliseconds. Return 0 for None."""
    return times.to_duration_ms(text, field=field)


def seconds_parser(minimum: float = 0) -> Callable[[str], float]:
    """Return the Typer `parser` of an option that takes a duration and yields seconds."""

    def duration(text: str) -> float:
        try:
            seconds = math.inf if text == "inf" else float(times.exact_ms(text, field="") / 1000)
        except InvalidRequest as error:
            raise typer.BadParameter(f"{error.problem}; {error.remedy}") from None
        if seconds < minimum:
            raise typer.BadParameter(f"{text} is too short; use at least {minimum:g}s")
        if text != "inf" and seconds * 1000 > DURATION_MS_MAX:
            raise typer.BadParameter(f"{text} is too long; the maximum is ten years")
        return seconds

    return duration


def parse_time(text: str, *, field: str, now_ms: int) -> int:
    """Parse a timestamp, reading an unsigned duration such as `10m` as time from now."""
    at_ms = times.to_epoch_ms(text, field=field, now_ms=now_ms)
    _note_default_zone(text)
    return at_ms


def parse_past_time(text: str, *, field: str, now_ms: int) -> int:
    """Parse a past timestamp, reading an unsigned duration such as `1h` as time ago."""
    at_ms = times.to_epoch_ms(text, field=field, now_ms=now_ms, past=True)
    _note_default_zone(text)
    return check_past(text, at_ms, field=field, now_ms=now_ms)


def check_past(text: str, at_ms: int, *, field: str, now_ms: int) -> int:
    """Return the time that a text stands for, or raise InvalidRequest if it is in the future."""
    if at_ms > now_ms:
        remedy = "use 1h for an hour ago, or a past timestamp such as 2026-12-01T09:00:00Z"
        raise InvalidRequest(field, f"{text} is in the future", remedy)
    return at_ms


def _note_default_zone(text: str) -> None:
    """Say that a time was read as UTC, if it would differ in this machine's zone."""
    local = f"{text} local"
    with suppress(InvalidRequest):  # The text is relative, or already names a zone.
        if times.to_epoch_ms(local, field="") != times.to_epoch_ms(text, field=""):
            output.print_line(
                f"note: {text} is read as UTC; for local time, use '{local}'", error=True
            )


def parse_constraints(words: Sequence[str]) -> list[types_pb2.Constraint]:
    """Parse node selectors such as `zone=a,b`, `zone notin (c)`, `generation>=3` and `nvme`."""
    if not words:
        return []
    from raftalloc.client.model import requests  # Deferred: its dataclasses are slow to define.

    return requests.parse_constraints(words)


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


def split_names(words: Sequence[str]) -> list[str]:
    """Split `["a,b", "c"]` into `["a", "b", "c"]`."""
    return [name.strip() for word in words for name in word.split(",")]


def parse_devices(words: Sequence[str]) -> list[str]:
    """Expand `["A100:4", "T4"]` into one model name per device."""
    models: list[str] = []
    for word in words:
        model, sign, number = word.partition(":")
        is_count = number.isdecimal() and len(number) < 10 and 1 <= int(number) <= 64
        if not model or (sign and not is_count):
            raise InvalidRequest(
                "devices",
                f"{quote(word)} is not a valid device",
                "use MODEL or MODEL:COUNT, e.g. A100:4",
            )
        models += [model] * (int(number) if sign else 1)
    return models


def output_file(text: str) -> Path:
    """Parse the name of a file to write. It takes the text, because `Path` turns `./-` into `-`."""
    if text == "-":
        raise typer.BadParameter(
            "cannot be standard output; name a file, or use ./- for a file called -"
        )
    return Path(text)
