"""Time series with a bounded number of steps."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.analytics.series import STEPS_MAX, Series

SPANS = st.lists(st.tuples(st.integers(0, 5_000), st.integers(0, 1_000)), min_size=1, max_size=30)


@pytest.mark.slow
@given(st.integers(0, 10**12), SPANS)
def test_each_step_holds_its_integral(origin_ms, spans):
    series = Series(origin_ms)
    by_ms: list[int] = []
    for span_ms, amount in spans:
        series.add(series.end_ms + span_ms, {"cpu": amount})
        by_ms += [amount] * span_ms
    step = series.step_ms
    expected = [sum(by_ms[first : first + step]) for first in range(0, len(by_ms), step)]
    assert series.integrals("cpu") == expected
    assert series.length() <= STEPS_MAX


def test_step_count_stays_bounded_over_months():
    series = Series(0)
    series.add(149 * 86_400_000, {"gpu": 3})
    assert STEPS_MAX // 2 < series.length() <= STEPS_MAX
    assert sum(series.integrals("gpu")) == 3 * 149 * 86_400_000


def test_kind_is_zero_before_it_first_appears():
    series = Series(0)
    series.add(2, {"cpu": 1})
    series.add(4, {"cpu": 1, "gpu": 5})
    assert series.integrals("gpu") == [0, 0, 5, 5]
    assert series.integrals("disk") == [0, 0, 0, 0]
