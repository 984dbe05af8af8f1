"""What a request asks of a node's attributes: whether they satisfy it, and whether any could."""

from __future__ import annotations

from collections.abc import Sequence

from raftalloc.core.model.commands import EXISTS, GT, IN, LT, NOT_IN, Constraint


def satisfies(attributes: dict[str, str], constraints: Sequence[Constraint]) -> bool:
    """Whether all constraints hold. GT and LT are false where the attribute is absent or no integer."""
    return all(_holds(attributes.get(constraint.key), constraint) for constraint in constraints)


def _holds(value: str | None, constraint: Constraint) -> bool:
    operator = constraint.operator
    if operator == IN:
        return value in constraint.values
    if operator == NOT_IN:
        return value not in constraint.values
    if operator == EXISTS:
        return value is not None
    number = integer_of(value)
    if number is None:
        return False
    bound = integer_of(constraint.values[0])
    assert bound is not None, "Gt and Lt are checked to have an integer where they enter"
    if operator == GT:
        return number > bound
    assert operator == LT, "operators are checked where they enter"
    return number < bound


def contradictory(constraints: Sequence[Constraint]) -> str | None:
    """The first key on which no value whatever would satisfy all constraints, or None."""
    for key in dict.fromkeys(constraint.key for constraint in constraints):
        on_key = [constraint for constraint in constraints if constraint.key == key]
        named = [each.values for each in on_key if each.operator == IN]
        if named and not any(satisfies({key: value}, on_key) for value in named[0]):
            return key
        if not named and _leaves_no_integer(on_key):
            return key
    return None


def _leaves_no_integer(constraints: Sequence[Constraint]) -> bool:
    """Whether none is above all that GT names and below all that LT does. NOT_IN excludes one way to write it only."""
    low = [int(each.values[0]) for each in constraints if each.operator == GT]
    high = [int(each.values[0]) for each in constraints if each.operator == LT]
    return bool(low and high) and min(high) - max(low) < 2


def integer_of(text: str | None) -> int | None:
    """A decimal integer of at most 18 digits, or None."""
    if text is None:
        return None
    digits = text[1:] if text[:1] == "-" else text
    if not 1 <= len(digits) <= 18 or not digits.isascii() or not digits.isdigit():
        return None
    return int(text)
