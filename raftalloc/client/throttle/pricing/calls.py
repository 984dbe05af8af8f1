"""Give each call its own cost: a stated figure, or else the list price.

The cluster prices the kinds of token for which a model has its own price, so the cost leaves those out.
It also applies any discount. Nothing here does I/O: see `loader`.
"""

import dataclasses
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from raftalloc.client.throttle.pricing.billable import (
    NANOS_PER_DOLLAR,
    NO_TOKENS,
    WEB_SEARCHES,
    Counts,
    Details,
    always_searches,
)
from raftalloc.client.throttle.pricing.loader import loader
from raftalloc.client.throttle.usage import TokenUsage
from raftalloc.values.rates import COUNT_MAX

if TYPE_CHECKING:
    from raftalloc.api.v1.throttle_pb2 import CallPricing

PLAUSIBLE_NANOS: Final = 5 * NANOS_PER_DOLLAR
PLAUSIBLE_FACTOR: Final = 20
"""A reported cost is absurd if it exceeds both `PLAUSIBLE_NANOS` and this multiple of the list price."""

# Other providers' cost fields may be in credits or another currency.
_REPORT_DOLLARS: Final = ("openrouter", "perplexity", "x-ai")
# A high price for an unlisted model, until its provider reports the cost.
_STAND_IN_INPUT_NANOS: Final = 5_000
_STAND_IN_OUTPUT_NANOS: Final = 25_000
_TICKS_PER_DOLLAR: Final = 10**10


type _Cost = tuple[int, bool]
"""Nanos, and whether they are all that the provider charges."""


@dataclasses.dataclass(frozen=True, slots=True)
class PricedUsage(TokenUsage):
    """A usage whose `cost_nanos` is ready for the cluster. That leaves out the tokens in `own`."""

    own: Counts = NO_TOKENS


def list_provider(pricing: CallPricing | None) -> str:
    """Return the provider whose list prices the cluster wants calls to carry, or an empty string."""
    return pricing.list_provider or pricing.rest_provider if pricing else ""


def price_call(
    counts: Counts, details: Details, model: str, pricing: CallPricing | None, *, is_exact: bool
) -> TokenUsage:
    """Return a call's usage, with its cost if the cluster takes one and it can be found."""
    if pricing is None or not (provider := list_provider(pricing)):
        return TokenUsage(*counts, estimated=not (is_exact and details.fits_flat_prices))
    source = loader.source
    names = (pricing.list_model,) if pricing.list_model else (details.model, model)
    with_request = not pricing.requests_priced

    def at_list(without: frozenset[str]) -> _Cost | None:
        if source is None:
            return None
        cost: _Cost | None = source.list_cost(
            provider, names, counts, details, with_request=with_request, without=without
        )
        return cost

    kinds = _own_kinds(pricing)
    own = _own_tokens(counts, details, kinds)
    is_all_own = any(own) and own == counts
    cost = rest = at_list(kinds)
    if not is_all_own and (
        details.cost_nanos is not None or (source and provider in _REPORT_DOLLARS)
    ):
        whole = at_list(frozenset()) if any(own) else rest
        stated, is_sound = _stated_cost(details, (whole or _stand_in(counts))[0])
        if stated is None:
            has_flat_prices = pricing.prices.input_tokens and pricing.prices.output_tokens
            if not (rest or (is_exact and has_flat_prices)):
                cost = _stand_in(counts.less(own))
            is_exact &= is_sound
        elif whole and rest:
            cost = max(0, stated - (whole[0] - rest[0])), True
        else:  # The cluster takes the own kinds off, if it has their flat price.
            cost = stated, not any(own)
            own = NO_TOKENS
    if cost is None:
        is_exact &= details.fits_flat_prices and (bool(source) or own == counts)
        return TokenUsage(*counts, estimated=not is_exact)
    nanos, is_complete = cost
    is_exact &= is_complete and nanos <= COUNT_MAX
    if any(own):
        # An own price is flat, and the cluster also weighs another model's tokens of its kind.
        is_exact &= details.has_flat_tokens and own == counts.only(kinds)
    return PricedUsage(*counts, estimated=not is_exact, cost_nanos=min(nanos, COUNT_MAX), own=own)


def price_usage(
    usage: TokenUsage, requests: int, model: str, pricing: CallPricing | None
) -> TokenUsage:
    """Price a usage that a program states, unless it is priced already or has nothing to price."""
    counts = counts_of(usage)
    if isinstance(usage, PricedUsage) or not (any(counts) or usage.cost_nanos):
        return usage
    details = Details(requests=max(1, requests), cost_nanos=usage.cost_nanos)
    if counts.output and always_searches(model):
        details.units[WEB_SEARCHES] = details.requests
        details.has_unpriced_part = True
    return price_call(counts, details, model, pricing, is_exact=not usage.estimated)


def counts_of(usage: TokenUsage) -> Counts:
    return Counts(
        usage.input, usage.output, usage.cache_read, usage.cache_write, usage.cache_write_1h
    )


def charges_fee(pricing: CallPricing, unit: str) -> bool:
    """Check whether `price_call` charges a hosted tool's unit."""
    provider = list_provider(pricing)
    if not (provider and loader.source):
        return False
    # Own prices for all of a call's tokens replace the provider's figure.
    is_reported = provider in _REPORT_DOLLARS and not {"input", "output"} <= _own_kinds(pricing)
    return is_reported or bool(loader.source.lists_fee(provider, unit))


def _own_kinds(pricing: CallPricing) -> frozenset[str]:
    """Return the fields of `Counts` for which the model has its own price."""
    return frozenset(each.removesuffix("_tokens") for each in pricing.own_dimensions)


def _own_tokens(counts: Counts, details: Details, kinds: frozenset[str]) -> Counts:
    if not kinds:
        return NO_TOKENS
    for part in details.parts:
        if part.model:
            counts = counts.less(part.counts)
    return counts.only(kinds)


def _stand_in(counts: Counts) -> _Cost:
    return counts.prompt * _STAND_IN_INPUT_NANOS + counts.output * _STAND_IN_OUTPUT_NANOS, False


def _stated_cost(details: Details, expected: int) -> tuple[int | None, bool]:
    """Return the program's or the provider's figure, if any. The flag is false for one that was ignored."""
    if details.cost_nanos is not None:
        return details.cost_nanos, True
    dollars = _reported_dollars(details.usage)
    if dollars is None:
        return None, True
    if not 0 <= dollars * NANOS_PER_DOLLAR <= max(PLAUSIBLE_NANOS, PLAUSIBLE_FACTOR * expected):
        return None, False
    return round(dollars * NANOS_PER_DOLLAR), True


def _reported_dollars(usage: Mapping[str, Any]) -> float | None:
    """Return the provider's figure, which is NaN if it is malformed, or None without one."""
    if (ticks := usage.get("cost_in_usd_ticks")) is not None:
        return _amount(ticks) / _TICKS_PER_DOLLAR
    cost = usage.get("cost")
    if cost is None:
        return None
    if isinstance(cost, dict):
        return _amount(cost.get("total_cost"))
    if usage.get("is_byok") is True:  # The cost is only the gateway's fee.
        parts = usage.get("cost_details")
        upstream = parts.get("upstream_inference_cost") if isinstance(parts, dict) else None
        return _amount(cost) + _amount(upstream)
    return _amount(cost)


def _amount(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        return math.nan
    return value if 0 <= value < 1e18 else math.nan
