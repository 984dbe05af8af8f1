"""Budgets and prices for core tests, written as an operator would write them."""

from raftalloc.api.v1.quotas_pb2 import ApplyQuotasRequest
from raftalloc.client.model.prices import build_price_list
from raftalloc.client.model.quotas import parse_quota_node
from raftalloc.core.model.quotas.periods import budget_unit
from raftalloc.server.convert.costs import parse_price_list, to_set_prices
from raftalloc.server.convert.quotas import parse_apply_quotas


def set_quota(name, **settings):
    return parse_apply_quotas(ApplyQuotasRequest(nodes=[parse_quota_node(name, settings)]))


def set_prices(rates, token_rates=None, *changes):
    """Each change is (effective time, rates, token rates)."""
    prices = build_price_list(rates, token_rates or {}, "USD")
    for at_ms, *tables in changes:
        prices.MergeFrom(build_price_list(*tables, "", at_ms))
    return to_set_prices(parse_price_list(prices))


def spent(state, quota, workflow=""):
    """Return the spending on each budget in display units, rounded to four decimals."""
    return [
        round(each.spent_at(state.now_ms) / 1000 / budget_unit(each.budget.kind)[0], 4)
        for each in state.budgets.stored(state.quotas.row(quota), workflow)
    ]
