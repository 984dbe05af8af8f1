"""Key paths, the nesting limit and syntax errors, shared by the TOML and YAML readers."""

from __future__ import annotations

import unicodedata
from typing import Final

from raftalloc.errors import ConfigError

DEPTH_MAX: Final = 16
_CURLY_QUOTES: Final = "‘’“”„"

KeyPath = tuple[str, ...]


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
