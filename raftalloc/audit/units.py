"""Convert the stored numbers of audit values to the units that users write."""

from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.model.accounting.billing import COST_NANOS
from raftalloc.core.model.commands import PRIORITY_NAMES
from raftalloc.core.model.quantities import format_quantity
from raftalloc.core.model.quotas.adjustments import WEIGHT_KEY
from raftalloc.core.model.quotas.periods import COST, format_unit_seconds
from raftalloc.values.times import format_exact_duration, iso_time

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.audit.values import Value

ZERO_MS: Final = format_exact_duration(0)
_TIMES: Final = range(10**12, 10**14)
"""Milliseconds that are times rather than durations."""
_LABELS: Final = {
    "picos": "price",
    "thousandths": "threshold",
    # Without their suffix, these would be the names of other fields.
    "burst_ms": "burst_period",
    "estimated_ms": "estimated_at",
}


def _scaled(number: int, decimals: int = 3) -> str:
    return f"{Decimal(number).scaleb(-decimals).normalize():f}"


def display_price(picos: int) -> str:
    """Format a price in currency units."""
    return _scaled(picos, 12)


def _percent(thousandths: int) -> str:
    return f"{_scaled(thousandths, 1)}%"


def _time_or_duration(ms: int) -> str:
    return iso_time(ms) if ms in _TIMES else format_exact_duration(ms)


def _amount(kind: str, amount: int) -> str:
    return _scaled(amount) if kind == WEIGHT_KEY else format_quantity(kind, amount)


_AMOUNTS: Final = (
    "demand", "old_demand", "reduced_by", "capacity", "limit", "limits", "nominal", "borrowing",
    "borrowing_limit", "lending", "agent_limits", "bounds", "weight", "requested", "used", "peak",
    "beyond",
)  # fmt: skip
_ENTRY_FORMATS: Final[dict[str, Callable[[str, int], str]]] = {
    **dict.fromkeys(_AMOUNTS, _amount),
    **dict.fromkeys(("amounts", "left"), format_unit_seconds),
    "devices": lambda _, share: _scaled(share),
    "shares": lambda _, share: _percent(share),
    "thresholds": lambda _, percent: f"{percent}%",
}
"""By the name of a field that maps kinds or devices to numbers."""
_FIELD_FORMATS: Final[dict[str, Callable[[int], str]]] = {
    **dict.fromkeys(("weight", "past_weight"), _scaled),
    **dict.fromkeys(("thousandths", "warnings"), _percent),
    **dict.fromkeys(("cpu_threshold", "memory_threshold"), "{}%".format),
    "picos": display_price,
    "burst_priority": lambda priority: PRIORITY_NAMES.get(priority, str(priority)).upper(),
    "schedule": _time_or_duration,
}
"""By the name of a field whose unit is the same in every record."""
_MEASURE_FORMATS: Final[dict[str, Callable[[int], str]]] = {
    "WAITS": format_exact_duration,
    "WAITING": str,
}
"""For the conditions of adjustment rules. The other measures are shares."""


def has_entry_units(field: str, entries: Value) -> bool:
    """Return whether `display_entry` applies to the entries of a mapping."""
    is_known = field in _ENTRY_FORMATS or COST_NANOS in entries
    return is_known and all(type(each) is int for each in entries.values())


def display_entry(field: str, name: Any, number: int) -> tuple[str, str]:
    """Return the label and text of one entry of a mapping."""
    if name == COST_NANOS:
        return COST, _scaled(number, 9)
    convert = _ENTRY_FORMATS.get(field)
    return str(name), convert(name, number) if convert else str(number)


def display_field(field: str, item: Any, record: Value) -> tuple[str, str] | None:
    """Return the label and text of a number or a list of numbers, or None if it has no unit."""
    is_list = isinstance(item, list | tuple)
    numbers = item if is_list else (item,)
    if not all(type(each) is int for each in numbers):
        return None
    if (convert := _find_format(field, record)) is None:
        return None
    text = ",".join(map(convert, numbers))
    return _LABELS.get(field, field.removesuffix("_ms")), f"[{text}]" if is_list else text


def _find_format(field: str, record: Value) -> Callable[[int], str] | None:
    """Find a field's unit, which can depend on the other fields of its record."""
    kind = record.get("kind", "")
    if field.endswith("_ms"):
        return _time_or_duration
    if field == "measured" or (field == "amount" and "measure" in record):
        measure = record.get("condition", record).get("measure")
        return _MEASURE_FORMATS.get(measure, _percent)
    if field in ("amount", "spent") and kind:
        return lambda unit_s: format_unit_seconds(kind, unit_s)
    if field in ("limit", "used") and kind:
        return lambda amount: format_quantity(kind, amount)
    if field == "by" and "target" in record:
        if record.get("share"):
            return _percent
        return lambda step: _amount(kind or WEIGHT_KEY, step)
    if field == "burst" and "dimension" not in record:  # A rate limit's burst is a count.
        return _scaled
    return _FIELD_FORMATS.get(field)
