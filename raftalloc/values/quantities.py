"""Convert between typed amounts (4, "8Gi", "500m") and canonical integer units.

A canonical unit is 1/1024 of a whole unit for memory and disk, and 1/1000 otherwise. Limits round
up to the next one. Demands round down, so that n shares of 1/n fit, unless they are sizes in bytes.
"""

import math
import re
from collections.abc import Mapping
from fractions import Fraction
from typing import Final

from raftalloc.core.model.quantities import (
    AMOUNT_MAX,
    BASE_KINDS,
    GPU,
    KINDS_MAX,
    KINDS_PER_REQUEST_MAX,
    base_kind,
    display_unit,
    format_quantity,
    unit_scale,
)
from raftalloc.core.model.quotas.periods import rate_period_ms
from raftalloc.core.model.resources.gpu_models import requested_kind
from raftalloc.errors import InvalidRequest
from raftalloc.values.kinds import by_kind, find_kind, parse_kind
from raftalloc.values.numbers import Number, parse_number, remove_noise, split_unit
from raftalloc.values.rates import PER, parse_rate
from raftalloc.values.text import quote, show
from raftalloc.values.units import unit_examples, unit_size

Amount = Number
"""A number of whole units (cores, GB, Mbps), or text with a unit: "8Gi", "500m" or "1000/hour"."""

_FRACTION: Final = re.compile(r" *([0-9]{1,18}) */ *([1-9][0-9]{0,17}) *")


def parse_amount(
    kind: str, amount: Amount, *, field: str, allow_zero: bool = False, round_down: bool = False
) -> int:
    """Convert an amount to canonical units. Set `round_down` for measured capacity.

    The result is positive (or 0 with `allow_zero`) and at most `AMOUNT_MAX`.
    """
    kind = parse_kind(kind, field)
    if type(amount) is int:
        exact: Fraction | int = amount * unit_scale(kind)
    else:
        exact = remove_noise(_whole_units(kind, amount, field) * unit_scale(kind))
    units = math.floor(exact) if round_down else math.ceil(exact)
    if exact < 0 or (units == 0 and not allow_zero):
        minimum = "0 or more" if allow_zero else "more than 0"
        raise InvalidRequest(field, f"{show(amount)} is too small", f"use {minimum}")
    if units > AMOUNT_MAX:
        maximum = format_quantity(kind, AMOUNT_MAX)
        raise InvalidRequest(field, f"{show(amount)} is too large", f"the maximum is {maximum}")
    return units


def parse_resources(
    resources: Mapping[str, Amount],
    *,
    field: str = "resources",
    allow_zero: bool = False,
    kinds_max: int = KINDS_PER_REQUEST_MAX,
) -> dict[str, int]:
    """Convert the amounts of 1 to `kinds_max` resource kinds to canonical units.

    Set `allow_zero` for limits and capacities. Otherwise the amounts are a demand, which omits zeros.
    Errors name a path such as `resources.cpu`.
    """
    if not isinstance(resources, Mapping):
        raise InvalidRequest(
            field, "must be a mapping of resource kinds to amounts", 'for example, {"cpu": 4}'
        )
    if not resources:
        raise InvalidRequest(field, "is empty", 'specify at least one resource, such as {"cpu": 4}')
    amounts = by_kind(resources, field)
    parsed = {}
    for kind, amount in amounts.items():
        path = f"{field}.{kind}"
        units = parse_amount(kind, amount, field=path, allow_zero=True)
        if units > 1 and not (allow_zero or type(amount) is int or _is_size(kind, amount)):
            units = parse_amount(kind, amount, field=path, round_down=True)
        if units or allow_zero:
            parsed[kind] = units
    if not parsed:
        remedy = "use more than 0 of at least one resource"
        raise InvalidRequest(f"{field}.{next(iter(amounts))}", "0 is too small", remedy)
    if len(parsed) > kinds_max:
        raise InvalidRequest(field, f"has {len(parsed)} resource kinds", f"use at most {kinds_max}")
    return parsed


def split_gpu_size(resources: Mapping[str, Amount]) -> tuple[Mapping[str, Amount], int]:
    """Replace an amount such as `gpu="10Gi"` with one card, and return its size in MiB, or 0."""
    for name, amount in resources.items() if isinstance(resources, Mapping) else ():
        if isinstance(amount, str) and find_kind(name) == GPU and _is_size(GPU, amount):
            size = parse_amount("memory", amount, field=f"resources.{GPU}", allow_zero=True)
            return {**resources, name: 1 if size else 0}, size
    return resources, 0


def _is_size(kind: str, amount: Amount) -> bool:
    """Return whether an amount has a unit of bytes."""
    unit = split_unit(amount)[1] if isinstance(amount, str) else ""
    if kind == GPU and unit.lower() == "m":  # Thousandths of a card.
        return False
    has_bytes = base_kind(kind) in (GPU, "memory", "disk", "cache")
    return has_bytes and bool(unit) and unit_size("memory", unit) is not None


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


def is_rate(kind: str, amount: object) -> bool:
    """Return whether `amount` names a period, as in "1000/hour", and the kind allows one."""
    return isinstance(amount, str) and rate_period_ms(kind) > 0 and bool(PER.search(amount))


def _convert_rate(kind: str, text: object, field: str) -> Fraction:
    """Convert a rate to the kind's own unit. Round down, so that n times x/hour fit n*x/hour."""
    rate = parse_rate(text, field=field)
    scale = unit_scale(kind)
    units = rate.count * scale * rate_period_ms(kind) // rate.period_ms
    if not units:
        remedy = f"use at least {format_quantity(kind, 1)} {display_unit(kind)}"
        raise InvalidRequest(field, f"{rate} is too small", remedy)
    return Fraction(units, scale)


def _kind_sort_key(kind: str) -> tuple[int, str]:
    """Sort kinds in `BASE_KINDS` order, with subtypes after their base kind."""
    base = base_kind(requested_kind(kind))
    return (BASE_KINDS.index(base) if base in BASE_KINDS else len(BASE_KINDS), kind)


def _whole_units(kind: str, amount: Amount, field: str) -> Fraction:
    if is_rate(kind, amount):
        return _convert_rate(kind, amount, field)
    remedy = f"use a number of {display_unit(kind)}, such as {unit_examples(kind)}"
    number, unit = split_unit(amount) if isinstance(amount, str) else (amount, "")
    size = unit_size(kind, unit)
    if size is None:
        if _is_size(kind, amount):
            remedy += "; only the main demand of an allocation request can be a size"
        raise InvalidRequest(field, f"{quote(unit)} is not a unit of {kind}", remedy)
    if isinstance(number, str) and (fraction := _FRACTION.fullmatch(number)):
        return Fraction(int(fraction[1]), int(fraction[2])) * size
    return parse_number(number, field=field, remedy=remedy) * size
