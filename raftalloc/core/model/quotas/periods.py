"""Budget periods and units.

A period is a day, week (from Monday) or month, or a rolling window. The boundaries here are those
of UTC, and `billing_calendar` has those of the billing time zone. Budgets are measured in
unit-seconds: one canonical unit held for one second. They are displayed as unit-hours (`100h`),
except for rates, which integrate to a count: requests for `api_quota` and queries for
`query_capacity`. Money and tokens are not held over time, but use the same accounts: a "unit-second"
is 10^-9 of the currency unit, or one token.
"""

from typing import Final

from raftalloc.core.model.quantities import DURATION_MS_MAX, base_kind, unit_scale
from raftalloc.core.model.quotas.calendars import DAILY, DAY_MS, MONTHLY, WEEKLY, next_period_start

DAY: Final = DAILY
WEEK: Final = WEEKLY
MONTH: Final = MONTHLY
ROLLING: Final = 4
LIFETIME: Final = 5
"""A workflow's whole life, which ends when it has spent nothing for `WORKFLOW_IDLE_MS`."""
PERIOD_NAMES: Final = {
    DAY: "day",
    WEEK: "week",
    MONTH: "month",
    ROLLING: "rolling",
    LIFETIME: "lifetime",
}
WORKFLOW_IDLE_MS: Final = DAY_MS

COST: Final = "cost"
TOKENS: Final = "tokens"
_BILLED_UNITS: Final = {COST: (10**9, ""), TOKENS: (1, TOKENS)}

_WEEK_MS: Final = 7 * DAY_MS
_MONTH_MS_MAX: Final = 31 * DAY_MS
ROLLING_STEPS: Final = 24
"""Number of steps into which a rolling window is divided."""
ROLLING_MS_MIN: Final = 60_000
ROLLING_MS_MAX: Final = 366 * DAY_MS

EXHAUSTED: Final = 1000
"""The threshold at which a budget is fully spent, in thousandths."""
DEFAULT_WARNINGS: Final = (800, 950)
"""Default warning thresholds, in thousandths of a budget."""
AMOUNT_S_MAX: Final = 1 << 60
"""Largest budget, in unit-seconds."""

HOUR_S: Final = 3600
_RATE_KINDS: Final = {"api_quota": (60, "requests"), "query_capacity": (1, "queries")}
"""For each rate kind: the rate's time base in seconds, and the name of the items counted."""


def is_billed_kind(kind: str) -> bool:
    """Check for `cost`, `tokens` or `tokens.PROVIDER`, which budgets have besides resource kinds."""
    base, dot, provider = kind.partition(".")
    return base == TOKENS and bool(provider) if dot else base in _BILLED_UNITS


def is_token_kind(kind: str) -> bool:
    return kind != COST and is_billed_kind(kind)


def period_end_ms(period: int, length_ms: int, at_ms: int) -> int:
    """Return the end of the period containing `at_ms`, or of a rolling step starting then."""
    if period == LIFETIME:
        return at_ms + WORKFLOW_IDLE_MS
    if period != ROLLING:
        return next_period_start(period, at_ms)
    return at_ms + step_ms(length_ms)


def period_start_ms(period: int, at_ms: int) -> int:
    """Return the start of the calendar period containing `at_ms`."""
    in_previous_ms = next_period_start(period, at_ms) - max_period_ms(period, 0) - 1
    return next_period_start(period, in_previous_ms)


def step_ms(length_ms: int) -> int:
    """Return a rolling window's step size, rounded up so that the steps cover the window."""
    return -(-length_ms // ROLLING_STEPS)


def max_period_ms(period: int, length_ms: int) -> int:
    """Return the longest possible duration of a period in UTC."""
    longest = {DAY: DAY_MS, WEEK: _WEEK_MS, MONTH: _MONTH_MS_MAX, LIFETIME: DURATION_MS_MAX}
    return longest.get(period, length_ms)


def rate_period_ms(kind: str) -> int:
    """Return the period of a rate kind's unit, such as a minute for `api_quota`; 0 for others."""
    return 1000 * _RATE_KINDS.get(base_kind(kind), (0, ""))[0]


def budget_unit(kind: str) -> tuple[int, str]:
    """Return (unit-seconds per display unit, unit name). Unit-hours and money have no name."""
    if is_billed_kind(kind):
        return _BILLED_UNITS[base_kind(kind)]
    seconds, unit_name = _RATE_KINDS.get(base_kind(kind), (HOUR_S, ""))
    return seconds * unit_scale(kind), unit_name


def format_unit_seconds(kind: str, unit_s: int) -> str:
    """Format unit-seconds, truncated to three decimals: `1.5h`, `60000`. Money has up to six."""
    scale, unit_name = budget_unit(kind)
    sign, magnitude = ("-", -unit_s) if unit_s < 0 else ("", unit_s)
    if kind == COST:
        whole, rest = divmod(-(-magnitude // 1000), 10**6)
        return f"{sign}{whole}.{rest:06}".rstrip("0").removesuffix(".")
    whole, rest = divmod(magnitude * 1000 // scale, 1000)
    digits = f".{rest:03}".rstrip("0") if rest else ""
    return f"{sign}{whole}{digits}{'' if unit_name else 'h'}"


def format_period(period: int, length_ms: int) -> str:
    """Format a period as its name (`month`) or its rolling duration (`5h`)."""
    if period != ROLLING:
        return PERIOD_NAMES[period]
    for unit, letter in ((DAY_MS, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")):
        if length_ms % unit == 0:
            return f"{length_ms // unit}{letter}"
    return f"{length_ms}ms"
