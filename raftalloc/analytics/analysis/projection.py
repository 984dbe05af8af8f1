"""Project when a budget runs out. `quota show`, the forecast, the UI and the metric all use this.

Spending repeats its mean week, or its mean day while the history is shorter. Means are used because
a balance depends on sums, and the median of sparse calls is 0. Present spending overrides the
pattern when it is far above the busiest recent hour. Nothing is spent while a budget beside or
above refuses the work. Rates are in canonical units.
"""

from collections.abc import Iterable, Sequence
from copy import copy
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from raftalloc.analytics.analysis.forecaster import DAY, WEEK, Floats, Ints
from raftalloc.analytics.analysis.spending_curves import Curve
from raftalloc.analytics.rollups.measures import HOUR_MS, MINUTE_MS
from raftalloc.core.model.quotas.periods import (
    COST,
    ROLLING,
    ROLLING_STEPS,
    TOKENS,
    is_token_kind,
    max_period_ms,
    step_ms,
)
from raftalloc.core.model.quotas.quota_spec import REFUSE, SECOND_MS

if TYPE_CHECKING:
    from raftalloc.core.model.records import BudgetFigures
    from raftalloc.core.state.quotas.accounts import Account

ROLLING_HOURS: Final = 90 * DAY
"""How far a rolling budget is projected."""
_ROLLING_STEPS_MAX: Final = 5_000
_LIMITER_STEPS_MAX: Final = 800
_SURGE: Final = 2
"""Spending above this multiple of the busiest hour is expected to continue."""
_LEVEL_SHIFT: Final = 1.5
_SHIFT_HOURS: Final = 3 * DAY
"""These last hours set the level if they differ from the pattern by `_LEVEL_SHIFT`. Otherwise the last week does."""
_FADE_HOURS: Final = 4
"""The time constant with which allocations beyond the pattern are expected to end."""


class BudgetBalance(NamedTuple):
    """A budget's account. Amounts are canonical unit-milliseconds.

    Attributes:
        past_steps: The spending in earlier steps of a rolling window, oldest first.
        spent: The spending in the current period or step.
        rate: The canonical units in use.
        ends_ms: The end of the current period or step.
        step_ms: The length of a rolling step.
        call_rate: The mean rate at which API calls have spent it in this period or step.
        providers: For a budget of requests, the providers whose calls spend it.
        committed: As in `BudgetFigures`, and so are `delegated` and `available`.
        renews_ms: The end of the period, or the next time that a rolling window restores something.
        length_ms: The length of a rolling window.
        one_off_rate: The part of `rate` that stops once it has spent `committed`.
        above: The names of the quotas above.
        is_enforced: Whether the present work stops once the budget is spent.
        has_only_calls: Whether only API calls have spent it in this period or step.
    """

    quota: str
    kind: str
    period: int
    total: float
    past_steps: Sequence[float]
    spent: float
    rate: float
    ends_ms: int
    step_ms: int
    call_rate: float = 0.0
    providers: Sequence[str] = ()
    committed: float = 0.0
    delegated: float = 0.0
    available: float = 0.0
    renews_ms: int = 0
    length_ms: int = 0
    one_off_rate: float = 0.0
    above: Sequence[str] = ()
    is_enforced: bool = True
    has_only_calls: bool = False

    @classmethod
    def of(cls, quota: str, account: Account, now_ms: int) -> BudgetBalance:
        if account.ends_ms <= now_ms:  # An idle account is not renewed until it is used.
            account = copy(account)
            account.renew(now_ms)
        budget = account.budget
        spares = budget.at_zero == REFUSE or account.spares_until_ms > 0
        return cls(
            quota,
            budget.kind,
            budget.period,
            total=float(budget.total_unit_ms),
            past_steps=[float(each) for each in account.past_steps],
            spent=float(account.spent_at(now_ms) - sum(account.past_steps)),
            rate=float(account.rate),
            ends_ms=account.ends_ms,
            step_ms=step_ms(budget.length_ms),
            call_rate=account.calls / max(now_ms - account.calls_since_ms, MINUTE_MS),
            length_ms=budget.length_ms,
            is_enforced=not (spares and account.open_ended_load > 0),
            has_only_calls=not account.rate and account.calls >= account.spent,
        )

    def with_figures(self, figures: BudgetFigures, one_off_rate: int) -> BudgetBalance:
        return self._replace(
            committed=float(figures.committed * SECOND_MS),
            delegated=float(figures.delegated * SECOND_MS),
            available=float(figures.available * SECOND_MS),
            renews_ms=figures.ends_ms,
            one_off_rate=float(one_off_rate),
        )

    @property
    def left(self) -> float:
        return self.total - sum(self.past_steps) - self.spent

    @property
    def period_ms(self) -> int:
        return max_period_ms(self.period, self.length_ms)


class Pattern(NamedTuple):
    """The usual spending of a quota on one kind.

    Attributes:
        rates: The mean rate in each hour of a day or week, from `start_ms`.
        growth: The rate's increase per hour.
        upper: The ratio of a heavy day to the expected one.
        busiest: The highest hourly rate in the week before the last day.
    """

    start_ms: int
    rates: Sequence[float]
    growth: float
    upper: float
    busiest: float


class RecentCalls(NamedTuple):
    """The mean rates at which calls spent a budget in the last five minutes and the last hour."""

    minutes: float = 0.0
    hour: float = 0.0


class Spender(NamedTuple):
    """A budget, with the demand for it."""

    budget: BudgetBalance
    pattern: Pattern | None
    calls: RecentCalls


class Projection(NamedTuple):
    """The expected time of exhaustion, and that for heavy spending. Each is 0 if the budget lasts."""

    exhausted_ms: int
    earliest_ms: int


def fit_pattern(hourly: Floats, end_ms: int) -> Pattern | None:
    """Fit the hourly rates that end at `end_ms`. Return None if they began less than a day before."""
    hourly = np.trim_zeros(hourly, "f")
    if len(hourly) < DAY:
        return None
    if 0 < (missing := WEEK - len(hourly)) <= DAY:
        # Six days already show the weekend, so the next day stands in for the rest of the week.
        hourly = np.concatenate([hourly[DAY - missing : DAY], hourly])
    growth = _steady_growth(_daily(hourly))
    level = hourly - growth * np.arange(-len(hourly), 0)
    rates, upper = _fit_level(level)
    earlier = hourly[-WEEK - DAY : -DAY] if len(hourly) >= 2 * DAY else hourly[:-1]
    return Pattern(end_ms, rates.tolist(), growth, upper, float(earlier.max()))


def _fit_level(hourly: Floats) -> tuple[Floats, float]:
    """Return the mean day or week, scaled to the latest days, and the ratio of a heavy day to it."""
    cycle = WEEK if len(hourly) >= WEEK else DAY
    slots = np.arange(-len(hourly), 0) % cycle
    if len(hourly) >= cycle + _SHIFT_HOURS:
        before = _mean_by_slot(hourly[:-_SHIFT_HOURS], slots[:-_SHIFT_HOURS])
        expected = before[slots[-_SHIFT_HOURS:]].mean()
        if expected > before.mean() / 4 > 0:  # Days that are usually idle say little.
            shift = hourly[-_SHIFT_HOURS:].mean() / expected
            if not 1 / _LEVEL_SHIFT < shift < _LEVEL_SHIFT:
                return before * shift, 1.0
    rates = _mean_by_slot(hourly, slots)
    if rates.sum() <= 0:
        return rates, 1.0
    actual_days = _daily(hourly)
    expected_days = _daily(rates[slots])
    is_busy = expected_days > expected_days.mean() / 2
    upper = np.quantile(actual_days[is_busy] / expected_days[is_busy], 0.9) if any(is_busy) else 1
    return rates * (hourly[-WEEK:].sum() / rates[slots[-WEEK:]].sum()), max(1.0, float(upper))


def _mean_by_slot(hourly: Floats, slots: Ints) -> Floats:
    means: Floats = np.bincount(slots, hourly) / np.bincount(slots)
    return means


def _daily(hourly: Floats) -> Floats:
    """Return the means of the whole days that end with the last hour."""
    means: Floats = hourly[len(hourly) % DAY :].reshape(-1, DAY).mean(axis=1)
    return means


def _steady_growth(days: Floats) -> float:
    """Return the growth per hour if every day shows about the same. A step or noise is not a trend."""
    lag = 7 if len(days) >= 10 else 1
    changes = (days[lag:] - days[:-lag]) / (lag * DAY)
    is_steady = len(changes) >= 3 and changes.std() < changes.mean() / 4
    return float(changes.mean()) if is_steady else 0.0


def share_demand(budgets: Sequence[BudgetBalance]) -> list[BudgetBalance]:
    """Give one quota's budgets of each kind the same demand: that which the longest period has seen.

    Work that cannot run again today may do so tomorrow, so only that period can make it a one-off.
    """
    longest = {each.kind: each for each in sorted(budgets, key=lambda each: each.period_ms)}
    return [
        each._replace(call_rate=lead.call_rate, one_off_rate=lead.one_off_rate)
        for each in budgets
        for lead in [longest[each.kind]]
    ]


def project(
    budget: BudgetBalance,
    pattern: Pattern | None,
    calls: RecentCalls,
    now_ms: int,
    others: Iterable[Spender] = (),
    *,
    with_heavy: bool = True,
) -> Projection:
    """Project a budget until it renews, while the `others` beside and above it refuse what they must.

    Without `with_heavy`, both times are the expected one, which halves the work.
    """
    if budget.left <= 0:
        return Projection(now_ms, now_ms)
    own = Spender(budget, pattern, calls)
    unlimited = _project_repeated(own, (), now_ms, with_heavy)
    if not unlimited.earliest_ms:  # Other budgets can only lower the spending.
        return unlimited
    limiters = [each for each in others if _stops(each.budget, budget)]
    limiters.sort(key=lambda each: (each.budget.period_ms, -len(each.budget.above)))
    repeated = _project_repeated(own, limiters, now_ms, with_heavy) if limiters else unlimited
    if not (budget.one_off_rate and repeated.exhausted_ms):
        return repeated
    # Only other spending can use what the one-off allocations leave.
    rest, *others = map(_without_one_offs, (own, *limiters))
    at_ms = _project_repeated(rest, others, now_ms, with_heavy=False).exhausted_ms
    return repeated._replace(exhausted_ms=at_ms and max(at_ms, repeated.exhausted_ms))


def _without_one_offs(spender: Spender) -> Spender:
    budget = spender.budget
    if not budget.one_off_rate:
        return spender
    rest = budget._replace(
        spent=budget.spent + budget.committed,
        committed=0.0,
        rate=max(0.0, budget.rate - budget.one_off_rate),
    )
    return spender._replace(budget=rest)


def _stops(limiter: BudgetBalance, budget: BudgetBalance) -> bool:
    """Return whether the work that spends `budget` stops while `limiter` is spent."""
    if not (limiter.is_enforced and limiter.quota in (budget.quota, *budget.above)):
        return False
    if limiter.kind == budget.kind:
        is_itself = limiter.quota == budget.quota and limiter.period == budget.period
        return not (is_itself and limiter.length_ms == budget.length_ms)
    if limiter.kind == COST:  # Work without a price goes on.
        return bool(limiter.call_rate if is_token_kind(budget.kind) else limiter.rate)
    is_of_calls = is_token_kind(budget.kind) or (budget.kind == COST and budget.has_only_calls)
    return limiter.kind == TOKENS and is_of_calls


def _project_repeated(
    own: Spender, limiters: Sequence[Spender], now_ms: int, with_heavy: bool
) -> Projection:
    """Suppose that new work replaces what ends."""
    budget = own.budget
    count = ROLLING_HOURS if budget.period == ROLLING else (budget.ends_ms - now_ms) // HOUR_MS + 2
    demands = [_expect_rates(*each, now_ms, count) for each in (own, *limiters)]
    balances = [each.budget for each in limiters]
    times = []
    for rates in list(zip(*demands, strict=True))[: 2 if with_heavy else 1]:
        wanted, *curves = (Curve.from_rates(each, now_ms) for each in rates)
        times.append(_exhaustion_ms(budget, _limit(budget, wanted, balances, curves), now_ms))
    # Heavy spending can exhaust another budget first.
    return Projection(times[0], min(filter(None, times), default=0))


def _expect_rates(
    budget: BudgetBalance, pattern: Pattern | None, calls: RecentCalls, now_ms: int, count: int
) -> tuple[Floats, Floats]:
    """Return the expected and the heavy hourly rates. Without a pattern, the current rate continues."""
    if pattern is None:
        rates = np.full(count, budget.rate + budget.call_rate)
        return rates, rates
    ahead = np.arange(count)
    hours = ahead + (now_ms - pattern.start_ms) // HOUR_MS
    rates = np.maximum(np.take(pattern.rates, hours, mode="wrap") + pattern.growth * hours, 0)
    # Allocations beyond the pattern fade out, but not before they have spent what they committed.
    committed_hours = budget.committed / budget.rate / HOUR_MS if budget.rate else 0
    running = np.maximum(np.exp(-ahead / _FADE_HOURS), np.clip(committed_hours - ahead, 0, 1))
    rates += max(0, budget.rate - rates[0]) * running
    upper = rates * pattern.upper
    if budget.rate + calls.hour > _SURGE * pattern.busiest:
        rates = np.maximum(rates, budget.rate + calls.minutes)
        upper = np.maximum(upper, budget.rate + max(calls))
    return rates, upper


def _limit(
    budget: BudgetBalance, wanted: Curve, limiters: Sequence[BudgetBalance], curves: Sequence[Curve]
) -> Curve:
    """Remove the spending that each limiter refuses. It sees only what those before it allow."""
    allowed = allowed_beside = wanted
    earlier: list[tuple[BudgetBalance, Floats]] = []
    for limiter, curve in zip(limiters, curves, strict=True):
        is_beside = limiter.quota == budget.quota
        if not is_beside and limiter.kind == budget.kind:
            curve = curve.less(wanted, allowed_beside)
        for other, pauses in earlier:
            if _stops(other, limiter):
                curve = curve.without(pauses)
        if len(pauses := _find_pauses(limiter, curve)):
            earlier.append((limiter, pauses))
            allowed = allowed.without(pauses)
            allowed_beside = allowed_beside.without(pauses) if is_beside else allowed_beside
    return allowed


def _find_pauses(budget: BudgetBalance, curve: Curve) -> Floats:
    span_ms = max(0.0, curve.times[-1] - budget.ends_ms)
    if budget.period == ROLLING and span_ms <= _LIMITER_STEPS_MAX * budget.step_ms:
        ends = budget.ends_ms + np.arange(span_ms // budget.step_ms + 2) * budget.step_ms
        past = [0.0] * (ROLLING_STEPS - len(budget.past_steps)) + list(budget.past_steps)
        return curve.find_pauses(budget.total, past, budget.spent, ends)
    # A short rolling window is treated as consecutive periods, each of one or more windows.
    period_ms = budget.period_ms + (budget.step_ms if budget.period == ROLLING else 0)
    length_ms = max(period_ms, span_ms / _LIMITER_STEPS_MAX)
    total = budget.total * length_ms / period_ms
    first_ms = budget.ends_ms + budget.length_ms
    ends = first_ms + np.arange(span_ms // length_ms + 2) * length_ms
    return curve.find_pauses(total, (), total - budget.left, ends)


def exhaustion_ms(budget: BudgetBalance, rates: Floats, now_ms: int) -> int:
    """Return when the balance reaches zero, or 0. `rates` are hourly, from the current hour."""
    return _exhaustion_ms(budget, Curve.from_rates(rates, now_ms), now_ms)


def _exhaustion_ms(budget: BudgetBalance, curve: Curve, now_ms: int) -> int:
    if budget.left <= 0:
        return now_ms
    curve = curve._replace(spent=budget.total - budget.left + curve.spent)
    ends = np.array([float(budget.ends_ms)])
    refunds = np.zeros(1)
    if budget.period == ROLLING:
        # The end of each step refunds the spending of the oldest step in the window.
        span_ms = max(0, int(curve.times[-1]) - budget.ends_ms)
        count = min(_ROLLING_STEPS_MAX, span_ms // budget.step_ms + 2)
        ends = budget.ends_ms + np.arange(float(count)) * budget.step_ms
        padding = [0.0] * (ROLLING_STEPS + 1 - len(budget.past_steps))
        past = np.cumsum([*padding, *budget.past_steps])
        refunds = np.concatenate([past, curve.at(ends)])[:count]
    exhausted = np.flatnonzero(curve.at(ends) >= budget.total + refunds)
    if not len(exhausted):
        return 0
    return round(float(curve.reaches(budget.total + refunds[exhausted[:1]])[0]))
