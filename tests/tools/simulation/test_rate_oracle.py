"""The rate oracle accepts exactly the documented bound."""

import pytest

from tools.simulation.oracles.rate_limits import BURSTS, RATES, RateOracle
from tools.simulation.oracles.violation import Violation


def assert_admits_exactly(oracle, tokens, now, is_fallback=False):
    oracle.on_admitted(tokens, now, is_fallback)
    with pytest.raises(Violation, match="by 1 tokens"):
        oracle.on_admitted(1, now, is_fallback)


def test_refill_follows_cluster_time():
    oracle = RateOracle(0)
    oracle.on_admitted(BURSTS["tokens"], now=0)
    oracle.on_entry(2_000, now=5)
    assert_admits_exactly(oracle, 2 * RATES["tokens"], now=5)


def test_long_outage_saves_only_one_burst():
    oracle = RateOracle(0)
    oracle.on_entry(0, now=0)
    oracle.on_entry(60_000, now=60)
    assert_admits_exactly(oracle, BURSTS["tokens"], now=60)


def test_clock_jump_is_excused_only_while_earlier_grants_are_spendable():
    oracle = RateOracle(0)
    oracle.on_entry(0, now=0)
    oracle.on_entry(3_600_000, now=0.5)
    oracle.on_admitted(BURSTS["tokens"], now=4.9)
    assert_admits_exactly(oracle, BURSTS["tokens"], now=5.1)


def test_jump_that_expires_no_hold_is_not_excused():
    oracle = RateOracle(0)
    oracle.on_entry(0, now=0)
    oracle.on_entry(9_999, now=4.9)
    assert_admits_exactly(oracle, BURSTS["tokens"], now=4.9)


def test_fallback_share_is_withheld_and_refills_without_entries():
    oracle = RateOracle(50)
    assert_admits_exactly(oracle, BURSTS["tokens"] // 2, now=0)
    oracle.on_admitted(BURSTS["tokens"] // 2, now=0, is_fallback=True)
    assert_admits_exactly(oracle, RATES["tokens"], now=2, is_fallback=True)
