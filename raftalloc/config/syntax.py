"""Key paths, size limits and syntax errors, shared by the TOML and YAML readers."""

import io
import unicodedata
from itertools import islice
from typing import Final

from raftalloc.errors import ConfigError

DEPTH_MAX: Final = 16
VALUES_MAX: Final = 500_000
"""Counted after YAML aliases are expanded. An exported node has about 15."""
SMALL_VALUES_MAX: Final = 100_000
"""Aliases can expand a file to this many values, or to one for each character if that is more."""
KEY_LENGTH_MAX: Final = 1024
LOOK_ALIKES: Final = "\u00a0\u200b\u2060\ufeff“”"
"""Characters that pasting brings into a key. One that is meant must be written as an escape."""
_CURLY_QUOTES: Final = "‘’“”„"

KeyPath = tuple[str, ...]


def too_deep(file: str) -> ConfigError:
    return ConfigError(f"{file}: is nested too deeply; use at most {DEPTH_MAX} levels")


def too_many_values(file: str, limit: int) -> ConfigError:
    return ConfigError(f"{file}: has too many values; use at most {limit}, or split the file")


def error_at_line(file: str, text: str, line: int, problem: str, remedy: str) -> ConfigError:
    """Build an error that also names a pasted character on the line, which is the likely cause."""
    statement = next(islice(io.StringIO(text), line - 1, None), "").rstrip("\n").partition("#")[0]
    if statement.lstrip().startswith("```"):
        problem = "is a Markdown code fence"
        remedy = "delete the line"
    for column, character in enumerate(statement, 1):
        if character in _CURLY_QUOTES or not (character.isprintable() or character == "\t"):
            name = unicodedata.name(character, "control character")
            remedy += f" (column {column} has U+{ord(character):04X} {name}; retype it)"
            break
    return ConfigError(f"{file}:{line}: {problem}; {remedy}")
