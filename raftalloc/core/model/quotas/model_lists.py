"""A quota's list of allowed models: shell patterns, each for a whole name with its letter case."""

from collections.abc import Iterable
from fnmatch import fnmatchcase

type ModelList = tuple[str, tuple[str, ...]]
"""A quota's name and its patterns."""


def matches_any(model: str, patterns: Iterable[str]) -> bool:
    """A name also matches itself, although brackets in a pattern are a set of characters."""
    return any(model == pattern or fnmatchcase(model, pattern) for pattern in patterns)


def matches_any_rules13(model: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(model, pattern) for pattern in patterns)
