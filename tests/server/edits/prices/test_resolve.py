"""When an edited price takes effect."""

from dataclasses import replace

import pytest

from raftalloc.api.v1.analytics_pb2 import PriceImport, PricePatch
from raftalloc.client.model.prices import (
    add_deletion,
    all_prices,
    build_price_list,
    to_price_list,
    to_price_patch,
)
from raftalloc.core.model.accounting.costs import NO_PRICES, TOKEN_PRICES_MAX
from raftalloc.core.model.accounting.price_history import all_entries, zone_at
from raftalloc.core.model.accounting.pricing import PriceTable
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.server.convert import costs
from raftalloc.server.edits.prices import imports
from raftalloc.server.edits.prices.resolve import resolve_prices

DAY_MS = 86_400_000
WEEK_MS = 7 * DAY_MS
NOW_MS = 3000 * WEEK_MS + 123


def prices(table, effective_ms=0):
    """Build prices from resources, and from the provider `llm`."""
    rates = {kind: price for kind, price in table.items() if kind != "llm"}
    return all_prices(build_price_list(rates, {"llm": table.get("llm", {})}, "", effective_ms))


def edit(stored, given=(), now_ms=NOW_MS, *, has_usage=True, **fields):
    patch = to_price_patch(to_price_list(given, "", ""))
    patch.MergeFrom(PricePatch(**fields))
    return apply(stored, patch, now_ms, has_usage=has_usage)


def apply(stored, patch, now_ms, *, has_usage=True):
    result = resolve_prices(patch, stored, now_ms, has_usage=has_usage, has_layers=True).prices
    costs.to_set_prices(result)  # The cluster must accept the list.
    return replace(result, has_layers=True)


def first(given):
    return edit(NO_PRICES, given)


def delete(stored, table, now_ms, effective_ms=0):
    patch = PricePatch()
    for price in prices(table):
        add_deletion(patch, price, effective_ms)
    return apply(stored, patch, now_ms)


def run_import(stored, by_model, now_ms, **fields):
    rates = prices({"llm": by_model})
    message = PriceImport(limit="llm", provider="openai", token_rates=rates, **fields)
    return edit(stored, now_ms=now_ms, imported=message)


def history(stored):
    """Return the date and amount of each entry, with None for an end."""
    entries = all_entries(stored)
    return [(each.effective_ms, None if each.is_ended else each.picos / 1e12) for each in entries]


def of_model(stored, at_ms, model="m"):
    return PriceTable(stored, at_ms).calls.of_model("llm", model)


@pytest.mark.parametrize(
    "given",
    [{"cpu": 2}, {"gpu": 2}, {"cpu": {"spot": 2}}, {"llm": {"m": {"input_tokens": 2}}}],
    ids=str,
)
def test_only_the_very_first_prices_cover_the_past(given):
    assert history(first(prices(given))) == [(0, 2)]
    stored = edit(first(prices({"cpu": 1})), prices(given))
    assert history(stored) == [(0, 1), (NOW_MS, 2)]
    assert edit(stored, prices(given), NOW_MS + WEEK_MS) == stored


def test_cluster_whose_prices_have_all_ended_gets_no_first_prices_again():
    stored = delete(first(prices({"cpu": 1})), {"cpu": 0}, NOW_MS)
    stored = edit(stored, prices({"gpu": 2}), NOW_MS + 5)
    assert history(stored) == [(0, 1), (NOW_MS, None), (NOW_MS + 5, 2)]


def test_new_name_needs_no_date_before_any_usage():
    stored = edit(first(prices({"cpu": 1})), prices({"gpu": 2}), has_usage=False)
    assert history(stored) == [(0, 1), (0, 2)]


def test_a_past_date_corrects_an_undated_change_and_keeps_the_dated_ones():
    dated = first(
        prices({"gpu": 2}) + prices({"gpu": 3}, 2999 * WEEK_MS) + prices({"gpu": 4}, 3001 * WEEK_MS)
    )
    mistyped = edit(dated, prices({"gpu": 55}))
    corrected = edit(mistyped, prices({"gpu": 5.5}, 2998 * WEEK_MS), NOW_MS + 5000)
    assert history(corrected) == sorted([*history(dated), (2998 * WEEK_MS, 5.5)])


@pytest.mark.parametrize(
    ("price", "at_ms", "expected"),
    [(3, WEEK_MS, [3]), (2, WEEK_MS, [2]), (4, NOW_MS, [2, 4, 30])],
)
def test_a_correction_at_the_date_of_an_entry(price, at_ms, expected):
    stored = edit(first(prices({"cpu": 2}, WEEK_MS)), prices({"cpu": 20}))
    stored = edit(stored, prices({"cpu": 30}), NOW_MS + 1000)
    for _ in range(2):
        stored = edit(stored, prices({"cpu": price}, at_ms), NOW_MS + 2000)
        assert [amount for _, amount in history(stored)] == expected


def test_deletion_with_a_date_removes_that_entry_or_else_ends_the_price():
    later_ms = NOW_MS + WEEK_MS
    stored = first(prices({"cpu": 1}) + prices({"cpu": 2}, later_ms))
    assert history(delete(stored, {"cpu": 0}, NOW_MS)) == [(0, 1), (NOW_MS, None)]
    stored = delete(stored, {"cpu": 0}, NOW_MS, later_ms)
    assert history(stored) == [(0, 1)]
    assert history(delete(stored, {"cpu": 0}, NOW_MS, later_ms)) == [(0, 1), (later_ms, None)]
    with pytest.raises(Rejected, match="gpu' has no price"):
        delete(stored, {"gpu": 0}, NOW_MS)


def test_pruning_by_the_previous_release_deletes_no_past_entry():
    stored = edit(first(prices({"cpu": 1, "gpu": 2})), prices({"gpu": 3}))
    omitted = prices({"gpu": 0}) + prices({"gpu": 0}, NOW_MS)
    fields = {"from_file": True, "deleted_rates": omitted, "currency": ""}
    pruned = edit(replace(stored, currency="EUR"), prices({"cpu": 1}), NOW_MS + 5, **fields)
    assert history(pruned) == [*history(stored), (NOW_MS + 5, None)]
    assert pruned.currency == "EUR"


@pytest.mark.parametrize("drift", ["tokens", "input_tokens", "output_tokens"])
def test_a_file_restores_a_total_and_the_part_that_follows_it(drift):
    file = prices({"llm": {"tokens": 2}}) + prices({"llm": {"output_tokens": 3}}, WEEK_MS)
    stored = edit(first(file), prices({"llm": {drift: 99}}))
    restored = edit(stored, file, NOW_MS + 10, from_file=True)
    for at_ms, expected in ((NOW_MS + 9, stored), (NOW_MS + 20, first(file))):
        assert of_model(restored, at_ms) == of_model(expected, at_ms)
    assert edit(restored, file, NOW_MS + 20, from_file=True) == restored


def test_a_total_and_its_part_cannot_share_a_date():
    """Such a list could be neither exported nor compared with a file."""
    total, part = {"llm": {"tokens": 5}}, {"llm": {"input_tokens": 1}}
    stored = edit(NO_PRICES, prices(total, WEEK_MS))
    with pytest.raises(InvalidRequest, match="price delete NAME --effective DATE"):
        edit(stored, prices(part, WEEK_MS))
    corrected = edit(delete(stored, total, NOW_MS, WEEK_MS), prices(part, WEEK_MS))
    assert history(corrected) == [(WEEK_MS, 1)]


def test_zones_form_a_history():
    stored = edit(NO_PRICES, timezone="Asia/Tokyo")
    stored = edit(stored, now_ms=NOW_MS + 9, timezone="Europe/Berlin", effective_ms=NOW_MS + 20)
    stored = edit(stored, now_ms=NOW_MS + 10, timezone="Asia/Tokyo")
    zones = [zone_at(stored, NOW_MS + offset) for offset in (-1, 0, 19, 20)]
    assert zones == ["", "Asia/Tokyo", "Asia/Tokyo", "Europe/Berlin"]


def test_an_import_by_name_takes_over_from_the_operators_prices_from_now():
    own = first(prices({"llm": {"m": {"tokens": 9, "requests": 5}}}))
    listed = {"m": {"input_tokens": 1, "output_tokens": 2}}
    stored = run_import(own, listed, NOW_MS, lenders={"m": "m"})
    assert of_model(stored, NOW_MS - 1) == of_model(own, NOW_MS)
    after = of_model(stored, NOW_MS)
    assert (after.source, after.own) == ("openai", ())
    assert after.stated == {"input_tokens": 10**6, "output_tokens": 2 * 10**6}
    assert run_import(stored, listed, NOW_MS + WEEK_MS, lenders={"m": "m"}) == stored


def test_an_export_by_the_previous_release_does_not_make_a_deleted_price_free():
    own = {"llm": {"m": {"input_tokens": 9}}}
    stored = delete(first(prices(own)), own, NOW_MS)
    exported = prices(own) + prices({"llm": {"m": {"input_tokens": 0}}}, NOW_MS)
    assert edit(stored, exported, NOW_MS + 5, from_file=True) == stored


def test_an_import_by_the_previous_release_keeps_the_names_of_a_model():
    listed = {"m": {"input_tokens": 1}}
    stored = run_import(NO_PRICES, listed, NOW_MS, patterns={"m": "^m"})
    stored = edit(stored, prices({"llm": {"m": {"input_tokens": 9}}}), NOW_MS + 10)
    stored = run_import(stored, listed, NOW_MS + 20)
    assert of_model(stored, NOW_MS + 20, "m-2027").own == ("input_tokens",)


def test_an_import_ends_a_flat_price_that_the_list_has_dropped():
    stored = run_import(NO_PRICES, {"m": {"input_tokens": 4, "cache_read_tokens": 1}}, NOW_MS)
    stored = run_import(stored, {"m": {"input_tokens": 4}}, NOW_MS + 10)
    assert "cache_read_tokens" in of_model(stored, NOW_MS + 9).stated
    assert "cache_read_tokens" not in of_model(stored, NOW_MS + 10).stated


def test_deleting_an_own_price_returns_to_the_latest_list_price():
    stored = run_import(NO_PRICES, {"m": {"input_tokens": 1}}, NOW_MS)
    own = {"llm": {"m": {"input_tokens": 9}}}
    stored = edit(stored, prices(own), NOW_MS + 10)
    stored = run_import(stored, {"m": {"input_tokens": 2}}, NOW_MS + 20)
    stored = delete(stored, own, NOW_MS + 30)
    billed = [of_model(stored, NOW_MS + each).stated["input_tokens"] for each in (0, 10, 20, 30)]
    assert billed == [10**6, 9 * 10**6, 9 * 10**6, 2 * 10**6]


@pytest.mark.parametrize("days", [21, pytest.param(3 * 365, marks=pytest.mark.heavy)])
@pytest.mark.timeout(900)
def test_daily_imports_only_add_their_changes(days):
    """Twenty prices change in a week, spread over its days."""
    listed = {f"m{number}": {"input_tokens": 1, "output_tokens": 2} for number in range(250)}
    stored = run_import(first(prices({"cpu": 1})), listed, NOW_MS)
    size = len(stored.token_prices)
    changes = 0
    for day in range(1, days + 1):
        while changes < day * 20 // 7:
            changes += 1
            listed[f"m{changes % 250}"]["input_tokens"] = 1 + changes
        before = set(stored.token_prices)
        stored = run_import(stored, listed, NOW_MS + day * DAY_MS)
        assert before <= set(stored.token_prices)
        assert {each.effective_ms for each in set(stored.token_prices) - before} == {
            NOW_MS + day * DAY_MS
        }
    assert len(stored.token_prices) == size + changes < TOKEN_PRICES_MAX // 2
    assert len(costs.pack_prices(stored)) < 300_000


def test_import_into_a_nearly_full_list_keeps_the_old_flat_copy(monkeypatch):
    monkeypatch.setattr(imports, "IMPORTS_FILL_MAX", 2)
    stored = run_import(NO_PRICES, {"m": {"input_tokens": 1}}, NOW_MS)
    assert run_import(stored, {"m": {"input_tokens": 2}}, NOW_MS + 9) == stored


def test_a_full_list_names_the_remedy():
    dated = [each for week in range(1, 1001) for each in prices({"cpu": week}, week * WEEK_MS)]
    with pytest.raises(InvalidRequest, match="price delete NAME --effective DATE"):
        edit(first(dated), prices({"cpu": 0.5}))


@pytest.mark.parametrize("pattern", ["(", "a" * 4001, ""])
def test_invalid_pattern_is_refused(pattern):
    with pytest.raises(InvalidRequest, match="patterns"):
        run_import(NO_PRICES, {"m": {"input_tokens": 1}}, NOW_MS, patterns={"m": pattern})


def test_a_list_in_a_file_names_the_first_currency():
    """Otherwise the calls' own costs would count only once USD is named, and then in past bills too."""
    stored = edit(first(prices({"cpu": 1})), prices({"llm": {"list": "openai"}}), from_file=True)
    named = edit(stored, now_ms=NOW_MS + DAY_MS, currency="USD")
    assert of_model(stored, NOW_MS) == of_model(named, NOW_MS)
    assert stored.currency == "USD"
