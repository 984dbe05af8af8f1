"""Classify provider errors for adaptive throttling and the circuit breaker."""

from __future__ import annotations

import math
from email.utils import mktime_tz, parsedate_tz
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc import CallOutcome
from raftalloc.integrations.llm.payload import JsonObject, as_object
from raftalloc.system import SystemClock

if TYPE_CHECKING:
    from collections.abc import Mapping

_BILLING_CODES: Final = (
    "credit_balance_exhausted",
    "organization_spend_limit_exceeded",
    "project_spend_limit_exceeded",
    "organization_usage_limit_exceeded",
    "enforced_spend_limit_reached",
    "contract_spend_limit_reached",
    "insufficient_quota",
    "billing_error",
)
# Anthropic sends these as ordinary HTTP 400 errors, so only the message identifies them.
_BILLING_MESSAGES: Final = ("You have reached your specified", "Your credit balance is too low")
_RATE_LIMIT_CODES: Final = ("rate_limit_exceeded", "rate_limit_error", "slow_down")
_FAILURE_CODES: Final = (
    "api_error", "overloaded_error", "server_error", "server_is_overloaded", "timeout_error",
)  # fmt: skip


class Feedback(NamedTuple):
    """The result of a call. `reason` is replicated, so it never holds the provider's free text."""

    outcome: CallOutcome
    reason: str = ""


def classify(status: int, error: JsonObject) -> Feedback:
    """Classify a response by its HTTP status and its error object, which may be empty."""
    details = as_object(error.get("details"))
    codes = (error.get("code"), details.get("error_code"), error.get("type"))
    for code in _BILLING_CODES:
        if code in codes:
            return Feedback(CallOutcome.BILLING_ERROR, code)
    if status == 402 or (status == 400 and str(error.get("message")).startswith(_BILLING_MESSAGES)):
        return Feedback(CallOutcome.BILLING_ERROR, "billing_error")
    if status == 429:
        return Feedback(CallOutcome.RATE_LIMITED, "HTTP 429")
    if status == 408 or status >= 500:
        return Feedback(CallOutcome.FAILURE, f"HTTP {status}")
    if status >= 300:
        return Feedback(CallOutcome.UNKNOWN)
    for code in map(str, codes):
        if code in _RATE_LIMIT_CODES:
            return Feedback(CallOutcome.RATE_LIMITED, code)
        if code in _FAILURE_CODES:
            return Feedback(CallOutcome.FAILURE, code)
    return Feedback(CallOutcome.UNKNOWN if error else CallOutcome.SUCCESS)


def parse_retry_after(headers: Mapping[str, str]) -> float | None:
    """Return the requested delay in seconds, or None if it is absent or malformed."""
    if (milliseconds := _parse_number(headers.get("retry-after-ms", ""))) is not None:
        return milliseconds / 1000
    value = headers.get("retry-after", "")
    if (until := _parse_date(value)) is None:
        return _parse_number(value)
    # Prefer the provider's clock, in case ours is wrong.
    now = _parse_date(headers.get("date", "")) or SystemClock().wall_ms() / 1000
    return until - now if until > now else None


def _parse_number(text: str) -> float | None:
    try:
        number = float(text)
    except ValueError:
        return None
    return number if 0 <= number < math.inf else None


def _parse_date(text: str) -> float | None:
    try:
        parts = parsedate_tz(text)
        return float(mktime_tz(parts)) if parts else None
    except (ValueError, OverflowError):
        return None
