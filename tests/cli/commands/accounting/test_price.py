"""`raftalloc price set` leaves past bills as they were."""

import pytest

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
