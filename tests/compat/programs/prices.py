"""Programs that set prices and read bills. A million tokens cost their price."""

import json

from raftalloc import TokenUsage
from tests.compat.programs.neighbour import RIVAL
from tests.compat.programs.support import bill, command, gives, spent, use_tokens

MILLION = 1_000_000


def set_price(manager, price, **options):
    manager.update_prices(token_rates={"llm": {"input_tokens": price}}, **options)


def use_a_million(manager, team="research"):
    manager.set_rate_limit("llm", requests="600/min")
    use_tokens(manager, team, input_tokens=MILLION)


def cost_of_cached_tokens(manager, prices):
    """Return their cost in a budget and in the bill."""
    manager.set_rate_limit("llm", requests="600/min")
    manager.update_prices(token_rates={"llm": prices})
    manager.set_quota("research", budgets={"cost": "50/month"})
    use_tokens(manager, usage=TokenUsage(cache_read=MILLION))
    return spent(manager), bill(manager)


@gives([1, 1], embedded=True, heavy=True)
def cache_price_of_a_model_applies(manager):
    return cost_of_cached_tokens(manager, {"large": {"input_tokens": 10, "cache_read_tokens": 1}})


@gives([2, 2], embedded=True, heavy=True)
def cache_price_of_a_provider_applies(manager):
    return cost_of_cached_tokens(manager, {"cache_read_tokens": 2, "large": {"input_tokens": 10}})


@gives([0, 0], embedded=True)
def cache_price_of_zero_applies(manager):
    return cost_of_cached_tokens(manager, {"input_tokens": 10, "cache_read_tokens": 0})


@gives([0, 2], embedded=True, heavy=True, only_alone=True)
def first_price_prices_the_past(manager):
    use_a_million(manager)
    unpriced = bill(manager)
    set_price(manager, 2)
    return unpriced, bill(manager)


@gives([2, 22], embedded=True)
def changed_price_applies_from_now(manager):
    set_price(manager, 2)
    use_a_million(manager)
    set_price(manager, 20)
    past = bill(manager)
    use_a_million(manager)
    return past, bill(manager)


@gives({"bill": 2, "budget": 20}, embedded=True)
def dated_price_corrects_the_bill(manager):
    set_price(manager, 20)
    manager.set_quota("research", budgets={"cost": "50/month"})
    use_a_million(manager)
    set_price(manager, 2, effective="2020-01-01T00:00:00Z")
    return {"bill": bill(manager), "budget": spent(manager)}


@gives([1_546_300_800_000, 1_580_511_600_000], embedded=True)
def date_with_a_zone_outlasts_a_change_of_the_billing_zone(manager):
    """The second price starts on 2020-01-31 at 23:00 UTC."""
    set_price(manager, 2, effective="2019-01-01T00:00:00Z")
    set_price(manager, 3, effective="2020-02-01 00:00 Europe/Berlin")
    manager.update_prices(timezone="Asia/Tokyo")
    return sorted(price.effective_ms for price in manager.get_prices().token_rates)


@gives("InvalidRequest", embedded=True, heavy=True)
def billed_currency_is_fixed(manager):
    set_price(manager, 2, currency="USD")
    use_a_million(manager)
    manager.update_prices(currency="EUR")
    return manager.analyze_cost().currency, bill(manager)


@gives(["EUR", 2], embedded=True, heavy=True)
def dated_currency_relabels_the_bill(manager):
    set_price(manager, 2, currency="USD")
    use_a_million(manager)
    manager.update_prices(currency="EUR", effective="2020-01-01")
    return manager.analyze_cost().currency, bill(manager)


@gives(2, embedded=True, heavy=True)
def removed_price_keeps_its_bill(manager):
    set_price(manager, 2)
    use_a_million(manager)
    manager.set_prices({"disk": 0.05})
    return bill(manager)


@gives(0, embedded=True, heavy=True)
def late_price_leaves_the_past(manager):
    manager.update_prices({"disk": 1})
    use_a_million(manager)
    set_price(manager, 2)
    return bill(manager)


@gives({"teams": {"speech": 4, "vision": 2}, "total": 6}, embedded=True, heavy=True)
def moved_quota_leaves_its_past_with_the_old_team(manager):
    set_price(manager, 2)
    for team in ("vision", "speech"):
        manager.set_quota(team)
    manager.set_quota("labeling", parent="vision")
    use_a_million(manager, "labeling")
    manager.set_quota("labeling", parent="speech")
    for _ in range(2):
        use_tokens(manager, "labeling", input_tokens=MILLION)
    groups = manager.analyze_cost(by="team").groups
    teams = {each.group: each.total for each in groups if each.group != RIVAL}
    return {"teams": teams, "total": bill(manager)}


@gives("unchanged", heavy=True)
def repeated_import_adds_no_prices(manager):
    def import_prices():
        command("price import nightly gpt-4o --provider openai")
        return json.loads(command("price list --json"))

    first = import_prices()
    return "unchanged" if "gpt-4o" in str(first) and import_prices() == first else "changed"
