"""Express a limiter's error as an HTTP response that the SDKs show and do not retry.

If the error were raised, an SDK would retry it and then report a connection error.
"""

from __future__ import annotations

import copy
import math
import shlex
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.errors import OutcomeUnknown, RaftallocError, RateLimited, Rejected, Unavailable
from raftalloc.integrations.llm.pricing import load_list_prices

if TYPE_CHECKING:
    from raftalloc.integrations.llm.call import Quote
    from raftalloc.integrations.llm.payload import JsonObject

NO_RETRY: Final = {"x-should-retry": "false"}


class ErrorResponse(NamedTuple):
    """A response in the error format of both providers."""

    status: int
    headers: dict[str, str]
    body: JsonObject


def error_response(error: RaftallocError) -> ErrorResponse:
    # A spent budget is not a 429, because frameworks retry that whatever the headers say.
    status = 503 if isinstance(error, Unavailable | OutcomeUnknown) else 400
    headers = dict(NO_RETRY)
    code = error.code if isinstance(error, Rejected) else type(error).__name__
    # The SDKs display only the message, and it must not be mistaken for the provider's.
    message = f"raftalloc {code}: {error}"
    if isinstance(error, Rejected) and error.remedy not in message:
        message += f"; {error.remedy}"
    if isinstance(error, RateLimited):
        status = 429
        if error.retry_after:
            headers["retry-after"] = str(math.ceil(error.retry_after))
    details = {"type": "raftalloc_error", "code": code, "message": message}
    return ErrorResponse(status, headers, {"type": "error", "error": details})


def unmetered_call(limit: str, model: str) -> Rejected:
    arguments = [f"{limit}:requests=PRICE", *(("--model", model) if model else ())]
    remedy = f"to charge it by the request, run `raftalloc price set {shlex.join(arguments)}`, per million"
    message = "a cost budget covers this call, but its response would not report what it used"
    return Rejected("UNMETERED_CALL", message, remedy=remedy)


def explain_rejection(error: Rejected, quote: Quote, limit: str) -> Rejected:
    """Give a budget's rejection the remedy that suits an LLM call."""
    plan = quote.plan
    if error.code == "UNPRICED_MODEL" and plan.hides_cost:
        return unmetered_call(limit, plan.model)
    if error.code == "UNPRICED_MODEL" and plan.model and (pricing := quote.pricing()):
        if not pricing.list_provider:
            remedy = f"for list prices, run `raftalloc price import {shlex.quote(limit)}` instead"
        elif load_list_prices() is None:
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
