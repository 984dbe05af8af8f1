"""Match keywords regardless of case and separators: best_fit, best-fit and BestFit are equal."""

import re
from difflib import get_close_matches
from enum import Enum
from typing import TYPE_CHECKING, Final

from raftalloc.errors import InvalidRequest
from raftalloc.values.text import quote

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable


_SEPARATORS: Final = re.compile(r"[\s_-]+")
_TRUE: Final = ("true", "yes", "y", "on", "1")
_FALSE: Final = ("false", "no", "n", "off", "0")


def fold(word: str) -> str:
    """Return the form in which keywords are compared."""
    return _SEPARATORS.sub("", word).casefold()


def find_keyword(value: object, choices: Collection[str]) -> str | None:
    """Return the choice that `value` spells, or None."""
    if not isinstance(value, str):
        return None
    if value in choices:
        return value
    folded = fold(value)
    return next((choice for choice in choices if fold(choice) == folded), None)


def parse_keyword(value: object, choices: Collection[str], *, field: str) -> str:
    """Return the choice that `value` spells, or raise an error that lists the choices."""
    keyword = find_keyword(value, choices)
    if keyword is None:
        raise InvalidRequest(field, f"unknown value {quote(value)}", _remedy(value, choices))
    return keyword


def parse_enum[Member: Enum](enum_type: type[Member], value: object, *, field: str) -> Member:
    """Resolve an enum member, value or name."""
    if isinstance(value, enum_type):
        return value
    if name := find_keyword(value, enum_type.__members__):
        return enum_type[name]
    try:
        return enum_type(None if isinstance(value, bool) else value)
    except ValueError:
        problem = f"{quote(value)} is not a valid {enum_type.__name__}"
        raise InvalidRequest(field, problem, _remedy(value, enum_type.__members__)) from None


def parse_bool(value: object, *, field: str) -> bool:
    """Parse a bool, or true/false, yes/no, on/off or 1/0 as text."""
    word = str(value).strip().lower() if isinstance(value, (bool, str)) else ""
    if word not in _TRUE + _FALSE:
        raise InvalidRequest(field, f"{quote(value)} is not a boolean", "use true or false")
    return word in _TRUE


def suggest(word: str, choices: Iterable[str]) -> str:
    """Return "did you mean X? " for the choice closest to `word`, or "" if none is close."""
    by_folded = {fold(choice): choice for choice in choices}
    closest = get_close_matches(fold(word[:100]), by_folded, n=1, cutoff=0.65)
    return f"did you mean {by_folded[closest[0]]}? " if closest else ""


def _remedy(value: object, choices: Collection[str]) -> str:
    hint = suggest(value, choices) if isinstance(value, str) else ""
    return f"{hint}use one of {', '.join(choices)}"
