"""Classify provider errors by whom they concern: the account, a project or one request."""

import math
import re
from email.utils import mktime_tz, parsedate_tz
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc import CallOutcome, ErrorScope
from raftalloc.integrations.llm.payload import (
    COUNT_MAX,
    JsonObject,
    as_list,
    as_object,
    as_text,
    parse_object,
)
from raftalloc.integrations.llm.stream_usage import names_usage_option
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.integrations.llm.providers import Provider

_BILLING_CODES: Final = (
    "credit_balance_exhausted",
    "organization_spend_limit_exceeded",
    "organization_usage_limit_exceeded",
    "enforced_spend_limit_reached",
    "contract_spend_limit_reached",
    "insufficient_quota",
    "billing_error",
)
_PROJECT_BILLING_CODE: Final = "project_spend_limit_exceeded"
# Anthropic sends these as an ordinary 400 and Google as a 429, so only the message identifies them.
_BILLING_MESSAGES: Final = (
    "You have reached your specified",
    "Your credit balance is too low",
    "Your prepayment credits are depleted",
    "Your billing account has exceeded its monthly spending cap",
)
_PROJECT_BILLING_MESSAGES: Final = (
    "You have reached your specified workspace",
    "Your project has exceeded its monthly spending cap",
)
_EVENT_CODES: Final = {
    429: ("rate_limit_exceeded", "rate_limit_error", "slow_down", "quota_exceeded"),
    500: (
        "api_error", "overloaded_error", "server_error", "server_is_overloaded", "timeout_error",
        "InternalServerError",
    ),
    503: ("service_unavailable",),
    504: ("gateway_timeout",),
}  # fmt: skip
# Alibaba Model Studio reports its per-minute limit with OpenAI's code for exhausted credit.
_ALIBABA_THROTTLE: Final = re.compile(r"^Allocated quota exceeded|aliyun|alibabacloud|#token-limit")
# OpenRouter's 402 when the credit covers a smaller call.
_SMALLER_CALL_FITS: Final = re.compile(r"max_tokens|can only afford|Prompt tokens limit")
# OpenRouter's 402 while running calls hold the credit.
_CREDIT_HELD: Final = "in_flight_budget_exhausted"
_TOO_LARGE: Final = re.compile(r"request[ _]too[ _]large", re.IGNORECASE)
_DELAY_IN_MESSAGE: Final = re.compile(
    r"(?:try again|retry) (?:in|after) ((?:[\d.]{1,20} ?(?:ms|[hms])){1,3})", re.IGNORECASE
)
_WORD: Final = re.compile(r"\w+(?:[.:@-]\w+)*")
_UNIT_SECONDS: Final = {"ms": 0.001, "s": 1, "m": 60, "h": 3600}
# Each header, with the most that rounding hides. Anthropic reports the nearest thousand tokens.
_REMAINING_HEADERS: Final = (
    ("requests", "x-ratelimit-remaining-requests", 0),
    ("tokens", "x-ratelimit-remaining-tokens", 0),
    ("requests", "anthropic-ratelimit-requests-remaining", 0),
    ("input_tokens", "anthropic-ratelimit-input-tokens-remaining", 500),
    ("output_tokens", "anthropic-ratelimit-output-tokens-remaining", 500),
)


class Feedback(NamedTuple):
    """The result of a call.

    Attributes:
        reason: A fixed text. It is replicated, so it never holds the provider's own.
        retry_after: The seconds for which other calls should wait too.
        scope: The callers that the error or the wait concerns.
        is_permanent: Whether a retry would fail in the same way.
    """

    outcome: CallOutcome
    reason: str = ""
    retry_after: float | None = None
    scope: ErrorScope = ErrorScope.LIMIT
    is_permanent: bool = False


def classify(
    status: int,
    error: JsonObject,
    headers: Mapping[str, str],
    model: str = "",
    *,
    limits_per_model: bool = False,
) -> Feedback:
    """Classify a response by its status, its error object, which may be empty, and its headers.

    With `limits_per_model`, a 429 covers only `model` even if the error does not name it.
    """
    if status < 300 and not error:
        return Feedback(CallOutcome.SUCCESS)
    message = as_text(error.get("message"))
    details = as_object(error.get("details"))
    codes = (error.get("code"), details.get("error_code"), error.get("type"))
    delay = parse_retry_after(headers) or _delay_in_body(error)
    if status < 300:
        status = _status_of_event(codes)
    if status == 402 and as_object(error.get("metadata")).get("reason") == _CREDIT_HELD:
        return Feedback(CallOutcome.RATE_LIMITED, "HTTP 402", delay)

    if status == 429 and "resource_unavailable" in codes:  # The Flex tier has no spare capacity.
        return Feedback(CallOutcome.UNKNOWN)
    # OpenAI says this also of a request that would fit into the next minute, so the SDK may retry.
    if status == 429 and _TOO_LARGE.search(f"{message} {as_text(codes[0])}"):
        return Feedback(CallOutcome.UNKNOWN)
    if status >= 500 and names_usage_option(message.encode(errors="replace")):
        return Feedback(CallOutcome.UNKNOWN)
    if status == 402 and _SMALLER_CALL_FITS.search(message):
        return Feedback(CallOutcome.UNKNOWN, is_permanent=True)
    if _PROJECT_BILLING_CODE in codes or message.startswith(_PROJECT_BILLING_MESSAGES):
        return Feedback(
            CallOutcome.BILLING_ERROR,
            _PROJECT_BILLING_CODE,
            scope=ErrorScope.QUOTA,
            is_permanent=True,
        )

    code = next((each for each in _BILLING_CODES if each in codes), "")
    if code == "insufficient_quota" and _is_temporary_quota(message, headers):
        status = 429
    elif code or status == 402 or (status in (400, 429) and message.startswith(_BILLING_MESSAGES)):
        return Feedback(CallOutcome.BILLING_ERROR, code or "billing_error", is_permanent=True)
    if status == 429:
        if _names_model(error, model):
            return Feedback(CallOutcome.RATE_LIMITED, "HTTP 429", delay, ErrorScope.MODEL)
        if model and limits_per_model:
            return Feedback(
                CallOutcome.RATE_LIMITED, "HTTP 429 that names no model", delay, ErrorScope.MODEL
            )
        return Feedback(CallOutcome.RATE_LIMITED, "HTTP 429", delay)
    if status == 408 or status >= 500:
        return Feedback(CallOutcome.FAILURE, f"HTTP {status}", delay, ErrorScope.MODEL)
    return Feedback(CallOutcome.UNKNOWN)


def rejects_key(provider: Provider, status: int, headers: Mapping[str, str], body: bytes) -> bool:
    """Check whether a response rejects the API key itself, and not one request or model."""
    if status not in (400, 403) or not provider.rejected_key:
        return status == 401
    document = parse_object(body)
    error = as_object(document.get("error")) or document
    reasons = (as_object(each).get("reason") for each in as_list(error.get("details")))
    texts = (headers.get("x-amzn-errortype"), error.get("message"), error.get("Message"), *reasons)
    # Only the start counts, because the rest of a message can quote the request.
    return any(re.match(provider.rejected_key, as_text(text)) for text in texts)


def _names_model(error: JsonObject, model: str) -> bool:
    """Check whether an error names a model, its family or a dated version. It may omit a `:variant`."""
    model = model.lower().rpartition("/")[2]
    # OpenRouter relays the error of the model's provider.
    relayed = as_object(error.get("metadata")).get("raw")
    texts = [as_text(error.get("message")), as_text(relayed)]
    for detail in map(as_object, as_list(error.get("details"))):  # Google's `QuotaFailure`
        violations = map(as_object, as_list(detail.get("violations")))
        texts += [
            as_text(as_object(each.get("quotaDimensions")).get("model")) for each in violations
        ]
    words = _WORD.findall(" ".join(texts).lower()) if model else ()
    return any(
        f"{word}-".startswith(f"{model}-")
        or model.startswith(f"{word}:")
        or (model.startswith(f"{word}-") and not word.isalpha())
        for word in words
    )


def _status_of_event(codes: tuple[object, ...]) -> int:
    """Return the HTTP status that matches an error sent after HTTP 200."""
    for code in codes:
        if isinstance(code, int | str) and re.fullmatch("[45][0-9][0-9]", str(code)):
            return int(code)
        for status, names in _EVENT_CODES.items():
            if code in names:
                return status
    return 400


def _is_temporary_quota(message: str, headers: Mapping[str, str]) -> bool:
    if message.startswith("Free "):  # Alibaba's free allowance does not renew.
        return False
    is_alibaba = any(name.lower().startswith("x-dashscope") for name in headers)
    return is_alibaba or bool(_ALIBABA_THROTTLE.search(message) or parse_retry_after(headers))


def _delay_in_body(error: JsonObject) -> float | None:
    """Return the delay in Google's `RetryInfo`, or else in the message."""
    texts = [as_text(as_object(each).get("retryDelay")) for each in as_list(error.get("details"))]
    texts += _DELAY_IN_MESSAGE.findall(as_text(error.get("message")))
    parts = re.findall(r"(-?[\d.]{1,20}) ?(ms|[hms])", next(filter(None, texts), "").lower())
    return sum((_parse_number(number) or 0) * _UNIT_SECONDS[unit] for number, unit in parts) or None


def parse_remaining(headers: Mapping[str, str]) -> dict[str, int]:
    """Return the most that is left of the provider's limits, by dimension."""
    left = {}
    for dimension, name, rounding in _REMAINING_HEADERS:
        remaining = _parse_number(headers[name]) if name in headers else None
        if remaining is not None and remaining <= COUNT_MAX:
            left[dimension] = math.ceil(remaining) + rounding
    return left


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
    except ValueError, OverflowError:
        return None
