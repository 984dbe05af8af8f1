"""Read dates as spreadsheets write them. The whole file shows whether the day or the month is first."""

import re
from contextlib import suppress
from datetime import date
from functools import lru_cache
from typing import Final

from raftalloc.values.text import quote

_ORDERS: Final = ("dmy", "mdy", "ymd")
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
DATE_REMEDY: Final = "format the column as year-month-day, such as 2026-12-01 09:00:00"


class DateError(ValueError):
    """A date is ambiguous, or contradicts the others."""


def is_local_date(cell: str) -> bool:
    match = _LOCAL_TIME.fullmatch(cell)
    return bool(match and _readings(match["date"]))


class DateOrder:
    """The orders of day, month and year that fit a file's dates so far."""

    def __init__(self) -> None:
        self.possible: tuple[str, ...] = _ORDERS

    def narrow(self, cell: str) -> list[date]:
        """Drop the orders that a cell rules out, and return the dates that it can still mean."""
        match = _LOCAL_TIME.fullmatch(cell)
        if not (match and (readings := _readings(match["date"]))):
            return []
        orders = tuple(order for order in self.possible if order in readings)
        if not orders:
            raise DateError(
                f"{quote(cell)} has its day and month in another order than the dates above"
            )
        self.possible = orders
        return list(dict.fromkeys(readings[order] for order in orders))

    def to_iso(self, cell: str) -> str:
        """Return a cell, with a spreadsheet's date rewritten."""
        match = _LOCAL_TIME.fullmatch(cell)
        days = self.narrow(cell) if match else []
        if match is None or not days:
            return cell
        day, *others = days
        if others:
            swapped = "month" if day.year == others[0].year else "year"
            raise DateError(
                f"{quote(cell)} could be {day} or {others[0]}: "
                f"day and {swapped} could be swapped throughout the file"
            )
        if not match["hour"]:
            return day.isoformat()
        hour = int(match["hour"])
        if match["half"] and hour <= 12:
            hour = hour % 12 + (12 if match["half"].lower() == "pm" else 0)
        return f"{day} {hour:02}{match['rest']}{match['zone']}"


@lru_cache(maxsize=1024)
def _readings(text: str) -> dict[str, date]:
    """Return the date that the text means in each order in which it is valid."""
    parts = re.findall(r"[0-9]+|[a-z]+", text.lower())
    # A month's name or a leading year has one reading, whatever the order of the other dates.
    fixed = "mdy" if parts[0].isalpha() else "ymd" if len(parts[0]) == 4 else ""
    fixed = fixed or ("dmy" if parts[1].isalpha() else "")
    readings = {}
    for order in _ORDERS:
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
