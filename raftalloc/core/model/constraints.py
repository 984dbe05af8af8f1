"""Evaluate node attribute constraints and detect contradictory ones."""

from __future__ import annotations

from collections.abc import Sequence

from raftalloc.core.model.commands import EXISTS, GT, IN, LT, NOT_IN, Constraint


def satisfies(attributes: dict[str, str], constraints: Sequence[Constraint]) -> bool:
    """Return whether all constraints hold. `GT` and `LT` fail on missing or non-integer values."""
    return all(_matches(attributes.get(constraint.key), constraint) for constraint in constraints)


def _matches(value: str | None, constraint: Constraint) -> bool:
    operator = constraint.operator
    if operator == IN:
        return value in constraint.values
    if operator == NOT_IN:
        return value not in constraint.values
    if operator == EXISTS:
        return value is not None
    number = parse_integer(value)
    if number is None:
        return False
    bound = parse_integer(constraint.values[0])
    assert bound is not None, "Gt and Lt operands must be validated as integers"
    if operator == GT:
        return number > bound
    assert operator == LT, "unknown constraint operator"
    return number < bound


def find_contradiction(constraints: Sequence[Constraint]) -> str | None:
    """Return the first key whose constraints no value can satisfy, or None."""
    for key in dict.fromkeys(constraint.key for constraint in constraints):
        on_key = [constraint for constraint in constraints if constraint.key == key]
        allowed_values = [constraint.values for constraint in on_key if constraint.operator == IN]
        if allowed_values and not any(
            satisfies({key: value}, on_key) for value in allowed_values[0]
        ):
            return key
        if not allowed_values and _is_empty_range(on_key):
            return key
    return None


def _is_empty_range(constraints: Sequence[Constraint]) -> bool:
    """Return whether no integer lies between the `GT` and `LT` bounds.

    `NOT_IN` is ignored because it excludes only one spelling of a number ("1" but not "01").
    """
    low = [int(constraint.values[0]) for constraint in constraints if constraint.operator == GT]
    high = [int(constraint.values[0]) for constraint in constraints if constraint.operator == LT]
    return bool(low and high) and min(high) - max(low) < 2


def parse_integer(text: str | None) -> int | None:
    """Parse a decimal integer of at most 18 digits. Return None if invalid."""
    if text is None:
        return None
    digits = text[1:] if text[:1] == "-" else text
    if not 1 <= len(digits) <= 18 or not digits.isascii() or not digits.isdigit():
        return None
    return int(text)
