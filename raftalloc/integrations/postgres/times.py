"""Convert cluster times for `timestamptz` columns."""

from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Final

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


@lru_cache(maxsize=1024)
def format_time(at_ms: int) -> str | None:
    """Format Unix milliseconds in ISO 8601. Return None for 0, which means no time."""
    return (_EPOCH + timedelta(milliseconds=at_ms)).isoformat() if at_ms else None
