"""A quota's list of allowed models: shell patterns, each for a whole name with its letter case."""

from collections.abc import Iterable
from fnmatch import fnmatchcase

from raftalloc.core.model.accounting.model_names import to_ascii

type ModelList = tuple[str, tuple[str, ...]]
"""A quota's name and its patterns."""


def matches_any(model: str, patterns: Iterable[str]) -> bool:
    """A name also matches itself, although brackets in a pattern are a set of characters.

    Stored lists can have `_` for a space or a character outside ASCII.
    """
    names = dict.fromkeys((model, to_ascii(model)))
    return any(name == each or fnmatchcase(name, each) for each in patterns for name in names)


def matches_any_rules13(model: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(model, pattern) for pattern in patterns)
