"""Give each call its own cost: the provider's figure, or else the list price.

This module works without genai-prices, which `list_prices` loads when a call first needs it.
"""

import functools
import importlib
import math
from typing import TYPE_CHECKING, Final

from raftalloc import TokenUsage
from raftalloc.integrations.llm.billable import NANOS_PER_DOLLAR, Counts, Details
from raftalloc.integrations.llm.payload import JsonObject, as_object
from raftalloc.values.rates import COUNT_MAX

if TYPE_CHECKING:
    from types import ModuleType

    from raftalloc.api.v1.throttle_pb2 import CallPricing
    from raftalloc.integrations.llm.hosted_tools import HostedTools

PLAUSIBLE_NANOS: Final = 5 * NANOS_PER_DOLLAR
PLAUSIBLE_FACTOR: Final = 20
"""A reported cost is absurd if it exceeds both `PLAUSIBLE_NANOS` and this multiple of the list price."""

# Other providers' cost fields may be in credits or another currency.
_REPORT_DOLLARS: Final = ("openrouter", "perplexity", "x-ai")
# A high price for an unlisted model, until its provider reports the cost.
_STAND_IN_INPUT_NANOS: Final = 5_000
_STAND_IN_OUTPUT_NANOS: Final = 25_000
_TICKS_PER_DOLLAR: Final = 10**10


@functools.cache
def load_list_prices() -> ModuleType | None:
    """Import the price data, which takes a second. Return None without the `llm` extra."""
    try:
        return importlib.import_module("raftalloc.integrations.llm.list_prices")
    except ImportError:
        return None


def bill(
    counts: Counts, details: Details, model: str, pricing: CallPricing | None, *, is_exact: bool
) -> TokenUsage:
    """Return a call's usage, with its cost if the cluster takes one and it can be found."""
    source = load_list_prices() if pricing and pricing.list_provider else None
    if pricing and source:
        names = (pricing.list_model,) if pricing.list_model else (details.model, model)
        listed = source.list_cost(
            pricing.list_provider, names, counts, details, with_request=not pricing.requests_priced
        )
        if pricing.list_provider in _REPORT_DOLLARS:
            listed = _prefer_reported(listed, counts, details.usage)
        if listed is not None:
            nanos, is_complete = listed
            is_exact &= is_complete and nanos <= COUNT_MAX
            return TokenUsage(*counts, estimated=not is_exact, cost_nanos=min(nanos, COUNT_MAX))
    return TokenUsage(*counts, estimated=not (is_exact and details.fits_flat_prices))


def find_unpriced_tool(tools: HostedTools, pricing: CallPricing) -> str:
    """Return the name of a tool whose fee `bill` could not charge, or an empty string."""
    provider = pricing.list_provider
    source = load_list_prices() if provider else None
    for name, unit in tools.fees:
        if not (source and (provider in _REPORT_DOLLARS or source.lists_fee(provider, unit))):
            return name
    return ""


def _prefer_reported(
    listed: tuple[int, bool] | None, counts: Counts, usage: JsonObject
) -> tuple[int, bool]:
    prompt = sum(counts) - counts.output
    stand_in = prompt * _STAND_IN_INPUT_NANOS + counts.output * _STAND_IN_OUTPUT_NANOS
    nanos, is_complete = listed or (stand_in, False)
    dollars = _reported_dollars(usage)
    if dollars is None:
        return nanos, is_complete
    if not 0 <= dollars * NANOS_PER_DOLLAR <= max(PLAUSIBLE_NANOS, PLAUSIBLE_FACTOR * nanos):
        return nanos, False
    return round(dollars * NANOS_PER_DOLLAR), True


def _reported_dollars(usage: JsonObject) -> float | None:
    """Return the provider's figure, which is NaN if it is malformed, or None without one."""
    if (ticks := usage.get("cost_in_usd_ticks")) is not None:
        return _amount(ticks) / _TICKS_PER_DOLLAR
    cost = usage.get("cost")
    if cost is None:
        return None
    if isinstance(cost, dict):
        return _amount(cost.get("total_cost"))
    if usage.get("is_byok") is True:  # The cost is only the gateway's fee.
        upstream = as_object(usage.get("cost_details")).get("upstream_inference_cost")
        return _amount(cost) + _amount(upstream)
    return _amount(cost)


def _amount(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        return math.nan
    return value if 0 <= value < 1e18 else math.nan
