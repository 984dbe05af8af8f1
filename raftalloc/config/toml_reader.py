"""Parse TOML within the size limits, and find the line of a key.

tomllib has no limits and reports no positions. Both come from the file's outline: its text with
strings and comments blanked, so that every remaining punctuation mark is syntax.
"""

import re
import tomllib
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from raftalloc.config.syntax import VALUES_MAX, KeyPath, error_at_line, too_deep, too_many_values
from raftalloc.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator

# The closing quotes are optional, so that an unclosed string is scanned only once.
_STRING_OR_COMMENT: Final = re.compile(
    r'"""(?:[^"\\]++|\\[\s\S]?|"(?!""))*+"{0,5}'
    r"|'''(?:[^']++|'(?!''))*+'{0,5}"
    r'|"(?:[^"\\\n]++|\\.?)*+"?'
    r"|'[^'\n]*+'?"
    r"|#.*"
)
_LONG_DOTTED_KEY: Final = re.compile(r"(?:\.[ \t]*+[\w-]++[ \t]*+){32}")
_LONG_NUMBER: Final = re.compile(r"(?<![0-9A-Fa-f_])[0-9A-Fa-f_]{10000}")
_STRINGS_MAX: Final = 3 * VALUES_MAX
"""A key, a string and a comment for each value. The outline needs memory for every one."""
_TABLE_MARKS_MAX: Final = 200_000
"""Each bracket, brace or dot can start a table, for which tomllib needs about 1 KiB."""
_BOUNDARY: Final = re.compile(r"[\[\]{}\n]")


def parse_toml(file: str, text: str) -> dict[str, Any]:
    """Return the top-level table. Raises ConfigError."""
    if next(islice(_STRING_OR_COMMENT.finditer(text), _STRINGS_MAX, None), None):
        raise too_many_values(file, VALUES_MAX)
    outline = _outline(text)
    if (offset := outline.find("\xa0")) >= 0:
        line = text.count("\n", 0, offset) + 1
        raise error_at_line(file, text, line, "has a no-break space", "use a plain space")
    if _LONG_DOTTED_KEY.search(outline):  # tomllib needs quadratic time and memory for these.
        raise too_deep(file)
    if match := _LONG_NUMBER.search(outline):  # It needs over 100 bytes for each digit.
        line = text.count("\n", 0, match.start()) + 1
        raise error_at_line(file, text, line, "has a number that is too long", "use a smaller one")
    if sum(map(outline.count, "=,")) > VALUES_MAX:
        raise too_many_values(file, VALUES_MAX)
    if sum(map(outline.count, "[{.")) > _TABLE_MARKS_MAX:
        raise ConfigError(f"{file}: has too many tables and arrays; split the file")
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise too_deep(file) from None
    except ValueError as error:
        problem = str(error)
        line = text.rstrip().count("\n") + 1
        if match := re.fullmatch(r"(.*) \(at line (\d+), column (\d+)\)", problem):
            problem = f"{match[1]} (column {match[3]})"
            line = int(match[2])
        remedy = 'fix the TOML syntax: text and amounts with units need quotes, as in "8Gi"'
        if problem.startswith(("Cannot", "Duplicate")):
            remedy = 'set each key once, and quote subtypes, as in "disk.nvme"'
        raise error_at_line(file, text, line, problem[:300], remedy) from error


def find_toml_line(text: str, path: KeyPath) -> int:
    """Return the first line of the statement that defines `path`, which must exist in valid `text`."""
    outline = _outline(text)
    table: KeyPath = ()
    for start, end in _statements(outline):
        equals = outline.find("=", start, end)
        if equals < 0:
            keys = table = _keys(text[start:end])
        else:
            keys = table + _keys(f"{text[start:equals]}= 0")
        # A value that encloses the path is an inline table, which no later statement can extend.
        if keys[: len(path)] == path or (equals >= 0 and path[: len(keys)] == keys):
            return text.count("\n", 0, start) + 1
    return 1


def _outline(text: str) -> str:
    """Replace strings with letters and comments with spaces, keeping every offset."""
    return _STRING_OR_COMMENT.sub(
        lambda match: (" " if match[0][0] == "#" else "s") * len(match[0]), text
    )


def _statements(outline: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each table header and each top-level assignment."""
    start = depth = 0
    for match in _BOUNDARY.finditer(f"{outline}\n"):
        if match[0] != "\n":
            depth += 1 if match[0] in "[{" else -1
        elif not depth:
            if outline[start : match.start()].strip():
                yield start, match.start()
            start = match.end()


def _keys(statement: str) -> KeyPath:
    """Return the parts of the only key in a statement."""
    keys: list[str] = []
    value: Any = tomllib.loads(statement)
    while isinstance(value, dict) and value:
        ((key, value),) = value.items()
        keys.append(key)
    return tuple(keys)
