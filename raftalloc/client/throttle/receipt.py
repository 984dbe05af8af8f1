"""`Receipt`, what one settled call was billed."""

from typing import TYPE_CHECKING, NamedTuple

from raftalloc.client.throttle.bill import Bill, has_cost, split_tokens, weigh

if TYPE_CHECKING:
    from raftalloc.client.throttle.pricing.billable import Counts
    from raftalloc.client.throttle.state import LimiterState


class Receipt(NamedTuple):
    """A call's share of its limiter's bill.

    Attributes:
        quota: The quota that pays, or "" if the cluster has not named it.
        picos: The cost in 10^-12 of the currency, or None without a price.
    """

    limit: str
    model: str
    quota: str
    counts: Counts
    picos: int | None
    is_estimated: bool


def build_receipt(
    state: LimiterState, bill: Bill, is_estimated: bool, is_unmetered: bool = False
) -> Receipt:
    """Weigh a bill with the prices that the cluster applies to it in budgets and reports."""
    pricing = state.meter.pricing
    picos = None if bill else 0
    if bill and pricing and not (is_unmetered and pricing.tokens_priced):
        picos = weigh(bill, pricing.prices)
        if not (picos or pricing.has_prices or has_cost(bill)):
            picos = None
    caller = state.caller
    quota = pricing.quota if pricing else ""
    return Receipt(caller.name, caller.model, quota, split_tokens(bill), picos, is_estimated)
