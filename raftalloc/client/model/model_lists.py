"""Parse and validate a quota's list of allowed models."""

import re
from typing import TYPE_CHECKING, Final

from raftalloc.client.model.removals import is_none
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import find_keyword
from raftalloc.values.text import quote

if TYPE_CHECKING:
    from collections.abc import Sequence

PATTERNS_MAX: Final = 64
"""The most patterns in one list."""
LIST_LENGTH_MAX: Final = 2_000
"""The most characters in one list. A rejection repeats the list, and must fit in gRPC metadata."""
ANY: Final = "any"
"""The word that clears a list. `none` would read as "no models"."""
_REMEDY: Final = f"list patterns such as 'gpt-5*,claude-*', with ? for a space, or use {ANY} alone to allow every model"
_QUOTES: Final = "\"'\u2018\u2019\u201c\u201d"
"""A shell would remove them, but a form does not."""
_PATTERN: Final = re.compile(r"[!-+\--~]+")  # printable ASCII, except the space and the comma


def parse_models(value: object, *, field: str) -> tuple[str, ...]:
    """Convert comma-separated patterns, or a list of such texts. `any` gives no patterns."""
    texts = value if isinstance(value, list | tuple) else [value]
    if value is None or not texts or value == "":
        raise InvalidRequest(field, "is empty", _REMEDY)
    if not all(isinstance(text, str) for text in texts):
        raise InvalidRequest(field, f"{quote(value)} is not a list of models", _REMEDY)
    patterns = [word.strip().strip(_QUOTES) for text in texts for word in str(text).split(",")]
    if len(patterns) == 1 and find_keyword(patterns[0], (ANY,)):
        return ()
    return check_models(field, patterns)


def check_models(field: str, patterns: Sequence[str]) -> tuple[str, ...]:
    """Return the distinct patterns, or raise `InvalidRequest`."""
    if len(patterns) > PATTERNS_MAX or sum(map(len, patterns)) > LIST_LENGTH_MAX:
        problem = f"has over {PATTERNS_MAX} patterns or {LIST_LENGTH_MAX:,} characters"
        raise InvalidRequest(field, problem, "cover several models with one *")
    for pattern in patterns:
        if not _PATTERN.fullmatch(pattern) or is_none(pattern) or find_keyword(pattern, (ANY,)):
            raise InvalidRequest(field, f"{quote(pattern)} is not a pattern for models", _REMEDY)
    return tuple(dict.fromkeys(patterns))


def format_models(patterns: Sequence[str]) -> str:
    return ", ".join(patterns)
