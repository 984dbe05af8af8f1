"""Key paths, size limits and syntax errors, shared by the TOML and YAML readers."""

from __future__ import annotations

import unicodedata
from typing import Final

from raftalloc.errors import ConfigError

DEPTH_MAX: Final = 16
VALUES_MAX: Final = 100_000
"""Counted after YAML aliases are expanded."""
KEY_LENGTH_MAX: Final = 1024
_CURLY_QUOTES: Final = "‘’“”„"

KeyPath = tuple[str, ...]


def too_deep(file: str) -> ConfigError:
    return ConfigError(f"{file}: is nested too deeply; use at most {DEPTH_MAX} levels")


def too_many_values(file: str) -> ConfigError:
    return ConfigError(f"{file}: has too many values; use at most {VALUES_MAX}, or split the file")


def error_at_line(file: str, text: str, line: int, problem: str, remedy: str) -> ConfigError:
    """Build an error that also names a pasted character on the line, which is the likely cause."""
    statement = "".join(text.split("\n")[line - 1 : line]).partition("#")[0]
    if statement.lstrip().startswith("```"):
        problem = "is a Markdown code fence"
        remedy = "delete the line"
    for column, character in enumerate(statement, 1):
        if character in _CURLY_QUOTES or not (character.isprintable() or character == "\t"):
            name = unicodedata.name(character, "control character")
            remedy += f" (column {column} has U+{ord(character):04X} {name}; retype it)"
            break
    return ConfigError(f"{file}:{line}: {problem}; {remedy}")
