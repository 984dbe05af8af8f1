"""Evaluate node attribute constraints and detect contradictory ones."""

import re
from collections.abc import Sequence
from operator import ge, gt, le, lt
from typing import Final

from raftalloc.core.model.commands import EXISTS, GE, GT, IN, LE, LT, NOT_EXISTS, NOT_IN, Constraint

COMPARISONS: Final = {GT: gt, LT: lt, GE: ge, LE: le}
_SIGNS: Final = {IN: "=", NOT_IN: "!=", GT: ">", LT: "<", GE: ">=", LE: "<="}
_DIGITS: Final = 18
_DECIMAL: Final = re.compile(rf"(-?[0-9]{{1,{_DIGITS}}})(?:\.([0-9]{{1,{_DIGITS}}}))?")


def satisfies(
    attributes: dict[str, str], constraints: Sequence[Constraint], *, decimals: bool = True
) -> bool:
    """Return whether all constraints hold. Comparisons fail on missing or non-numeric values.

    Without `decimals`, as under rules 1, only integer attributes are numeric.
    """
    return all(_matches(attributes.get(each.key), each, decimals) for each in constraints)


def format_constraint(constraint: Constraint) -> str:
    """Return the selector, such as `zone=eu,us` or `!spot`."""
    negation = "!" if constraint.operator == NOT_EXISTS else ""
    sign = _SIGNS.get(constraint.operator, "")
    return f"{negation}{constraint.key}{sign}{','.join(constraint.values)}"


def needs_rules_2(constraint: Constraint) -> bool:
    """Return whether the constraint has an operator or a decimal bound that rules 1 lacks."""
    if constraint.operator in (GT, LT):
        return "." in constraint.values[0]
    return constraint.operator in (GE, LE, NOT_EXISTS)


def _matches(value: str | None, constraint: Constraint, decimals: bool) -> bool:
    operator = constraint.operator
    if operator in (IN, NOT_IN):
        return (value in constraint.values) == (operator == IN)
    if operator in (EXISTS, NOT_EXISTS):
        return (value is not None) == (operator == EXISTS)
    # A dry run under rules 1 may still evaluate a newer constraint.
    if value is None or ("." in value and not decimals and not needs_rules_2(constraint)):
        return False
    number = parse_decimal(value)
    return number is not None and COMPARISONS[operator](number, _bound(constraint))


def find_contradiction(constraints: Sequence[Constraint]) -> str | None:
    """Return the first key whose constraints no value can satisfy, or None."""
    for key in dict.fromkeys(constraint.key for constraint in constraints):
        on_key = [constraint for constraint in constraints if constraint.key == key]
        if any(each.operator == NOT_EXISTS for each in on_key) and not satisfies({}, on_key):
            return key
        allowed_values = [constraint.values for constraint in on_key if constraint.operator == IN]
        if allowed_values and not any(
            satisfies({key: value}, on_key) for value in allowed_values[0]
        ):
            return key
        if not allowed_values and _is_empty_range(on_key):
            return key
    return None


def _is_empty_range(constraints: Sequence[Constraint]) -> bool:
    """Return whether no number lies between the bounds.

    `NOT_IN` is ignored because it excludes only one spelling of a number ("1" but not "01").
    """
    low = [
        _bound(each) + (each.operator == GT) for each in constraints if each.operator in (GT, GE)
    ]
    high = [
        _bound(each) - (each.operator == LT) for each in constraints if each.operator in (LT, LE)
    ]
    return bool(low and high) and min(high) < max(low)


def _bound(constraint: Constraint) -> int:
    bound = parse_decimal(constraint.values[0])
    assert bound is not None, "the operand of a comparison must be validated as a number"
    return bound


def parse_decimal(text: str) -> int | None:
    """Parse up to 18 digits on each side of the point into units of 10^-18, or return None."""
    match = _DECIMAL.fullmatch(text)
    return int(match[1] + (match[2] or "").ljust(_DIGITS, "0")) if match else None
