"""The expiry warning, shared by the daemon and the command line."""

import base64
import re
import time
from datetime import UTC, datetime
from typing import Final

DAY_SECONDS: Final = 86_400
RENEW_SECONDS: Final = 30 * DAY_SECONDS
"""Remaining validity below which certificates cause a warning or are renewed."""
_PEM_BODY: Final = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]*)")
_DER_TIME: Final = rb"(?:\x17\x0d(\d{12})|\x18\x0f(\d{14}))Z"
_DER_VALIDITY: Final = re.compile(rb"\x30[\x1e\x20\x22]" + _DER_TIME * 2)
"""A sequence of two UTCTime or GeneralizedTime values (RFC 5280, section 4.1.2.5)."""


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


def check_dates(not_before_s: int, not_after_s: int, now_s: int) -> str:
    """Return why a certificate with these dates is not valid now, or ""."""
    if now_s < not_before_s:
        return f"is not valid before {format_date(not_before_s)}"
    return describe_expiry(not_after_s, now_s) if now_s >= not_after_s else ""


def check_pem_dates(pem: bytes, now_s: int) -> str:
    """Check the first certificate's dates without `cryptography`, which raftalloc-client lacks.

    The result only improves messages. The TLS handshake decides, also about unreadable certificates.
    """
    body = _PEM_BODY.search(pem)
    try:
        validity = _DER_VALIDITY.search(base64.b64decode(body[1] if body else b""))
        if validity is None:
            return ""
        not_before_s, not_after_s = map(_parse_der_time, filter(None, validity.groups()))
    except ValueError:
        return ""
    return check_dates(not_before_s, not_after_s, now_s)


def _parse_der_time(digits: bytes) -> int:
    if len(digits) == 12:
        digits = (b"20" if digits < b"50" else b"19") + digits
    return int(datetime.strptime(f"{digits.decode()}Z", "%Y%m%d%H%M%S%z").timestamp())
