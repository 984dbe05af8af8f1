"""Parse node selectors: Kubernetes label selectors, plus `key=a,b` and numeric comparisons."""

import re
from typing import Final, NamedTuple

from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import fold
from raftalloc.values.text import quote

OPERATORS: Final = {
    "=": "IN",
    "==": "IN",
    "in": "IN",
    "!=": "NOT_IN",
    "notin": "NOT_IN",
    ">": "GT",
    "<": "LT",
    ">=": "GE",
    "<=": "LE",
}
"""The name of the operator for each spelling."""

_LENGTH_MAX: Final = 20_000
"""Enough for 64 values of 256 bytes."""
_TERM: Final = re.compile(r"(?:^|,)((?:\s(?:not)?in\s*\([^()]*\)|[^,])*)", re.IGNORECASE)
_SET: Final = re.compile(r"([^=!<>()]+?)\s(in|not ?in)\s*\(([^()]*)\)", re.IGNORECASE)
_BINARY: Final = re.compile(r"([^=!<>]+)(==|!=|>=|<=|=|>|<)(?![=<>])(.*)", re.DOTALL)
_UNARY: Final = re.compile(r"(!?)([^=!<>]+)")
_INCOMPLETE_SET: Final = re.compile(r"\s(not)?in\b", re.IGNORECASE)
_SPACE_BETWEEN_CONDITIONS: Final = re.compile(
    r"(?<=[^ ,=!<>]) (?!not )(?=![\w./-]|[\w./-]{1,256}(?: ?(?:!?=|[<>])| (?:not ?)?in ?\())"
)
_NUMBER: Final = re.compile(r"-?[0-9]+(\.[0-9]+)?")
_HINT: Final = (
    "use key=a,b  key!=a,b  key in (a,b)  key>3  key<=8.6  key (present) or !key (absent)"
)


class Requirement(NamedTuple):
    """One condition of a selector. `operator` is a name such as "NOT_IN"."""

    key: str
    operator: str
    values: list[str]


def separate_conditions(text: str) -> str:
    """Put commas between conditions that were typed as on a command line, like `zone=eu role=batch`."""
    return _SPACE_BETWEEN_CONDITIONS.sub(",", " ".join(text.split()))


def parse_selector(text: str, *, field: str) -> list[Requirement]:
    """Parse comma-separated conditions. A plain word after `key=a` is another value of that key."""
    if len(text) > _LENGTH_MAX:
        raise InvalidRequest(field, "is too long", f"use at most {_LENGTH_MAX} characters")
    requirements: list[Requirement] = []
    takes_values = False
    for term in map(str.strip, _TERM.findall(text)):
        if match := _SET.fullmatch(term) or _BINARY.fullmatch(term):
            values = [value.strip() for value in match[3].split(",")]
            requirements.append(Requirement(match[1].strip(), OPERATORS[fold(match[2])], values))
            takes_values = match.re is _BINARY
        elif takes_values and not term.startswith("!"):
            requirements[-1].values.append(term)
        elif (match := _UNARY.fullmatch(term)) and not _INCOMPLETE_SET.search(term):
            operator = "NOT_EXISTS" if match[1] else "EXISTS"
            requirements.append(Requirement(match[2].strip(), operator, []))
            takes_values = False
        else:
            raise InvalidRequest(field, f"{quote(text)} is not a valid constraint", _HINT)
    for _, operator, values in requirements:
        if not all(values):
            raise InvalidRequest(field, f"{quote(text)} has no value", _HINT)
        operand = ",".join(values)
        if operator in ("GT", "LT", "GE", "LE") and not _NUMBER.fullmatch(operand):
            raise InvalidRequest(field, f"{quote(operand)} is not a single number", _HINT)
    return requirements
