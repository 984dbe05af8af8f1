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

from __future__ import annotations

import re
from dataclasses import dataclass
from fractions import Fraction
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.model.names import check_name
from raftalloc.client.model.quantities import check_kind, units_of
from raftalloc.client.model.queue import weight_of
from raftalloc.client.model.times import length_ms, moment_ms, moment_of
from raftalloc.core.model.periods import ROLLING, name_of
from raftalloc.core.model.quantities import text_of
from raftalloc.errors import InvalidRequest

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
_SIGNED: Final = re.compile(r"([a-z_]+)(?:\.([a-z0-9_.-]*[a-z0-9_]))?([<>+-])([^<>]+)")
_SHARE: Final = re.compile(r"([0-9]{1,5}(?:\.[0-9])?)%")
COOLDOWN_MS: Final = 600_000
"""Default cooldown for a rule without a `for` option."""
EXAMPLE: Final = "waits>5m, fleet<70%: nominal+20%, for=10m"
"""Sample rule for error messages."""


@dataclass(frozen=True, slots=True)
class AdjustmentFigures:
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


def figures_of(usage: quotas_pb2.QuotaUsage) -> tuple[AdjustmentFigures, ...]:
    """Return the status of each adjustment rule of a quota."""
    rules = by_name(usage.allowance.adjustments)
    return tuple(
        AdjustmentFigures(
            name=use.name,
            rule=rules[use.name],
            steps=use.steps,
            until=moment_of(use.until_ms),
            fired_at=moment_of(use.fired_ms),
            due_at=moment_of(use.due_ms),
        )
        for use in usage.adjusted
    )


def limit_now(kind: quotas_pb2.QuotaUsage.Kind) -> int:
    """Return the limit after any active adjustments."""
    return kind.limit_now if kind.HasField("limit_now") else kind.limit


def adjustments_of(given: Any, *, field: str) -> list[quotas_pb2.Adjustment]:
    """Parse named rules, such as `{"busy": "waits>5m: nominal+20%, for=10m"}`.

    Raises `InvalidRequest` for `<field>.<name>`.
    """
    if not hasattr(given, "items"):
        raise InvalidRequest(
            field, "must be a mapping of names to rules", f'for example, {{busy = "{EXAMPLE}"}}'
        )
    return [adjustment_of(name, text, field=f"{field}.{name}") for name, text in given.items()]


def adjustment_of(name: str, text: Any, *, field: str) -> quotas_pb2.Adjustment:
    """Parse one rule, or raise `InvalidRequest`."""
    conditions, colon, rest = (
        "".join(text.split()).partition(":") if isinstance(text, str) else ("",) * 3
    )
    if not colon:
        raise InvalidRequest(field, f"{text!r:.60} is not a valid rule", f"for example, {EXAMPLE}")
    change, *options = rest.split(",")
    rule = Adjustment(name=check_name(name, field=field))
    rule.conditions.extend(_condition(each, field) for each in conditions.split(","))
    _set_change(rule, change, field)
    for option in options:
        _set_option(rule, option, field)
    return rule


def _condition(text: str, field: str) -> quotas_pb2.Adjustment.Condition:
    found = _SIGNED.fullmatch(text)
    if found is None or found[1] not in _MEASURES or found[3] not in "<>":
        remedy = f"use one of {', '.join(_MEASURES)} with > or <, as in {EXAMPLE}"
        raise InvalidRequest(field, f"{text!r:.40} is not a valid condition", remedy)
    word, kind, sign, amount = found.groups()
    condition = Adjustment.Condition(measure=_MEASURES[word], below=sign == "<")
    if word in ("waits", "waiting"):
        if kind:
            raise InvalidRequest(
                field, f"{text!r:.40} cannot take a resource kind", f"use {word}{sign}{amount}"
            )
        condition.amount = (
            length_ms(amount, field=field) if word == "waits" else _whole(text, amount, field)
        )
        return condition
    condition.kind = check_kind(kind, field) if kind else ""
    condition.amount = _share(text, amount, field)
    return condition


def _set_change(rule: quotas_pb2.Adjustment, text: str, field: str) -> None:
    """Parse a change such as `nominal+20%`, `limit.gpu-1` or `weight+0.5` into `rule`."""
    found = _SIGNED.fullmatch(text)
    if found is None or found[1] not in _TARGETS or found[3] not in "+-":
        remedy = f"use one of {', '.join(_TARGETS)} with + or -, as in nominal+20% or limit.gpu+2"
        raise InvalidRequest(field, f"{text!r:.40} is not a valid change", remedy)
    word, kind, sign, amount = found.groups()
    if kind and word == _WEIGHT:
        raise InvalidRequest(
            field, f"{text!r:.40} cannot take a resource kind", f"use weight{sign}{amount}"
        )
    rule.target, rule.kind = _TARGETS[word], check_kind(kind, field) if kind else ""
    rule.share = amount.endswith("%")
    if rule.share:
        by = _share(text, amount, field)
    elif kind or word == _WEIGHT:
        by = _amount(kind or _WEIGHT, amount, field)
    else:
        remedy = f"name a kind ({word}.gpu{sign}{amount}) or use a percentage ({word}{sign}20%)"
        raise InvalidRequest(field, f"{text!r:.40} needs a resource kind", remedy)
    rule.by = by if sign == "+" else -by


def _set_option(rule: quotas_pb2.Adjustment, text: str, field: str) -> None:
    """Parse a `for`, `cooldown`, `bound.KIND` or `until` option into `rule`."""
    word, _, value = text.partition("=")
    if word == "for":
        rule.lasts_ms = length_ms(value, field=field)
    elif word == "cooldown":
        rule.cooldown_ms = length_ms(value, field=field)
    elif word == "until":
        rule.expires_ms = moment_ms(value, field=field)
    elif word.startswith("bound."):
        kind = word.removeprefix("bound.")
        rule.bounds[kind if kind == _WEIGHT else check_kind(kind, field)] = _amount(
            kind, value, field
        )
    else:
        remedy = "use for=10m, cooldown=1h, bound.gpu=16 or until=2027-01-01T00:00:00Z"
        raise InvalidRequest(field, f"unknown option {text!r:.40}", remedy)


def _amount(kind: str, text: str, field: str) -> int:
    return (
        weight_of(text, field=field)
        if kind == _WEIGHT
        else units_of(kind, text, field=field, zero=True)
    )


def _whole(text: str, amount: str, field: str) -> int:
    if not (amount.isascii() and amount.isdigit() and len(amount) <= 9):
        raise InvalidRequest(field, f"{text!r:.40} needs an integer", "for example, waiting>100")
    return int(amount)


def _share(text: str, amount: str, field: str) -> int:
    """Convert a percentage such as `70%` or `99.5%` to thousandths."""
    found = _SHARE.fullmatch(amount)
    if found is None:
        raise InvalidRequest(field, f"{text!r:.40} needs a percentage", "for example, 70% or 99.5%")
    return int(Fraction(found[1]) * 10)


def told(rule: quotas_pb2.Adjustment) -> str:
    """Format a rule in the syntax of `parse_adjustment`, omitting defaults."""
    conditions = ", ".join(map(condition_told, rule.conditions))
    word = _word(_TARGETS, rule.target) + (f".{rule.kind}" if rule.kind else "")
    by = f"{abs(rule.by) / 10:g}%" if rule.share else _text(rule.kind or _WEIGHT, abs(rule.by))
    words = [f"{word}{'-' if rule.by < 0 else '+'}{by}"]
    if rule.lasts_ms:
        words.append(f"for={_length(rule.lasts_ms)}")
    if rule.cooldown_ms not in (0, rule.lasts_ms or COOLDOWN_MS):
        words.append(f"cooldown={_length(rule.cooldown_ms)}")
    words += [f"bound.{kind}={_text(kind, bound)}" for kind, bound in sorted(rule.bounds.items())]
    until = moment_of(rule.expires_ms)
    if until is not None:
        words.append(f"until={until.isoformat().replace('+00:00', 'Z')}")
    return f"{conditions}: {', '.join(words)}"


def condition_told(condition: quotas_pb2.Adjustment.Condition) -> str:
    """Format a condition, such as `fleet.gpu<70%`."""
    word = _word(_MEASURES, condition.measure) + (f".{condition.kind}" if condition.kind else "")
    amount = _measured(condition.measure, condition.amount)
    return f"{word}{'<' if condition.below else '>'}{amount}"


def change_told(detail: Mapping[str, Any]) -> str:
    """Format the change in the detail of a firing or revert event: `limit cpu 4 -> 5`."""
    before, after = detail["before"], detail["after"]
    names = {kind: "" if kind == _WEIGHT else f"{kind} " for kind in after}
    changes = [
        f"{names[kind]}{_text(kind, before[kind])} -> {_text(kind, after[kind])}" for kind in after
    ]
    return f"{_word(_TARGETS, detail['target'])} {', '.join(changes) or 'unchanged'}"


def reasons_told(detail: Mapping[str, Any]) -> str:
    """Format the measurements that triggered a rule: `waits 5m, fleet.cpu 64%`."""
    words = []
    for reason in detail.get("reasons", ()):
        measure, measured = reason["condition"]["measure"], reason["measured"]
        kind = reason.get("kind", "")
        word = _word(_MEASURES, measure) + (f".{kind}" if kind else "")
        words.append(f"{word} {_measured(measure, measured)}")
    return ", ".join(words)


def _measured(measure: int, amount: int) -> str:
    if measure == Adjustment.MEASURE_WAITS:
        return _length(amount)
    return str(amount) if measure == Adjustment.MEASURE_WAITING else f"{amount / 10:g}%"


def _text(kind: str, amount: int) -> str:
    return f"{amount / 1000:g}" if kind == _WEIGHT else text_of(kind, amount)


def _length(ms: int) -> str:
    return f"{ms / 1000:g}s" if ms % 1000 or not ms else name_of(ROLLING, ms)


def _word(words: dict[str, Any], number: int) -> str:
    return next(word for word, each in words.items() if each == number)


def by_name(rules: Iterable[quotas_pb2.Adjustment]) -> dict[str, str]:
    """Return the text of each rule, keyed by name."""
    return {rule.name: told(rule) for rule in rules}
