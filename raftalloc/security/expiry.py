"""The expiry warning, shared by the daemon and the command line."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from typing import Final

DAY_SECONDS: Final = 86_400
RENEW_SECONDS: Final = 30 * DAY_SECONDS
"""Remaining validity below which certificates cause a warning or are renewed."""


def system_time_s() -> int:
    """Return the Unix time by the system clock, which the TLS libraries always use."""
    return time.time_ns() // 1_000_000_000


def format_date(seconds: int) -> str:
    """Format a Unix time as an RFC 3339 timestamp."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def describe_expiry(not_after_s: int, now_s: int) -> str:
    """Return "expires in 5 days" or "has expired" with the date, or "" if expiry is not near."""
    remaining = not_after_s - now_s
    if remaining >= RENEW_SECONDS:
        return ""
    if remaining <= 0:
        return f"has expired ({format_date(not_after_s)})"
    days = remaining // DAY_SECONDS
    span = "less than a day" if days == 0 else "1 day" if days == 1 else f"{days} days"
    return f"expires in {span} ({format_date(not_after_s)})"
