"""Project an hourly series beyond the next day: a weekly profile on a linear trend.

The trend is a regression on daily means. It can have terms for weekdays, so that weekends do not tilt it,
and one level shift, so that a single step is not taken for growth. An information criterion chooses
the terms, and a slope that noise could explain is dropped.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]

DAY: Final = 24
WEEK: Final = 7 * DAY
_TREND_DAYS: Final = 42
_PROFILE_DAYS: Final = 28
_SIGNIFICANCE: Final = (2.0, 3.5)
"""The t-statistics between which the share of the slope that is kept rises from 0 to 1."""
_SHIFT_TERMS: Final = 3
"""A level shift has a size and a date, and the best of many dates counts twice."""
_SLOPE_EXCESS_MAX: Final = 2.5
"""In a short series, a slope this far above the median weekly change comes from a few odd days."""
_OUTLIER_FACTOR: Final = 6


class _Fit(NamedTuple):
    """A slope per day, and the amount that brings each day to the level after any shift."""

    slope: float
    slope_error: float
    shifts: Floats


class LongRange:
    """The profile and trend of a series of at least one day."""

    def __init__(self, values: Floats) -> None:
        count = min(len(values) // DAY, _TREND_DAYS)
        days = values[-count * DAY :].reshape(count, DAY)
        fit = _fit_trend(days.mean(axis=1))
        t_statistic = abs(fit.slope) / fit.slope_error if fit.slope_error else 0
        slope = fit.slope * float(np.interp(t_statistic, _SIGNIFICANCE, (0, 1)))
        ages = np.arange(count * DAY, 0, -1).reshape(count, DAY) / DAY
        rises = slope * ages + fit.shifts[:, None]
        shares = _growth_shares(days, rises)
        current = days + rises * shares[_weekdays(count)]
        self._profile = _weekly_profile(current[-_PROFILE_DAYS:]).ravel()
        self._slopes = slope / DAY * shares.ravel()
        self.slope_error = fit.slope_error / DAY
        """The standard error of the change per hour."""

    def project(self, hours: int) -> Floats:
        ahead = np.arange(hours)
        projected: Floats = self._profile[ahead % WEEK] + self._slopes[ahead % WEEK] * ahead
        return projected


def _weekdays(count: int) -> NDArray[np.int64]:
    """Number the last days by their place in the week that starts when they end."""
    return np.arange(-count, 0) % 7


def _fit_trend(means: Floats) -> _Fit:
    count = len(means)
    if count >= 21:
        means = _clip_outliers(means)
    if count < 3 or not means.any():
        return _Fit(0, 0, np.zeros(count))
    _, terms, shifts = min(_candidate_models(means), key=lambda each: each[0])
    inverse = np.linalg.pinv(terms)
    coefficients = inverse @ means
    residuals = means - terms @ coefficients
    squares = residuals @ residuals + (1e-9 * means.max()) ** 2
    freedom = max(1, count - terms.shape[1])
    # Correlated residuals and few degrees of freedom both make a slope less certain than it looks.
    correlation = np.clip(residuals[1:] @ residuals[:-1] / squares, 0, 0.9)
    inflation = (1 + correlation) / (1 - correlation) * (1 + 2 / freedom) ** 2
    error = np.sqrt(squares / freedom * inflation * (inverse[0] @ inverse[0]))
    if shifts.any() or count < 14:  # With so much choice of terms, some slope often fits by chance.
        error *= 2
    slope, shift = coefficients[0], coefficients[-1] * (count > 7)  # Else it may be the weekend.
    if 7 < count < 28:
        usual = np.median(means[7:] - means[:-7]) / 7
        if slope * usual <= 0 or abs(slope) > _SLOPE_EXCESS_MAX * abs(usual):
            slope, shift = 0, shift * (abs(slope) < _SIGNIFICANCE[0] * error)
    return _Fit(float(slope), float(error), shifts * shift)


def _candidate_models(means: Floats) -> Iterator[tuple[float, Floats, Floats]]:
    """Yield (score, terms, the shift's sign on each day). The slope's term is first, a shift's last."""
    count = len(means)
    days = np.arange(len(means))
    earlier = (days[:, None] < days[2:-1]).astype(np.float64)
    floor = (1e-6 * means.max()) ** 2

    def score(squares: float, terms: int) -> float:
        """Return the Bayesian information criterion, corrected for small samples."""
        penalty = terms * np.log(count) * count / max(count - terms, 1)
        return float(count * np.log(max(squares, floor)) + penalty)

    for season in _seasons(means):
        levels = season @ (means @ season / season.sum(axis=0))
        for weights in (np.ones(count), levels / levels[-7:].mean()):
            terms = np.column_stack([days * weights, season])
            to_residuals = np.eye(count) - terms @ np.linalg.pinv(terms)
            residuals = to_residuals @ means
            size = terms.shape[1]
            yield score(residuals @ residuals, size), terms, np.zeros(count)
            if count > size + _SHIFT_TERMS:
                shifts = earlier * weights[:, None]
                unexplained = to_residuals @ shifts
                gains = (residuals @ unexplained) ** 2 / ((unexplained**2).sum(axis=0) + 1e-12)
                best = gains.argmax()
                shifted = score(residuals @ residuals - gains[best], size + _SHIFT_TERMS)
                yield shifted, np.column_stack([terms, shifts[:, best]]), -earlier[:, best]


def _seasons(means: Floats) -> Iterator[Floats]:
    """Yield indicator columns for one kind of day, for a weekend, and for each weekday."""
    days = np.arange(len(means))
    yield np.ones((len(days), 1))
    if len(days) >= 6:
        weekends = [(days + offset) % 7 < 2 for offset in range(7)]
        jumps = np.abs(np.diff(means))
        weekend = max(weekends, key=lambda each: jumps[np.diff(each)].mean())
        yield np.column_stack([weekend, ~weekend]).astype(np.float64)
    if len(days) >= 10:
        yield np.eye(7)[days % 7]


def _clip_outliers(means: Floats) -> Floats:
    """Replace up to two unusual days, such as a holiday or an outage, by the usual for their weekday."""
    days = np.arange(len(means))
    residuals = means - days * np.median(means[7:] - means[:-7]) / 7
    residuals -= np.array([np.median(residuals[day::7]) for day in range(7)])[days % 7]
    is_outlier = np.abs(residuals) > _OUTLIER_FACTOR * np.quantile(np.abs(residuals), 0.75)
    is_shift = is_outlier.sum() > 2 or is_outlier[-2:].all()
    return means if is_shift else np.where(is_outlier, np.maximum(means - residuals, 0), means)


def _growth_shares(days: Floats, rises: Floats) -> Floats:
    """Return each hour's share of growth: equal, in proportion to its demand, or in between."""
    if len(days) < 14 or not rises.any():
        return np.ones((7, DAY))
    levels = np.maximum(days.mean() + rises.mean() - rises, 0.1 * days.mean())
    relative = _weekly_profile(days / levels)
    excess = relative - relative.mean()
    weekly_rises = rises[:-7] - rises[7:]
    expected = weekly_rises * excess[_weekdays(len(days) - 7)]
    if not expected.any():
        return np.ones((7, DAY))
    proportion = (expected * (days[7:] - days[:-7] - weekly_rises)).sum() / (expected**2).sum()
    shares: Floats = 1 + np.clip(proportion, 0, 1) * excess
    return shares


def _weekly_profile(days: Floats) -> Floats:
    """Return the usual week as `(7, 24)`, shrunk towards the usual day as far as it is noise."""
    daily = np.median(days, axis=0)
    if len(days) < 7:
        return np.tile(daily, (7, 1))
    weekdays = _weekdays(len(days))
    weekly = np.array([np.median(days[weekdays == day], axis=0) for day in range(7)]) - daily
    noise = np.mean((days[7:] - days[:-7]) ** 2) / 2 * 7 / len(days) if len(days) > 7 else 0
    signal = np.mean(weekly**2)
    profile: Floats = daily + weekly * (1 - noise / signal if signal > noise else 0)
    return profile
