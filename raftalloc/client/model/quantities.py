"""Convert exactly between whole units (cores, GB) and canonical integer units.

A canonical unit is 1/1024 of a whole unit for memory and disk, and 1/1000 otherwise. A float is
read as the decimal it prints as, so 0.1 is one tenth. Amounts are never rounded: an inexact amount
is rejected, and the error suggests the nearest valid ones. The exception is a rate with its own
period, such as "1000/hour", which rarely has an exact equivalent.
"""

from __future__ import annotations

import numbers
import re
from collections.abc import Mapping
from decimal import Decimal
from fractions import Fraction
from typing import Final

from raftalloc.client.model.rates import parse_rate
from raftalloc.core.model.periods import rate_period_ms
from raftalloc.core.model.quantities import (
    AMOUNT_MAX,
    BASE_KINDS,
    KINDS_MAX,
    KINDS_PER_REQUEST_MAX,
    base_kind,
    display_unit,
    format_quantity,
    is_valid_kind,
    unit_scale,
)
from raftalloc.errors import InvalidRequest

Amount = int | float | Decimal | Fraction | str
"""An amount in whole units (cores, GB, Mbps). Strings are decimals, such as "0.5", or for
`api_quota` and `query_capacity` also rates, such as "1000/hour".
"""

_DECIMAL: Final = re.compile(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?")
_DIGITS_MAX: Final = 40
"""Limit on a decimal's exponent. Covers all valid amounts and bounds the cost of parsing."""
_TEXT_LENGTH_MAX: Final = 60


def parse_amount(kind: str, amount: Amount, *, field: str, allow_zero: bool = False) -> int:
    """Convert whole units to canonical units, or raise `InvalidRequest` for `field`.

    The result is positive (or 0 with `allow_zero`) and at most `AMOUNT_MAX`.
    """
    check_kind(kind, field)
    if is_rate(kind, amount):
        exact = _convert_rate(kind, amount, field)
    else:
        exact = _to_fraction(amount, field, display_unit(kind))
    scale = unit_scale(kind)
    if exact < 0 or (exact == 0 and not allow_zero):
        minimum = "0 or more" if allow_zero else "more than 0"
        raise InvalidRequest(field, f"{_safe_repr(amount)} is too small", f"use {minimum}")
    if exact * scale > AMOUNT_MAX:
        maximum = format_quantity(kind, AMOUNT_MAX)
        raise InvalidRequest(
            field, f"{_safe_repr(amount)} is too large", f"the maximum is {maximum}"
        )
    units = exact * scale
    if units.denominator != 1 and isinstance(amount, float):
        # Try the exact binary value: a large multiple of 1/1024 returned by `to_whole_units` may
        # print as a shorter decimal.
        units = Fraction(amount) * scale
    if units.denominator != 1:
        low = units.numerator // units.denominator
        nearest = [format_quantity(kind, units) for units in (low, low + 1) if units or allow_zero]
        raise InvalidRequest(
            field,
            f"{_safe_repr(amount)} {display_unit(kind)} is not a multiple of 1/{scale}",
            f"amounts are not rounded: use {' or '.join(nearest)}",
        )
    return units.numerator


def parse_resources(
    resources: Mapping[str, Amount],
    *,
    field: str = "resources",
    allow_zero: bool = False,
    kinds_max: int = KINDS_PER_REQUEST_MAX,
) -> dict[str, int]:
    """Convert the amounts of 1 to `kinds_max` resource kinds to canonical units.

    Raises `InvalidRequest` with a field path such as `resources.cpu`.
    """
    if not isinstance(resources, Mapping):
        raise InvalidRequest(
            field, "must be a mapping of resource kinds to amounts", 'for example, {"cpu": 4}'
        )
    if len(resources) > kinds_max:
        raise InvalidRequest(
            field, f"has {len(resources)} resource kinds", f"use at most {kinds_max}"
        )
    if not resources:
        raise InvalidRequest(field, "is empty", 'specify at least one resource, such as {"cpu": 4}')
    return {
        check_kind(kind, field): parse_amount(
            kind, amount, field=f"{field}.{kind}", allow_zero=allow_zero
        )
        for kind, amount in resources.items()
    }


def parse_limits(resources: Mapping[str, Amount], *, field: str = "resources") -> dict[str, int]:
    """Convert limits or capacities, allowing zero amounts and 0 to `KINDS_MAX` kinds."""
    if isinstance(resources, Mapping) and not resources:
        return {}
    return parse_resources(resources, field=field, allow_zero=True, kinds_max=KINDS_MAX)


def to_whole_units(kind: str, units: int) -> int | float:
    """Return whole units as an int if integral, otherwise as a float that round-trips."""
    scale = unit_scale(kind)
    whole, rest = divmod(units, scale)
    return whole if not rest else units / scale


def vector_to_whole_units(vector: Mapping[str, int]) -> dict[str, int | float]:
    """Convert a resource vector to whole units, in the standard order of kinds."""
    return {kind: to_whole_units(kind, vector[kind]) for kind in sorted(vector, key=_kind_sort_key)}


def check_kind(kind: str, field: str) -> str:
    """Return a valid resource kind name, or raise `InvalidRequest`."""
    if not isinstance(kind, str) or not is_valid_kind(kind):
        known = ", ".join(BASE_KINDS)
        raise InvalidRequest(
            f"{field}.{_safe_repr(kind)}" if isinstance(kind, str) else field,
            f"{_safe_repr(kind)} is not a valid resource kind",
            f"use one of {known}, or a subtype such as disk.nvme (for GPU types, use gpu_models)",
        )
    return kind


def is_rate(kind: str, amount: object) -> bool:
    """Return whether `amount` names a period, as in "1000/hour", and the kind allows one."""
    return isinstance(amount, str) and "/" in amount and rate_period_ms(kind) > 0


def _convert_rate(kind: str, text: object, field: str) -> Fraction:
    """Convert a rate to the kind's own unit. Round down, so that n times x/hour fit n*x/hour."""
    rate, scale = parse_rate(text, field=field), unit_scale(kind)
    units = rate.count * scale * rate_period_ms(kind) // rate.period_ms
    if not units:
        remedy = f"use at least {format_quantity(kind, 1)} {display_unit(kind)}"
        raise InvalidRequest(field, f"{rate} is too small", remedy)
    return Fraction(units, scale)


def _kind_sort_key(kind: str) -> tuple[int, str]:
    """Sort kinds in `BASE_KINDS` order, with subtypes after their base kind."""
    base = base_kind(kind)
    return (BASE_KINDS.index(base) if base in BASE_KINDS else len(BASE_KINDS), kind)


def _to_fraction(amount: Amount, field: str, unit: str) -> Fraction:
    """Return the exact value, rejecting NaN, infinity, booleans and non-numbers."""
    remedy = f"use a number of {unit}, such as 4 or 0.5"
    if isinstance(amount, bool) or not isinstance(amount, (numbers.Real, Decimal, str)):
        raise InvalidRequest(field, f"{_safe_repr(amount)} is not a number", remedy)
    if isinstance(amount, numbers.Rational):
        return Fraction(int(amount.numerator), int(amount.denominator))
    if isinstance(amount, str) and not (
        len(amount) <= _TEXT_LENGTH_MAX and _DECIMAL.fullmatch(amount)
    ):
        raise InvalidRequest(field, f"{_safe_repr(amount)} is not a decimal number", remedy)
    number = Decimal(str(amount))
    if not number.is_finite():
        raise InvalidRequest(field, f"{_safe_repr(amount)} is not finite", remedy)
    if number and not -_DIGITS_MAX <= number.adjusted() <= _DIGITS_MAX:
        raise InvalidRequest(field, f"{_safe_repr(amount)} is out of range", remedy)
    return Fraction(number)


def _safe_repr(value: object) -> str:
    """Format a value for an error message, truncated and without control characters."""
    if isinstance(value, int) and abs(value) > 10**_DIGITS_MAX:
        return f"an integer of {value.bit_length()} bits"
    text = value if isinstance(value, str) else repr(value)
    printable = "".join(c if c.isprintable() else "?" for c in text[:_TEXT_LENGTH_MAX])
    return printable + ("..." if len(text) > _TEXT_LENGTH_MAX else "")
