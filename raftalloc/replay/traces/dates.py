"""Read dates as spreadsheets write them. The whole file shows whether the day or the month is first."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import date
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from raftalloc.values.text import quote

if TYPE_CHECKING:
    from raftalloc.replay.traces.rows import Row

ORDERS: Final = ("dmy", "mdy", "ymd")
HELD_ROWS_MAX: Final = 500_000
"""Rows that may wait in memory for a date that shows the order."""
_MONTHS: Final = (
    "january", "february", "march", "april", "may", "june",
    "july", "august", "september", "october", "november", "december",
)  # fmt: skip
_LOCAL_TIME: Final = re.compile(
    r"(?![0-9]{4}-[0-9]{2}-[0-9]{2}(?!.*[ap]m$))"  # ISO 8601 needs no conversion.
    r"(?P<date>[0-9]{1,4}(?:[./-] ?[0-9]{1,4}){2}"
    r"|[0-9]{1,2}\.?[ -][a-z]{3,9}\.?[ -][0-9]{2,4}"
    r"|[a-z]{3,9}\.? [0-9]{1,2},? [0-9]{4})"
    r"(?:(?:,?\s+|T)(?P<hour>[0-9]{1,2})(?P<rest>:[0-9:.,]+)\s?(?P<half>[ap]m)?(?P<zone>.*))?",
    re.IGNORECASE,
)
_REMEDY: Final = "format the column as year-month-day, such as 2026-12-01 09:00:00"


def is_local_date(cell: str) -> bool:
    match = _LOCAL_TIME.fullmatch(cell)
    return bool(match and _readings(match["date"]))


def to_iso(row: Row, column: str) -> str:
    """Return a cell, with a spreadsheet's date rewritten. Raises InvalidRequest if it is ambiguous."""
    cell = row.text(column)
    match = _LOCAL_TIME.fullmatch(cell)
    days = _narrow_orders(row, column) if match else []
    if match is None or not days:
        return cell
    day, *others = days
    if others:
        swapped = "month" if day.year == others[0].year else "year"
        problem = (
            f"{quote(cell)} could be {day} or {others[0]}: "
            f"day and {swapped} could be swapped throughout the file"
        )
        raise row.error(column, problem, _REMEDY)
    if not match["hour"]:
        return day.isoformat()
    hour = int(match["hour"])
    if match["half"] and hour <= 12:
        hour = hour % 12 + (12 if match["half"].lower() == "pm" else 0)
    return f"{day} {hour:02}{match['rest']}{match['zone']}"


def with_date_order(rows: Iterable[Row], columns: Sequence[str]) -> Iterator[Row]:
    """Narrow `Table.date_orders`, and hold rows back until their dates have one reading.

    Raises:
        InvalidRequest: No single order fits the dates.
    """
    held: list[Row] = []
    for row in rows:
        counts = [len(_narrow_orders(row, column)) for column in columns]
        held.append(row)
        is_doubtful = len(held) > 1 or max(counts, default=0) > 1
        if not is_doubtful or len(row.table.date_orders) == 1 or len(held) > HELD_ROWS_MAX:
            yield from held
            held.clear()
    yield from held


def _narrow_orders(row: Row, column: str) -> list[date]:
    """Drop the orders that a cell rules out, and return the dates that it can still mean."""
    cell = row.text(column)
    match = _LOCAL_TIME.fullmatch(cell)
    if not (match and (readings := _readings(match["date"]))):
        return []
    orders = tuple(order for order in row.table.date_orders if order in readings)
    if not orders:
        problem = f"{quote(cell)} has its day and month in another order than the dates above"
        raise row.error(column, problem, _REMEDY)
    row.table.date_orders = orders
    return list(dict.fromkeys(readings[order] for order in orders))


@lru_cache(maxsize=1024)
def _readings(text: str) -> dict[str, date]:
    """Return the date that the text means in each order in which it is valid."""
    parts = re.findall(r"[0-9]+|[a-z]+", text.lower())
    # A month's name or a leading year has one reading, whatever the order of the other dates.
    fixed = "mdy" if parts[0].isalpha() else "ymd" if len(parts[0]) == 4 else ""
    fixed = fixed or ("dmy" if parts[1].isalpha() else "")
    readings = {}
    for order in ORDERS:
        with suppress(ValueError):
            fields = dict(zip(fixed or order, parts, strict=True))
            readings[order] = date(_year(fields["y"]), _month(fields["m"]), int(fields["d"]))
    return readings


def _year(text: str) -> int:
    if len(text) == 2:
        return int(text) + (2000 if int(text) < 70 else 1900)
    if len(text) != 4:
        raise ValueError("a year has two or four digits")
    return int(text)


def _month(text: str) -> int:
    if text.isdecimal():
        return int(text)
    return [name.startswith(text) for name in _MONTHS].index(True) + 1
