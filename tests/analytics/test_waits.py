"""Histograms of wait times by priority."""

from hypothesis import given
from hypothesis import strategies as st

from raftalloc.analytics.waits import WaitHistogram
from raftalloc.core.model.commands import CRITICAL, LOW


@given(st.lists(st.integers(0, 50), min_size=1), st.integers(1, 100))
def test_quantiles_use_the_nearest_rank(lengths, percent):
    waits = WaitHistogram()
    for length in lengths:
        waits.add(LOW, length)
    expected = min(
        at for at in lengths if 100 * sum(n <= at for n in lengths) >= percent * len(lengths)
    )
    assert waits.quantile_ms(LOW, percent) == expected


def test_priorities_are_separate_and_listed_highest_first():
    waits = WaitHistogram()
    waits.add(LOW, 100, 9)
    waits.add(CRITICAL, 1)
    assert waits.priorities() == [CRITICAL, LOW]
    assert (waits.quantile_ms(LOW, 50), waits.quantile_ms(CRITICAL, 99)) == (100, 1)
    assert (waits.count(LOW), waits.count(CRITICAL)) == (9, 1)


def test_repeated_waits_are_weighted_by_count():
    waits = WaitHistogram()
    waits.add(LOW, 0, 89)
    waits.add(LOW, 7, 11)
    assert [waits.quantile_ms(LOW, percent) for percent in (50, 89, 90)] == [0, 0, 7]


def test_quantile_of_no_waits_is_zero():
    assert WaitHistogram().quantile_ms(LOW, 99) == 0
