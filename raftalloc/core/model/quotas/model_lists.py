"""A quota's list of allowed models: shell patterns, each for a whole name with its letter case."""

from collections.abc import Iterable
from fnmatch import fnmatchcase

type ModelList = tuple[str, tuple[str, ...]]
"""A quota's name and its patterns."""


def matches_any(model: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(model, pattern) for pattern in patterns)
