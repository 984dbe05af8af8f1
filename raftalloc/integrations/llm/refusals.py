"""Express a limiter's error as an HTTP response that SDKs show, and retry only if that may help.

If the error were raised, an SDK would always retry it and then report a connection error.
"""

import copy
import math
import shlex
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.client.throttle.pricing.calls import list_provider
from raftalloc.client.throttle.pricing.loader import loader
from raftalloc.client.throttle.refusals import MODEL_NOT_ALLOWED
from raftalloc.errors import (
    OutcomeUnknown,
    Overloaded,
    RaftallocError,
    RateLimited,
    Rejected,
    ReplicaFailed,
    Unavailable,
)
from raftalloc.integrations.llm.providers import ErrorFormat

if TYPE_CHECKING:
    from raftalloc.integrations.llm.call import Quote
    from raftalloc.integrations.llm.payload import JsonObject

NO_RETRY: Final = {"x-should-retry": "false"}
RETRY_SECONDS_MAX: Final = 60
"""SDKs are told not to retry after a longer delay, which they would ignore or sleep through."""

_ADMITS_OTHERS: Final = (
    "any such price also admits batches, video, speech, fine-tuning, hosted agents and other "
    "unlisted tools, whose real cost no budget counts"
)
# Other limiters expire, and the next token request has a later sequence number.
_TEMPORARY_REJECTIONS: Final = ("THROTTLE_FULL", "STALE_DRAW")
# Outside its legacy mode, botocore retries a 4xx only by these names.
_AWS_RETRIED_TYPES: Final = {408: "RequestTimeout", 429: "ThrottlingException"}
_GOOGLE_STATUSES: Final = {
    401: "UNAUTHENTICATED",
    403: "PERMISSION_DENIED",
    404: "NOT_FOUND",
    408: "DEADLINE_EXCEEDED",
    429: "RESOURCE_EXHAUSTED",
    500: "INTERNAL",
    502: "UNAVAILABLE",
    503: "UNAVAILABLE",
    504: "DEADLINE_EXCEEDED",
}


class ErrorResponse(NamedTuple):
    """An HTTP response with a JSON body."""

    status: int
    headers: dict[str, str]
    body: JsonObject


class Refusal(NamedTuple):
    """The reason for not serving a call.

    Attributes:
        is_temporary: Whether the SDK should retry.
        retry_after: The seconds until a retry can succeed, or 0 if unknown.
    """

    status: int
    code: str
    message: str
    is_temporary: bool
    retry_after: float = 0

    def to_response(self, error_format: ErrorFormat) -> ErrorResponse:
        """Build the response. Other formats add to OpenAI's, since a provider may serve both APIs."""
        headers = {} if self.is_temporary else dict(NO_RETRY)
        # google-genai ignores `NO_RETRY`, and would sleep through any delay.
        if self.is_temporary or (self.retry_after and error_format is not ErrorFormat.GOOGLE):
            headers["retry-after"] = str(max(math.ceil(self.retry_after), 1))
        error = {"type": "raftalloc_error", "code": self.code, "message": self.message}
        body = {"type": "error", "error": error}
        if error_format is ErrorFormat.GOOGLE:
            error["status"] = _GOOGLE_STATUSES.get(self.status, "FAILED_PRECONDITION")
        elif error_format is ErrorFormat.AWS:
            headers["x-amzn-errortype"] = _AWS_RETRIED_TYPES.get(self.status, self.code)
            body["message"] = self.message
        return ErrorResponse(self.status, headers, body)


def describe_error(error: RaftallocError) -> Refusal:
    code = error.code if isinstance(error, Rejected) else type(error).__name__
    # The SDKs display only the message, and it must not be mistaken for the provider's.
    message = f"raftalloc {code}: {error}"
    if isinstance(error, Rejected) and error.remedy not in message:
        message += f"; {error.remedy}"
    delay = error.retry_after if isinstance(error, RateLimited | Overloaded) else 0
    if isinstance(error, RateLimited):
        is_temporary = delay <= RETRY_SECONDS_MAX and code != "PROVIDER_BLOCKED"
        return Refusal(429, code, message, is_temporary, delay)
    is_outage = isinstance(error, Unavailable | OutcomeUnknown | ReplicaFailed)
    if is_outage or code in _TEMPORARY_REJECTIONS:
        return Refusal(503, code, message, is_temporary=True, retry_after=delay)
    # A spent budget is not a 429, because frameworks retry that whatever the headers say.
    return Refusal(403 if code == MODEL_NOT_ALLOWED else 400, code, message, is_temporary=False)


def unmetered_call(limit: str, model: str) -> Rejected:
    arguments = [f"{limit}:requests=PRICE", *(("--model", model) if model else ())]
    remedy = f"to charge it by the request, run `raftalloc price set {shlex.join(arguments)}`, per million"
    if not model:
        remedy += f"; {_ADMITS_OTHERS}"
    message = "a cost budget covers this call, but raftalloc cannot meter the usage of such calls"
    return Rejected("UNMETERED_CALL", message, remedy=remedy)


def unpriced_api(limit: str) -> Rejected:
    # The cluster asks for token prices, with which this API would cost nothing.
    remedy = f"run `raftalloc price set {limit}:requests=PRICE`, per million requests"
    return Rejected("UNPRICED_MODEL", f"{limit} has no price for the cost budget", remedy=remedy)


def unpriced_tool(limit: str, tool: str) -> Rejected:
    command = shlex.join(("raftalloc", "price", "set", f"{limit}:requests=PRICE"))
    remedy = (
        f"remove the tool, or run `{command}` to charge every request, per million; "
        f"0 ignores the fee; {_ADMITS_OTHERS}"
    )
    message = f"a cost budget covers this call, but the fee for its {tool} tool has no price"
    return Rejected("UNMETERED_CALL", message, remedy=remedy)


def unaffordable_fallback(model: str) -> Rejected:
    message = f"a budget has nothing left for the fallback model {model!r}"
    return Rejected("BUDGET_EXCEEDED", message, remedy="remove the fallback, or raise the budget")


def explain_rejection(error: Rejected, quote: Quote, limit: str) -> Rejected:
    """Give a rejection the remedy that suits an LLM call."""
    plan = quote.plan
    if error.code == "UNPRICED_MODEL" and plan.hides_cost:
        return unmetered_call(limit, plan.model)
    if error.code == "UNPRICED_MODEL" and plan.model and (pricing := quote.pricing()):
        if not list_provider(pricing):
            remedy = f"for list prices, run `raftalloc price import {shlex.quote(limit)}` instead"
        elif loader.source is None:
            command = shlex.join(("raftalloc", "price", "import", limit, plan.model))
            remedy = f"for list prices, install raftalloc[llm] here or run `{command}` instead"
        else:
            command = shlex.join(("raftalloc", "price", "import", limit, f"{plan.model}=MODEL"))
            remedy = f"to borrow a listed model's prices, run `{command}` instead"
        return _with_remedy(error, f"{error.remedy}; {remedy}")
    if error.code == "BUDGET_EXCEEDED" and (fitting := _fitting_limit(error, quote)):
        name, value = plan.limit
        remedy = (
            f"{name}={value} is held in full, so lower it to {fitting} or less, or {error.remedy}"
        )
        return _with_remedy(error, remedy)
    if isinstance(error, RateLimited) and error.field in ("tokens", "output_tokens"):
        name, value = plan.limit
        if value and plan.counting.reserves_output:
            remedy = f"{name}={value} counts in full, so lower it or raise the rate limit"
            return _with_remedy(error, remedy)
    return error


def _fitting_limit(error: Rejected, quote: Quote) -> int:
    """Return an output limit with which the call would fit the balance, or 0."""
    amounts = {name.partition(".")[0]: amount for name, amount in error.numbers.items()}
    needed = amounts.get("asked_time", 0)
    left = amounts.get("left_time", 0)
    prompt, output = quote.forecast.typical
    if not (quote.plan.limit[1] and needed and output):
        return 0
    # No provider charges more for an input token than for an output token.
    fitting = (prompt + output) * left // needed - prompt
    return max(0, fitting * quote.plan.limit[1] // output)


def _with_remedy(error: Rejected, remedy: str) -> Rejected:
    changed = copy.copy(error)  # Other waiters share the original.
    changed.remedy = remedy
    return changed
