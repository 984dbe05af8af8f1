"""Forecast an hourly series with an 80% interval, and backtest the forecasts.

The first day is a weighted mean of simple models. Each is a *profile* (flat, daily or weekly, with or
without a trend) plus a share of the recent deviation from that profile. A model's weight falls
with its error on earlier forecasts of the same series, so nothing is configured. The interval comes
from the combined forecast's own past errors, scaled to the current volatility.

A few weeks hold too few outcomes to rank models for later days, so those come from `LongRange`.

Arrays are indexed by *origin*, the number of hours known, and by *lead*, the hours ahead from 1.
Every value for an origin depends only on earlier hours. One pass therefore gives the same results as
refitting at each origin.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from raftalloc.analytics.analysis.long_range import LongRange

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]

DAY: Final = 24
WEEK: Final = 7 * DAY
HISTORY_MIN: Final = 3 * DAY
"""Two days to forecast from, and a third to measure the errors on."""
BACKTEST_MIN: Final = WEEK + DAY
BACKTEST_STRIDE: Final = 6
COVERAGE: Final = 0.8

_DAY_LEADS: Final = np.arange(1, DAY + 1)
_DISTANT_ORIGINS_MAX: Final = 40
_DISTANT_ORIGINS_MIN: Final = 3
_DAILY_DECAY: Final = 0.6
"""The share of the first day's deviation from the long-range projection that lasts another day."""
_NORMAL_80: Final = 1.28
_TREND_DAYS: Final = 28
_SCORE_WINDOWS: Final = (3 * DAY, 3 * WEEK)
_INTERVAL_ORIGINS: Final = 2 * WEEK
_SHARPNESS: Final = 12
"""A model whose error is 6% above the best gets half of the best one's weight."""


@dataclass(frozen=True, slots=True)
class Forecast:
    """The forecast and its interval for each hour after the history. None is negative."""

    mean: Floats
    lower: Floats
    upper: Floats


@dataclass(frozen=True, slots=True)
class Backtest:
    """The accuracy of 24-hour forecasts from every sixth hour after the first week.

    MASE is the mean absolute error divided by the mean of `|y[t] - y[t-24]|` before the origin,
    averaged over origins. `naive_mase` is that of repeating the previous day.
    """

    mase: float
    naive_mase: float
    coverage: float
    origins: int


@dataclass(frozen=True, slots=True)
class HorizonBacktest:
    """The mean absolute error on the last day of past forecasts of `hours`, relative to demand."""

    hours: int
    relative_error: float
    origins: int


class Forecaster:
    """The models of one series of at least `HISTORY_MIN` hours."""

    def __init__(self, values: Floats) -> None:
        self._values = values
        self._origins = np.arange(len(values) + 1)
        self._slopes = _trend_slopes(values)
        self._deviations = [
            _summarize_deviations(values - profile[:, 0])
            for profile in self._profiles(self._origins[:-1], _DAY_LEADS[:1])
        ]
        self._volatility = _volatility(values)
        self._first_days, self._outcomes = self._combine(_DAY_LEADS)
        self._projections: dict[int, LongRange] = {}

    def forecast(self, hours: int) -> Forecast:
        """Forecast the `hours` after the series."""
        count = len(self._values)
        mean = self._mean_from(count, hours)
        below, above = self._margins(self._outcomes - self._first_days, _DAY_LEADS, count)
        if hours > DAY:
            width = np.maximum(self._distant_margins(hours), (above - below)[-1] / 2)[DAY:]
            below = np.concatenate([below, -width])
            above = np.concatenate([above, width])
        return Forecast(mean, np.maximum(mean + below[:hours], 0), mean + above[:hours])

    def backtest_horizon(self, hours: int) -> HorizonBacktest | None:
        """Test forecasts of `hours`, or else of the most whole days that the history allows."""
        values = self._values
        first = WEEK if hours <= DAY else 2 * WEEK  # A trend needs each weekday twice.
        hours = min(hours, ((len(values) - first) // DAY - _DISTANT_ORIGINS_MIN + 1) * DAY)
        if hours <= 0:
            return None
        origins = self._daily_origins(first, len(values) - hours)
        actual = np.array([values[each : each + hours][-DAY:] for each in origins])
        forecasts = np.array([self._mean_from(each, hours)[-DAY:] for each in origins])
        error = np.abs(actual - forecasts).mean() / (actual.mean() or values.mean() or 1)
        return HorizonBacktest(hours, float(error), len(origins))

    def backtest(self) -> Backtest | None:
        """Return the accuracy, or None if the series is too short or repeats itself exactly."""
        values = self._values
        errors = self._outcomes - self._first_days
        outcomes = self._outcomes
        changes = np.cumsum(np.abs(values[DAY:] - values[:-DAY]))
        tolerance = 1e-9 * values.max()
        rows = []
        for origin in range(WEEK, len(values) - DAY + 1, BACKTEST_STRIDE):
            scale = changes[origin - DAY - 1] / (origin - DAY)
            if scale <= tolerance:
                continue
            error = errors[origin]
            actual = outcomes[origin]
            below, above = self._margins(errors, _DAY_LEADS, origin)
            is_inside = (error >= below - tolerance) & (error <= above + tolerance)
            naive = np.abs(actual - values[origin - DAY : origin]).mean()
            rows.append((np.abs(error).mean() / scale, naive / scale, is_inside.mean()))
        if not rows:
            return None
        mase, naive_mase, coverage = np.mean(rows, axis=0).tolist()
        return Backtest(mase, naive_mase, coverage, len(rows))

    def _daily_origins(self, first: int, last: int) -> list[int]:
        origins = [each for each in range(len(self._values), first - 1, -DAY) if each <= last]
        return origins[:_DISTANT_ORIGINS_MAX]

    def _long_range(self, origin: int) -> LongRange:
        if origin not in self._projections:
            self._projections[origin] = LongRange(self._values[:origin])
        return self._projections[origin]

    def _mean_from(self, origin: int, hours: int) -> Floats:
        first_day: Floats = self._first_days[origin]
        if hours <= DAY:
            return first_day[:hours]
        mean = self._long_range(origin).project(hours)
        mean += np.median(first_day - mean[:DAY]) * _DAILY_DECAY ** (np.arange(hours) / DAY - 0.5)
        mean[:DAY] = first_day
        return np.maximum(mean, 0)

    def _distant_margins(self, hours: int) -> Floats:
        """Return half the interval's width for each lead, from the errors of earlier projections."""
        values = self._values
        count = len(self._values)
        origins = self._daily_origins(min(2 * WEEK, max(DAY, count - WEEK)), count - DAY)
        days = max(1, len(origins) - _DISTANT_ORIGINS_MIN + 1)
        actual = _take(values, np.array(origins)[:, None] + np.arange(days * DAY))
        errors = np.abs(actual - [self._mean_from(each, days * DAY) for each in origins])
        measured = _quantile(np.sort(errors.T.reshape(days, -1)), COVERAGE)
        leads = np.arange(1, hours + 1)
        widths = np.interp(leads / DAY, np.arange(1, days + 1), np.maximum.accumulate(measured))
        # Beyond the last measured lead, the uncertainty of the slope adds to the error.
        drift = self._long_range(count).slope_error * np.maximum(leads - days * DAY, 0)
        margins: Floats = np.hypot(widths, _NORMAL_80 * drift)
        return margins

    def _profiles(self, origins: Ints, leads: Ints) -> Iterator[Floats]:
        """Yield each profile as `(origins, leads)`. It is NaN before the first day has passed."""
        values = self._values
        slopes = self._slopes[origins][:, None, None]
        days, day_ages = _same_hours(values, origins, leads, DAY, 7)
        weeks, week_ages = _same_hours(values, origins, leads, WEEK, 4)
        daily = _mean(days)
        trending = _mean(days + slopes * day_ages)

        def weekly(profile: Floats, fallback: Floats) -> Floats:
            return np.where(np.isnan(profile), fallback, profile)

        recent = _last_hours(values, origins, WEEK)
        yield np.repeat(_median(recent)[:, None], len(leads), axis=1)
        yield days[..., 0]
        yield daily
        yield _median(days)
        yield trending
        # Each day's shape around its own level, on today's level, recovers fast from a level shift.
        levels = _median(recent.reshape(len(origins), -1, DAY))[:, None]
        yield _median(days - levels) + levels[..., 0]
        yield weekly(weeks[..., 0], daily)
        yield weekly(_median(weeks), daily)
        yield weekly(_mean(weeks + slopes * week_ages), trending)

    def _models(self, origins: Ints, leads: Ints) -> Floats:
        """Return every model's forecast as `(models, origins, leads)`."""
        models = []
        for profile, deviations in zip(
            self._profiles(origins, leads), self._deviations, strict=True
        ):
            last, level = deviations[:, origins, None]
            models += [
                profile,
                profile + last * 0.9**leads,
                profile + last * 0.99**leads,
                profile + level + (last - level) * 0.7**leads,
            ]
        return np.maximum(models, 0)

    def _combine(self, leads: Ints) -> tuple[Floats, Floats]:
        """Return the combined forecasts and the outcomes, for all origins."""
        models = self._models(self._origins, leads)
        outcomes = _take(self._values, self._origins[:, None] + leads - 1)
        scores = np.array([_score(np.abs(outcomes - model), leads) for model in models])
        scores += 1e-12 * self._volatility[:, None]  # A perfect model must not divide by zero.
        weights = (scores.min(axis=0) / scores) ** _SHARPNESS
        weights /= weights.sum(axis=0)
        return (weights * models).sum(axis=0), outcomes

    def _margins(self, errors: Floats, leads: Ints, origin: int) -> tuple[Floats, Floats]:
        """Return the offsets of the interval's bounds from the forecast, for each lead."""
        past = origin - leads - np.arange(_INTERVAL_ORIGINS)[:, None]
        known = np.maximum(past, 0)
        scaled = errors[known, np.arange(len(leads))] / self._volatility[known]
        ordered = np.sort(np.where(past >= DAY, scaled, np.nan).T)
        tail = (1 - COVERAGE) / 2
        scale = self._volatility[origin]
        below = _quantile(ordered, tail)
        above = _quantile(ordered, 1 - tail)
        return np.minimum(below, 0) * scale, np.maximum(above, 0) * scale


def _take(values: Floats, hours: Ints) -> Floats:
    """Index a series, with NaN outside it."""
    is_inside = (hours >= 0) & (hours < len(values))
    return np.where(is_inside, values[np.clip(hours, 0, len(values) - 1)], np.nan)


def _last_hours(values: Floats, origins: Ints, count: int) -> Floats:
    return _take(values, origins[:, None] - np.arange(1, count + 1))


def _same_hours(
    values: Floats, origins: Ints, leads: Ints, season: int, count: int
) -> tuple[Floats, Ints]:
    """Return each target hour's values in the last known seasons, newest first, and their ages."""
    ages = (-(-leads // season)[:, None] + np.arange(count)) * season
    return _take(values, origins[:, None, None] + leads[:, None] - 1 - ages), ages


def _mean(values: Floats) -> Floats:
    """Average the last axis, ignoring NaN."""
    counts = (~np.isnan(values)).sum(axis=-1)
    mean: Floats = np.nansum(values, axis=-1) / np.where(counts, counts, np.nan)
    return mean


def _median(values: Floats) -> Floats:
    return _quantile(np.sort(values), 0.5)


def _quantile(ordered: Floats, fraction: float) -> Floats:
    """Interpolate along a sorted last axis, ignoring NaN. `np.nanquantile` is far slower."""
    position = np.maximum((~np.isnan(ordered)).sum(axis=-1, keepdims=True) - 1, 0) * fraction
    low = np.take_along_axis(ordered, np.floor(position).astype(np.int64), axis=-1)
    high = np.take_along_axis(ordered, np.ceil(position).astype(np.int64), axis=-1)
    quantile: Floats = (low + (high - low) * (position % 1))[..., 0]
    return quantile


def _trend_slopes(values: Floats) -> Floats:
    """Return the change per hour at each origin: the Theil-Sen slope of the last daily means."""
    origins = np.arange(len(values) + 1)
    daily = _last_hours(values, origins, DAY).mean(axis=-1)
    days = _take(daily, origins[:, None] - DAY * np.arange(_TREND_DAYS))
    newer, older = np.triu_indices(_TREND_DAYS, 1)
    return np.nan_to_num(_median((days[:, newer] - days[:, older]) / ((older - newer) * DAY)))


def _summarize_deviations(deviations: Floats) -> Floats:
    """Return the last deviation and the last day's median deviation, as `(2, origins)`."""
    recent = _last_hours(deviations, np.arange(len(deviations) + 1), DAY)
    return np.nan_to_num([recent[:, 0], _median(recent)])


def _volatility(values: Floats) -> Floats:
    """Return a positive error scale per origin: the mean hourly change of the last day and week."""
    origins = np.arange(len(values) + 1)
    changes = _last_hours(np.abs(np.diff(values, prepend=np.nan)), origins, WEEK)
    level = _mean(_last_hours(values, origins, WEEK))
    scale = _mean(changes[:, :DAY]) + _mean(changes) + 0.01 * level
    return np.where(scale > 0, scale, 1.0)


def _score(errors: Floats, leads: Ints) -> Floats:
    """Return a model's mean error on the forecasts whose outcomes are known at each origin.

    One lead has few independent outcomes, so the first day's leads also share their mean.
    """
    origins = np.arange(len(errors))[:, None]
    is_scored = (origins >= DAY) & ~np.isnan(errors)
    totals = np.zeros((len(errors) + 1, len(leads)))
    np.cumsum(np.where(is_scored, errors, 0), axis=0, out=totals[1:])
    ends = np.maximum(origins - leads + 1, 0)
    columns = np.arange(len(leads))
    scores = np.zeros(errors.shape)
    for window in _SCORE_WINDOWS:
        starts = np.maximum(ends - window, 0)
        counts = np.maximum(ends - np.maximum(starts, DAY), 1)
        scores += (totals[ends, columns] - totals[starts, columns]) / counts
    scores[:, :DAY] += scores[:, :DAY].mean(axis=1, keepdims=True)
    return scores
