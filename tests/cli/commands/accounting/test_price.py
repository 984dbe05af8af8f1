"""`raftalloc price set` leaves past bills as they were."""

import json
import re
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
import yaml

from raftalloc import TokenUsage
from raftalloc.errors import ConfigError, InvalidRequest
from raftalloc.runtime.system import SystemClock
from raftalloc.server.convert import costs
from raftalloc.values.times import format_exact_time

pytestmark = pytest.mark.slow

MILLION = 1_000_000


def use(replica, limit="bill", model="", **tokens):
    """Make a call, and return the bill of all calls."""
    replica.set_rate_limit(limit, requests="6000/min")
    replica.rate_limiter(limit).acquire(model=model).settle(usage=TokenUsage(**tokens))
    return replica.analyze_cost().total


def test_currency_is_fixed_once_usage_is_billed_unless_it_is_corrected(cli, replica):
    cli("price set bill:output_tokens=2")
    use(replica, output=MILLION)
    assert cli("price set --currency USD").stderr == "", "naming the first currency is no change"
    assert cli("price set --currency usd").stderr == ""
    assert "--effective DATE" in cli("price set --currency EUR", 2).stderr
    replica.set_prices({}, token_rates={"bill": {"output_tokens": 2}})
    assert replica.analyze_cost().currency == "usd"
    warning = cli("price set --currency EUR --effective 2020-01-01").stderr
    assert "was 2.00 usd, and is now 2.00 EUR" in " ".join(warning.split())


def test_new_price_applies_from_now_and_its_advice_bills_the_past(cli, replica):
    cli("price set cpu=1")
    use(replica, output=MILLION)
    warning = " ".join(cli("price set bill:output_tokens=12 cpu:spot=3").stderr.split())
    assert "set bill:output_tokens again" in warning
    assert "would cost 12.00" in warning
    assert use(replica, output=MILLION) == pytest.approx(12)
    option = re.search(r"`(--effective \S+)`", warning)[1]
    warning = " ".join(cli(f"price set bill:output_tokens=12 {option}").stderr.split())
    assert "was 12.00, and is now 24.00" in warning
    assert replica.analyze_cost().total == pytest.approx(24)


@pytest.mark.parametrize(
    "remove",
    [
        lambda cli, _: cli("price delete bill:output_tokens --model old"),
        lambda _, replica: replica.set_prices({"cpu": 0.05}),
        lambda cli, _: cli("apply --all --prune setup.yaml"),
    ],
    ids=["delete", "set_prices", "prune"],
)
def test_removed_price_ends_now_and_keeps_its_bills(cli, replica, remove):
    Path("setup.yaml").write_text("prices: {timezone: Asia/Tokyo, rates: {cpu: 0.05}}")
    cli("price set bill:output_tokens=20 --model old --currency EUR --timezone Asia/Tokyo")
    use(replica, model="old", output=MILLION)
    remove(cli, replica)
    assert use(replica, model="old", output=MILLION) == pytest.approx(20)
    report = replica.analyze_cost()
    assert (report.currency, report.timezone) == ("EUR", "Asia/Tokyo")
    assert {each.detail: each.amount for each in report.unpriced} == {
        "output_tokens": MILLION,
        "requests": 1,
    }
    assert "ended" in cli("price list").stdout
    Path("export.yaml").write_text(cli("export config").stdout)
    assert "no changes" in cli("apply --all --prune export.yaml").stdout


def test_closed_month_keeps_its_zone(cli, replica):
    def last_month():
        report = replica.analyze_cost(month="last")
        return report.period.from_ms, report.period.until_ms, report.timezone

    use(replica, output=1)
    before = last_month()
    cli("price set --timezone America/Los_Angeles")
    assert last_month() == before
    assert replica.analyze_cost(month="this").period.from_ms == before[1]
    assert replica.analyze_cost(month="this").timezone == "America/Los_Angeles"
    cli("price set --timezone Asia/Tokyo --effective 2020-01-01")
    assert last_month() == (before[0] - 9 * 3_600_000, before[1] - 9 * 3_600_000, "Asia/Tokyo")


def test_discount_lowers_list_prices_from_now_and_no_own_price(cli, replica):
    cli("price import openai gpt-4o gpt-4o-mini")
    cli("price set openai:input_tokens=1 openai:output_tokens=1 --model gpt-4o-mini")
    assert use(replica, "openai", "gpt-4o", input=MILLION) == pytest.approx(2.5)
    assert "15%" in cli("price set --discount openai=15%").stdout
    assert use(replica, "openai", "gpt-4o", input=MILLION) == pytest.approx(2.5 + 2.125)
    assert use(replica, "openai", "gpt-4o-mini", input=MILLION) == pytest.approx(5.625)
    replica.update_prices(discounts={"openai": "0%"})
    assert use(replica, "openai", "gpt-4o", input=MILLION) == pytest.approx(8.125)


@pytest.mark.parametrize(
    ("option", "cause"),
    [
        ("openai=0.15", "not a percentage"),
        ("openai=101%", "out of range"),
        ("openai=12.25%", "decimal places"),
        ("15%", "names no limit"),
    ],
)
def test_invalid_discount_names_its_cause(cli, option, cause):
    assert cause in cli(f"price set --discount {option}", 2).stderr


def test_class_may_be_named_discount(cli, replica):
    cli("price set gpu:discount=1")
    assert [each.node_class for each in replica.get_prices().rates] == ["discount"]
    cli("price delete gpu:discount")
    assert not replica.get_prices().rates


def test_export_keeps_the_scheduled_end_of_an_import(cli):
    cli("price import openai gpt-4o")
    cli("price delete openai:list --effective 2099-01-01")
    Path("export.yaml").write_text(cli("export config").stdout)
    assert "list: ended" in Path("export.yaml").read_text()
    cli("diff --all --prune --exit-code export.yaml")


def test_prices_that_cover_less_than_they_name_say_so(cli):
    assert "has none" in cli("price set --discount opnai=15%").stderr
    cli("price import openai gpt-4o")
    assert "list prices of openai win" in cli("price set openai:input_tokens=1").stderr


def test_a_changed_price_applies_from_now_and_a_past_date_corrects_it(cli, replica):
    def call():
        replica.rate_limiter("bill").acquire().settle(usage=TokenUsage(output=40_000))
        return replica.analyze_cost().total

    cli("limit set bill requests=600/min")
    call()
    cli("price set bill:output_tokens=25")
    cli("price set bill:output_tokens=50 --effective 2099-03-01")
    assert call() == pytest.approx(2)
    cli("price set bill:output_tokens=75")
    assert call() == pytest.approx(5)
    stored = replica.get_prices()
    assert [each.micros_per_million / 1e6 for each in stored.token_rates] == [25, 75, 50]
    cli("price set bill:output_tokens=75")
    assert replica.get_prices() == stored
    cli("price set bill:output_tokens=100 --effective 2020-01-01")
    assert call() == pytest.approx(16)


def test_a_correction_replaces_only_undated_changes_and_prints_them(cli, replica, tmp_path):
    for words in ("gpu=2", "gpu=3 --effective now", "gpu=40"):
        cli(f"price set {words}")
    # Older clients refuse to edit a list that has a field which they do not know.
    assert not any(each.is_date_implied for each in replica.get_prices().rates)
    setup = yaml.safe_load(cli("export config").stdout)
    setup["prices"]["rates"]["cpu"] = 1
    exported = tmp_path / "setup.yaml"
    exported.write_text(yaml.safe_dump(setup))
    assert "1 change made" in cli(f"apply --all {exported}").stdout
    printed = cli("price set gpu=2.5 --effective 2020-01-01").stdout
    assert printed.count("Replaced") == 1
    assert "Replaced gpu=40 from 20" in printed
    assert [each.micros_per_hour / 1e6 for each in replica.get_prices().rates] == [1, 2, 2.5, 3]


def test_imported_prices_are_not_relabelled(cli, replica, tmp_path):
    cli("price set cpu=1")
    cli("price import openai gpt-4o")
    before = replica.get_prices()
    assert "price delete --imported" in cli("price set --currency EUR", 2).stderr
    with pytest.raises(InvalidRequest, match="imported prices are in USD"):
        replica.update_prices(currency="EUR")
    (tmp_path / "setup.yaml").write_text("prices: {currency: EUR}")
    with pytest.raises(ConfigError, match="imported prices are in USD"):
        replica.apply_config(tmp_path / "setup.yaml")
    assert replica.get_prices() == before
    cli("price set --currency US$")
    cli("price delete --imported")
    cli("price set --currency EUR")
    left = replica.get_prices()
    assert (left.currency, len(left.rates), len(left.token_rates)) == ("EUR", 1, 0)


def test_a_full_list_refuses_a_change_and_its_remedy_works(cli, replica, monkeypatch):
    monkeypatch.setattr(costs, "PRICE_DATES_MAX", 10)
    for cents in range(100, 111):
        replica.update_prices({"cpu": cents / 100})
    before = replica.get_prices()
    assert len(before.rates) == 11
    assert "price delete NAME --effective DATE" in cli("price set cpu=2.01", 2).stderr
    assert replica.get_prices() == before
    cli(f"price delete cpu --effective {format_exact_time(before.rates[1].effective_ms)}")
    cli("price set cpu=2.01")


BERLIN_MIDNIGHT = "2020-01-31T23:00:00Z"


@pytest.mark.parametrize(
    ("effective", "instant"),
    [
        ("2020-02-01", BERLIN_MIDNIGHT),
        ("20200701", "2020-06-30T22:00:00Z"),
        ("2020-02-01T00:00:00Z", "2020-02-01T00:00:00Z"),
        ("'2020-02-01 00:00 Asia/Tokyo'", "2020-01-31T15:00:00Z"),
    ],
)
def test_a_bare_date_is_a_day_of_the_billing_zone(cli, replica, effective, instant):
    printed = cli(f"price set cpu=1 --timezone Europe/Berlin --effective {effective}").stdout
    assert f"Effective time: {instant}" in printed
    cli("price set --timezone Europe/Berlin")
    assert instant in cli(f"price import openai gpt-4o --effective {effective}").stdout
    stored = replica.run(replica.asynchronous.client.analytics.get_prices()).prices
    dates = {format_exact_time(each.effective_ms) for each in (*stored.rates, *stored.token_rates)}
    assert dates == {instant}
    assert instant in cli(f"price delete cpu --effective {effective}").stdout
    assert not replica.get_prices().rates


def test_cost_reports_and_python_read_dates_in_the_billing_zone(cli, replica):
    replica.update_prices({"cpu": 1}, effective=date(2020, 2, 1), timezone="Europe/Berlin")
    assert format_exact_time(replica.get_prices().rates[0].effective_ms) == BERLIN_MIDNIGHT
    today = datetime.fromtimestamp(
        SystemClock().wall_ms() / 1000, ZoneInfo("Europe/Berlin")
    ).replace(hour=0, minute=0, second=0, microsecond=0)
    first = today - timedelta(days=2)
    expected = [int(each.timestamp()) * 1000 for each in (first, today)]
    days = f"--since {first.date()} --until {today.date()}"
    period = json.loads(cli(f"analyze cost {days} --json").stdout)["period"]
    assert [period["from_ms"], period["until_ms"]] == expected
    assert f"{first.astimezone(UTC):%Y-%m-%d %H:%M}" in cli(f"analyze cost {days}").stdout
    assert json.loads(cli(f"usage report {days} --json").stdout)["from_ms"] == expected[0]
    period = replica.analyze_cost(since=first.date(), until="today").period
    assert [period.from_ms, period.until_ms] == expected
    assert replica.usage_report(since=str(first.date())).since == first
