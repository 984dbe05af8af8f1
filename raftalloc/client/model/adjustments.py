"""Parse and format automatic quota adjustment rules.

A rule has the form `CONDITIONS: CHANGE, OPTIONS`. Whitespace is ignored.

    waits>5m, fleet<70%: nominal+20%, for=10m
    limit.gpu>95%, waiting>100: limit.gpu+2, for=1h, cooldown=15m, bound.gpu=16
    fleet.cpu>90%: weight-50%, until=2027-01-01T00:00:00Z

Conditions, all of which must hold:

- `waits`: age of the oldest pending request in the quota's subtree.
- `waiting`: number of pending requests in the subtree.
- `fleet`, `limit`, `nominal`: percentage in use of the fleet, the quota's limit or its nominal
  quota. Name a resource kind (`fleet.gpu`); the default is the most utilized kind.

The change adjusts `nominal`, `limit`, `borrowing_limit` or `weight`, by an amount or by a
percentage of the configured value. It applies to the named kind, or to every configured kind.

Options:

- `for`: how long the change lasts (default: as long as the rule exists).
- `cooldown`: minimum time between firings.
- `bound.KIND`: a value that the adjustment never passes.
- `until`: when the rule expires.
"""

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.model.names import check_name
from raftalloc.client.model.queue import parse_weight
from raftalloc.core.model.quantities import format_quantity
from raftalloc.core.model.quotas.periods import ROLLING, format_period
from raftalloc.errors import InvalidRequest
from raftalloc.values.kinds import parse_kind
from raftalloc.values.numbers import parse_percentage
from raftalloc.values.quantities import parse_amount
from raftalloc.values.times import is_relative_time, to_datetime, to_duration_ms, to_epoch_ms

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime

Adjustment = quotas_pb2.Adjustment
_MEASURES: Final = {
    "waits": Adjustment.MEASURE_WAITS,
    "waiting": Adjustment.MEASURE_WAITING,
    "fleet": Adjustment.MEASURE_FLEET,
    "limit": Adjustment.MEASURE_LIMIT,
    "nominal": Adjustment.MEASURE_NOMINAL,
}
_TARGETS: Final = {
    "nominal": Adjustment.TARGET_NOMINAL,
    "limit": Adjustment.TARGET_LIMIT,
    "borrowing_limit": Adjustment.TARGET_BORROWING_LIMIT,
    "weight": Adjustment.TARGET_WEIGHT,
}
_WEIGHT: Final = "weight"
_EXPRESSION: Final = re.compile(r"([a-z_]+)(?:\.([\w./:-]*\w))?([<>+-])([^<>]+)")
_END_OF_CONDITIONS: Final = re.compile(r"(?<!\.gpu):", re.IGNORECASE)
"""The first colon that is not part of a kind such as `gpu:a100`."""
_PERCENT_MAX: Final = 100_000
DEFAULT_COOLDOWN_MS: Final = 600_000
"""Default cooldown for a rule without a `for` option."""
EXAMPLE: Final = "waits>5m, fleet<70%: nominal+20%, for=10m"
"""Sample rule for error messages."""


@dataclass(frozen=True, slots=True)
class AdjustmentStatus:
    """A quota adjustment rule and its current effect.

    Attributes:
        name: Rule name.
        rule: Rule text.
        steps: Number of adjustment steps in effect.
        until: When the steps are reverted; None if they last as long as the rule.
        fired_at: When the rule last fired, or None.
        due_at: When the rule will next fire if nothing changes; None if it will not.
    """

    name: str
    rule: str
    steps: int
    until: datetime | None
    fired_at: datetime | None
    due_at: datetime | None


def adjustment_statuses(usage: quotas_pb2.QuotaUsage) -> tuple[AdjustmentStatus, ...]:
    """Return the status of each adjustment rule of a quota."""
    rules = format_adjustments(usage.allowance.adjustments)
    return tuple(
        AdjustmentStatus(
            name=status.name,
            rule=rules[status.name],
            steps=status.steps,
            until=to_datetime(status.until_ms),
            fired_at=to_datetime(status.fired_ms),
            due_at=to_datetime(status.due_ms),
        )
        for status in usage.adjusted
    )


def effective_limit(kind: quotas_pb2.QuotaUsage.Kind) -> int:
    """Return the limit after any active adjustments."""
    return kind.limit_now if kind.HasField("limit_now") else kind.limit


def parse_adjustments(rules: Any, *, field: str) -> list[quotas_pb2.Adjustment]:
    """Parse named rules, such as `{"busy": "waits>5m: nominal+20%, for=10m"}`.

    Raises `InvalidRequest` for `<field>.<name>`.
    """
    if not hasattr(rules, "items"):
        raise InvalidRequest(
            field, "must be a mapping of names to rules", f'for example, {{busy = "{EXAMPLE}"}}'
        )
    return [parse_adjustment(name, text, field=f"{field}.{name}") for name, text in rules.items()]


def parse_adjustment(name: str, text: Any, *, field: str) -> quotas_pb2.Adjustment:
    """Parse one rule, or raise `InvalidRequest`."""
    parts = _END_OF_CONDITIONS.split("".join(text.split()), 1) if isinstance(text, str) else ()
    if len(parts) < 2:
        raise InvalidRequest(field, f"{text!r:.60} is not a valid rule", f"for example, {EXAMPLE}")
    conditions, rest = parts
    change, *options = rest.split(",")
    rule = Adjustment(name=check_name(name, field=field))
    rule.conditions.extend(_parse_condition(each, field) for each in conditions.split(","))
    _set_change(rule, change, field)
    for option in options:
        _set_option(rule, option, field)
    return rule


def _parse_condition(text: str, field: str) -> quotas_pb2.Adjustment.Condition:
    match = _EXPRESSION.fullmatch(text)
    if match is None or match[1] not in _MEASURES or match[3] not in "<>":
        remedy = f"use one of {', '.join(_MEASURES)} with > or <, as in {EXAMPLE}"
        raise InvalidRequest(field, f"{text!r:.40} is not a valid condition", remedy)
    keyword, kind, sign, amount = match.groups()
    condition = Adjustment.Condition(measure=_MEASURES[keyword], below=sign == "<")
    if keyword in ("waits", "waiting"):
        if kind:
            raise InvalidRequest(
                field, f"{text!r:.40} cannot take a resource kind", f"use {keyword}{sign}{amount}"
            )
        if keyword == "waits" and amount.isdecimal():
            remedy = "use waits>5m for a time, or waiting>5 for a number of requests"
            raise InvalidRequest(field, f"{amount!r:.40} is not a valid duration", remedy)
        condition.amount = (
            to_duration_ms(amount, field=field)
            if keyword == "waits"
            else _parse_count(text, amount, field)
        )
        return condition
    condition.kind = parse_kind(kind, field) if kind else ""
    condition.amount = _parse_percentage(text, amount, field)
    return condition


def _set_change(rule: quotas_pb2.Adjustment, text: str, field: str) -> None:
    """Parse a change such as `nominal+20%`, `limit.gpu-1` or `weight+0.5` into `rule`."""
    match = _EXPRESSION.fullmatch(text)
    if match is None or match[1] not in _TARGETS or match[3] not in "+-":
        remedy = f"use one of {', '.join(_TARGETS)} with + or -, as in nominal+20% or limit.gpu+2"
        raise InvalidRequest(field, f"{text!r:.40} is not a valid change", remedy)
    keyword, kind, sign, amount = match.groups()
    if kind and keyword == _WEIGHT:
        raise InvalidRequest(
            field, f"{text!r:.40} cannot take a resource kind", f"use weight{sign}{amount}"
        )
    rule.target, rule.kind = _TARGETS[keyword], parse_kind(kind, field) if kind else ""
    rule.share = amount.endswith("%")
    if rule.share:
        delta = _parse_percentage(text, amount, field)
    elif kind or keyword == _WEIGHT:
        delta = _parse_amount(kind or _WEIGHT, amount, field)
    else:
        remedy = (
            f"name a kind ({keyword}.gpu{sign}{amount}) or use a percentage ({keyword}{sign}20%)"
        )
        raise InvalidRequest(field, f"{text!r:.40} needs a resource kind", remedy)
    rule.by = delta if sign == "+" else -delta


def _set_option(rule: quotas_pb2.Adjustment, text: str, field: str) -> None:
    """Parse a `for`, `cooldown`, `bound.KIND` or `until` option into `rule`."""
    keyword, _, value = text.partition("=")
    if keyword == "for":
        rule.lasts_ms = to_duration_ms(value, field=field)
    elif keyword == "cooldown":
        rule.cooldown_ms = to_duration_ms(value, field=field)
    elif keyword == "until":
        if is_relative_time(value):  # It would move each time the quota file is applied.
            raise InvalidRequest(
                field,
                f"{value!r:.40} is not a valid ISO 8601 time",
                "for example, until=2027-01-01",
            )
        rule.expires_ms = to_epoch_ms(value, field=field)
    elif keyword.startswith("bound."):
        kind = keyword.removeprefix("bound.")
        rule.bounds[kind if kind == _WEIGHT else parse_kind(kind, field)] = _parse_amount(
            kind, value, field
        )
    else:
        remedy = "use for=10m, cooldown=1h, bound.gpu=16 or until=2027-01-01T00:00:00Z"
        raise InvalidRequest(field, f"unknown option {text!r:.40}", remedy)


def _parse_amount(kind: str, text: str, field: str) -> int:
    return (
        parse_weight(text, field=field)
        if kind == _WEIGHT
        else parse_amount(kind, text, field=field, allow_zero=True)
    )


def _parse_count(text: str, amount: str, field: str) -> int:
    if not (amount.isascii() and amount.isdigit() and len(amount) <= 18):
        raise InvalidRequest(field, f"{text!r:.40} needs an integer", "for example, waiting>100")
    return int(amount)


def _parse_percentage(text: str, amount: str, field: str) -> int:
    """Convert a percentage such as `70%` or `99.5%` to thousandths."""
    if not amount.endswith("%"):
        raise InvalidRequest(field, f"{text!r:.40} needs a percentage", "for example, 70% or 99.5%")
    return parse_percentage(amount, field=field, maximum=_PERCENT_MAX)


def format_adjustment(rule: quotas_pb2.Adjustment) -> str:
    """Format a rule in the syntax of `parse_adjustment`, omitting defaults."""
    conditions = ", ".join(map(format_condition, rule.conditions))
    keyword = _keyword_for(_TARGETS, rule.target) + (f".{rule.kind}" if rule.kind else "")
    delta = (
        f"{abs(rule.by) / 10:g}%"
        if rule.share
        else _format_amount(rule.kind or _WEIGHT, abs(rule.by))
    )
    words = [f"{keyword}{'-' if rule.by < 0 else '+'}{delta}"]
    if rule.lasts_ms:
        words.append(f"for={_format_duration(rule.lasts_ms)}")
    if rule.cooldown_ms not in (0, rule.lasts_ms or DEFAULT_COOLDOWN_MS):
        words.append(f"cooldown={_format_duration(rule.cooldown_ms)}")
    words += [
        f"bound.{kind}={_format_amount(kind, bound)}" for kind, bound in sorted(rule.bounds.items())
    ]
    until = to_datetime(rule.expires_ms)
    if until is not None:
        words.append(f"until={until.isoformat().replace('+00:00', 'Z')}")
    return f"{conditions}: {', '.join(words)}"


def format_condition(condition: quotas_pb2.Adjustment.Condition) -> str:
    """Format a condition, such as `fleet.gpu<70%`."""
    keyword = _keyword_for(_MEASURES, condition.measure) + (
        f".{condition.kind}" if condition.kind else ""
    )
    amount = _format_measurement(condition.measure, condition.amount)
    return f"{keyword}{'<' if condition.below else '>'}{amount}"


def format_change(detail: Mapping[str, Any]) -> str:
    """Format the change in the detail of a firing or revert event: `limit cpu 4 -> 5`."""
    before = detail["before"]
    after = detail["after"]
    names = {kind: "" if kind == _WEIGHT else f"{kind} " for kind in after}
    changes = [
        f"{names[kind]}{_format_amount(kind, before[kind])} -> {_format_amount(kind, after[kind])}"
        for kind in after
    ]
    return f"{_keyword_for(_TARGETS, detail['target'])} {', '.join(changes) or 'unchanged'}"


def format_reasons(detail: Mapping[str, Any]) -> str:
    """Format the measurements that triggered a rule: `waits 5m, fleet.cpu 64%`."""
    words = []
    for reason in detail.get("reasons", ()):
        measure = reason["condition"]["measure"]
        measured = reason["measured"]
        kind = reason.get("kind", "")
        keyword = _keyword_for(_MEASURES, measure) + (f".{kind}" if kind else "")
        words.append(f"{keyword} {_format_measurement(measure, measured)}")
    return ", ".join(words)


def _format_measurement(measure: int, amount: int) -> str:
    if measure == Adjustment.MEASURE_WAITS:
        return _format_duration(amount)
    return str(amount) if measure == Adjustment.MEASURE_WAITING else f"{amount / 10:g}%"


def _format_amount(kind: str, amount: int) -> str:
    return f"{amount / 1000:.15g}" if kind == _WEIGHT else format_quantity(kind, amount)


def _format_duration(ms: int) -> str:
    return f"{ms / 1000:.15g}s" if ms % 1000 or not ms else format_period(ROLLING, ms)


def _keyword_for(words: dict[str, Any], number: int) -> str:
    return next(keyword for keyword, each in words.items() if each == number)


def format_adjustments(rules: Iterable[quotas_pb2.Adjustment]) -> dict[str, str]:
    """Return the text of each rule, keyed by name."""
    return {rule.name: format_adjustment(rule) for rule in rules}
