"""Hold and bill a call that names fallback models, any of which may answer it."""

import dataclasses
import math
import re
from typing import TYPE_CHECKING, Final

from raftalloc import TokenUsage
from raftalloc.client.throttle.bill import of_usage, weigh
from raftalloc.client.throttle.pricing.billable import Counts
from raftalloc.client.throttle.pricing.calls import counts_of
from raftalloc.integrations.llm.endpoints import printable_name
from raftalloc.values.rates import COUNT_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.api.v1.throttle_pb2 import CallPricing
    from raftalloc.client.throttle.other_model import OtherModel
    from raftalloc.client.throttle.permit import Permit

# A response may add or drop a gateway's prefix, a version and a variant.
_DECORATION: Final = re.compile(
    r"^.*/|([-@](latest|\d{4}-\d\d-\d\d|\d{8}|\d{3,4}))?(:[a-z]+|\[\w+\])?$"
)


def find_answering(
    answered: str, requested: str, fallbacks: Sequence[OtherModel]
) -> OtherModel | None:
    """Return the fallback that a response names, or None if it may name the requested model."""
    answered = printable_name(answered)
    for spell in (str, _undecorated):
        if spell(answered) == spell(requested):
            return None
        if found := [each for each in fallbacks if spell(each.model) == spell(answered)]:
            return found[0]
    return None


def has_price(
    usage: TokenUsage, pricing: CallPricing | None, requested: CallPricing | None
) -> bool:
    """Check that a fallback's usage would not escape a budget for lack of a price."""
    if pricing is None:
        return False
    if usage.cost_nanos is not None or pricing.own_dimensions or not pricing.cost_budgeted:
        return True
    spent = _spending(usage, pricing, requests=0)
    expected = _spending(TokenUsage(1, 1), requested, requests=0)
    carries_cost = {each.budget for each in pricing.balances if each.weights.cost_nanos}
    return all(
        amount or not (expected.get(key) or key in carries_cost) for key, amount in spent.items()
    )


def cover(
    held: TokenUsage,
    pricing: CallPricing | None,
    others: Iterable[tuple[TokenUsage, CallPricing | None]],
) -> TokenUsage:
    """Raise a hold until it spends as much of each budget as that of the dearest fallback would."""
    spent = _spending(held, pricing)
    per_nano = (
        {each.budget: each.weights.cost_nanos for each in pricing.balances} if pricing else {}
    )
    factor = 1.0
    nanos = 0
    for other in others:
        for key, amount in _spending(*other).items():
            if held.cost_nanos is not None and per_nano.get(key):
                nanos = max(nanos, (amount - spent[key]) // per_nano[key])
            elif spent.get(key):
                factor = max(factor, amount / spent[key])
    if held.cost_nanos is not None:
        return dataclasses.replace(held, cost_nanos=min(held.cost_nanos + nanos, COUNT_MAX))
    counts = Counts(*(min(math.ceil(count * factor), COUNT_MAX) for count in counts_of(held)))
    return TokenUsage(*counts, estimated=held.estimated)


def find_unaffordable(permit: Permit, pricing: CallPricing, fallbacks: Sequence[OtherModel]) -> str:
    """Return a fallback that would spend an empty budget, which admits the requested model as free."""
    unspent = {each.budget for each in pricing.balances if not each.weights.ListFields()}
    for fallback in fallbacks if unspent else ():
        if not (own := fallback.pricing()):
            continue
        latest = own if fallback.has_later_balances(permit) else pricing
        empty = unspent & {each.budget for each in latest.balances if not each.left}
        if any(each.budget in empty and each.weights.ListFields() for each in own.balances):
            return fallback.model
    return ""


def _undecorated(model: str) -> str:
    return _DECORATION.sub("", model.lower())


def _spending(usage: TokenUsage, pricing: CallPricing | None, requests: int = 1) -> dict[str, int]:
    """Return what a call spends of each budget, by the budget's key."""
    bill = of_usage(requests, usage)
    return {each.budget: weigh(bill, each.weights) for each in pricing.balances} if pricing else {}
