"""The forecaster on generated series whose structure is known."""

from random import Random  # noqa: TID251 - seeded

import numpy as np
import pytest

from raftalloc.analytics.analysis.forecast import forecast_series
from raftalloc.analytics.analysis.forecaster import HISTORY_MIN, Forecaster
from raftalloc.analytics.analysis.long_range import LongRange

HOURS = np.arange(21 * 24)
CYCLE = np.sin(HOURS * 2 * np.pi / 24)
SHAPES = {
    "noise": lambda noise: 50 + 5 * noise,
    "daily": lambda noise: 50 + 20 * CYCLE + 2 * noise,
    "growing": lambda noise: 50 + 0.3 * HOURS + 20 * CYCLE + 2 * noise,
    "weekly": lambda noise: 10 + (50 + 20 * CYCLE) * np.where(HOURS // 24 % 7 > 4, 0.3, 1) + noise,
    "random walk": lambda noise: 500 + 3 * noise.cumsum() + 10 * CYCLE,
    "nightly batch": lambda noise: np.where(HOURS % 24 < 3, 100, 2) * np.exp(noise / 5),
}


def generate(shape, seed=1):
    rng = Random(seed)
    return SHAPES[shape](np.array([rng.gauss() for _ in HOURS]))


@pytest.mark.slow
def test_forecast_beats_the_naive_one_with_about_80_percent_coverage():
    results = {
        (shape, seed): Forecaster(generate(shape, seed)).backtest()
        for shape in SHAPES
        for seed in range(3)
    }
    assert [key for key, each in results.items() if each.mase > 0.95 * each.naive_mase] == []
    assert 0.75 <= np.mean([each.coverage for each in results.values()]) <= 0.85


def test_the_backtest_equals_refitting_at_each_origin():
    values, rows = generate("weekly")[:230], []
    for origin in range(168, len(values) - 23, 6):
        past, actual = values[:origin], values[origin : origin + 24]
        forecast, scale = Forecaster(past).forecast(24), np.abs(past[24:] - past[:-24]).mean()
        rows.append(
            (
                np.abs(actual - forecast.mean).mean() / scale,
                np.abs(actual - past[-24:]).mean() / scale,
                ((forecast.lower <= actual) & (actual <= forecast.upper)).mean(),
            )
        )
    result = Forecaster(values).backtest()
    assert result.origins == len(rows) == 7
    assert [result.mase, result.naive_mase, result.coverage] == pytest.approx(np.mean(rows, axis=0))


def test_a_trend_continues_far_beyond_the_measured_leads():
    forecast = Forecaster(generate("growing")).forecast(60 * 24)
    expected = 50 + 0.3 * (len(HOURS) + 59.5 * 24)
    assert forecast.mean[-24:].mean() == pytest.approx(expected, rel=0.05)
    widths = forecast.upper - forecast.lower
    assert widths[-1] > widths[0]


def test_forecast_is_scale_invariant():
    values = generate("daily")
    small, large = Forecaster(values / 1e6).forecast(48), Forecaster(values * 1e9).forecast(48)
    assert small.upper * 1e15 == pytest.approx(large.upper)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("hours", [HISTORY_MIN, 200])
@pytest.mark.parametrize("day", [[0.0] * 24, [7.0] * 24, [0.0] * 23 + [9.0]])
def test_identical_days_are_repeated_and_have_no_backtest(day, hours):
    forecaster = Forecaster(np.resize(day, hours))
    expected = np.resize(day, hours + 500)[hours:]
    forecast = forecaster.forecast(500)
    assert forecast.mean == pytest.approx(expected, abs=1e-6)
    assert (forecast.lower <= forecast.mean).all()
    assert (forecast.mean <= forecast.upper).all()
    assert forecaster.backtest() is None


def with_weekends(level, hours, first_day=0):
    times = np.arange(hours)
    return level(times / 24) * np.where((times // 24 + first_day) % 7 > 4, 0.6, 1)


@pytest.mark.parametrize("noise", [0, 0.05])
@pytest.mark.parametrize(
    "level",
    [
        lambda day: 100 + day,
        lambda day: 300 - day,
        lambda day: 100,
        lambda day: 100 + 50 * (day > 11),
    ],
    ids=["growing", "shrinking", "flat", "one step"],
)
def test_weekends_neither_erase_nor_invent_growth(level, noise):
    rng = Random(1)
    for known in (21 * 24, 28 * 24 + 5, 42 * 24):
        for first_day in range(7):
            truth = with_weekends(level, known + 90 * 24, first_day)
            values = truth[:known] * [rng.gauss(1, noise) for _ in range(known)]
            last_week = LongRange(values).project(90 * 24)[-168:]
            assert last_week.mean() == pytest.approx(truth[-168:].mean(), rel=0.03 + 3 * noise)


def test_a_long_forecast_keeps_its_trend_and_says_how_far_it_was_tested():
    truth = with_weekends(lambda day: 100 + day, 118 * 24)
    result = forecast_series(truth[:672], 90 * 24, 0, None)
    assert np.array(result.mean[168:]) == pytest.approx(truth[672 + 168 :], rel=0.01)
    assert "too short to measure the error 90d ahead" in result.horizon_note
    assert result.horizon_backtest.hours == 12 * 24


@pytest.mark.slow
def test_the_error_at_the_horizon_equals_refitting_at_each_origin():
    values, origins = generate("weekly"), (336, 360, 384)
    forecasts = [Forecaster(values[:each]).forecast(120).mean[-24:] for each in origins]
    actual = np.array([values[each + 96 : each + 120] for each in origins])
    result = forecast_series(values, 120, 0, None)
    expected = np.abs(actual - forecasts).mean() / actual.mean()
    assert result.horizon_backtest.relative_error == pytest.approx(expected)
    assert "too short" not in result.horizon_note


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("days", [3, 7, 15, 30])
def test_demand_that_starts_or_stops_has_a_finite_projection(days):
    hours = np.arange(days * 24)
    for cut in range(0, days * 24, 47):
        for is_used in (hours < cut, hours > cut, hours == cut):
            assert np.isfinite(LongRange(is_used * 5.0).project(500)).all()
