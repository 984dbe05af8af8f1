"""The words with which an edit removes a cap: `none`, or for one period `none/day`."""

from typing import Final

from raftalloc.values.keywords import find_keyword

NONE: Final = "none"


def is_none(value: object) -> bool:
    return value is None or bool(find_keyword(value, (NONE,)))


def removed_period(value: object) -> str:
    """Return the period of a value such as `none/day`, or "" for any other value."""
    if not isinstance(value, str):
        return ""
    amount, _, period = value.partition("/")
    return period if is_none(amount) else ""
