"""`raftalloc price set` leaves past bills as they were."""

import pytest
import yaml

from raftalloc import TokenUsage

pytestmark = pytest.mark.slow


def test_only_a_change_of_currency_warns_that_nothing_is_converted(cli):
    assert cli("price set cpu=1 --currency USD").stderr == ""
    assert cli("price set cpu=2 --currency usd").stderr == ""
    assert "past bill is converted" in cli("price set --currency EUR").stderr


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
