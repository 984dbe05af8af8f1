"""Forecast each kind's demand, and when capacity and budgets run out."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from typing import Final

import numpy as np

from raftalloc.analytics.analysis.capacity import DEFAULT_HORIZON_MS, CapacityModel
from raftalloc.analytics.analysis.forecaster import (
    BACKTEST_MIN,
    HISTORY_MIN,
    WEEK,
    Floats,
    Forecaster,
)
from raftalloc.analytics.analysis.history import History, View, unit_hours
from raftalloc.analytics.analysis.projection import BudgetBalance, Spender, project
from raftalloc.analytics.analysis.spending import read_patterns, read_recent_calls
from raftalloc.analytics.analysis.wording import count_of, describe_cause_in
from raftalloc.analytics.rollups.capacity.causes import FLEET_CAUSES, QUOTA_CAUSES
from raftalloc.analytics.rollups.capacity.inventory import ANY, Series, series_of
from raftalloc.analytics.rollups.measures import DAY_MS, HOUR_MS
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model.accounting.costs import PricesSet
from raftalloc.core.model.quantities import base_kind, display_unit, unit_scale
from raftalloc.core.model.quotas.periods import (
    PERIOD_NAMES,
    ROLLING,
    budget_unit,
    is_billed_kind,
)
from raftalloc.core.model.resources.gpu_models import is_model_kind
from raftalloc.core.model.scheduling.blockers import QUOTA
from raftalloc.errors import InvalidRequest

POOLS_MAX: Final = 24
"""The forecasts by pool and GPU model: those that are short, and then the fullest."""
HORIZON_MS_MAX: Final = 90 * DAY_MS
BUDGETS_MAX: Final = 1_000
_NO_PRICES: Final = PricesSet((), (), "")


def analyze(
    reader: Reader,
    view: View,
    request: analytics_pb2.ForecastRequest,
    limits: Mapping[str, int],
    budgets: Sequence[BudgetBalance],
    prices: PricesSet = _NO_PRICES,
    unlisted: Sequence[BudgetBalance] = (),
) -> analytics_pb2.ForecastResponse:
    """Forecast against the fleet in service, or against the `limits` of the view's quota."""
    model = CapacityModel.for_forecast(reader, view)
    history = model.history
    pool = view.pool or ANY
    start_ms = reader.now_ms // HOUR_MS * HOUR_MS
    hours = -(-(request.horizon_ms or DEFAULT_HORIZON_MS) // HOUR_MS)
    shortages = _find_shortages(model)
    if view.has_fleet:
        peaks = model.tracker.demand.since(history.start_ms)
        capacities = {Series(*each): 0 for each in peaks if each[1] == pool}
        capacities |= model.inventory.in_service()
        parts = _select_parts(model, capacities, shortages, request.kind)
        demand = model.hourly_demand([*parts, *(each for each in capacities if each.pool == pool)])
    else:
        capacities = {Series(kind, pool): limit for kind, limit in limits.items()}
        parts = []
        demand = {Series(kind, pool): each for kind, each in model.hourly_tenant_demand().items()}

    def forecast_one(series: Series) -> analytics_pb2.KindForecast:
        reader.check_deadline()
        scale = unit_scale(series.kind)
        capacity = capacities[series] / scale if series in capacities else None
        values = demand.get(series, np.zeros(0)) / scale
        result = forecast_series(values, hours, start_ms, capacity)
        # A series begins with its first demand, so it can be shorter than the history.
        if model.complete_hours and not len(values):
            result.unused = True
            result.note = _no_demand(model.complete_hours)
        elif len(values) < min(HISTORY_MIN, model.complete_hours):
            result.note = _too_short(len(values), " since its first demand")
        result.kind, result.pool, result.gpu_model = (each.replace(ANY, "") for each in series)
        result.unit = display_unit(series.kind)
        if series in shortages:
            result.shortages.extend(sorted(shortages[series]))
            result.exhausted_ms = result.earliest_exhausted_ms = start_ms
        return result

    known = {each.kind for each in (*demand, *capacities, *shortages) if each.pool == pool}
    if models := sorted(filter(is_model_kind, known)):
        history.warn(
            f"a quota's demand is not recorded by model, so {', '.join(models)} has no forecast"
        )
        known.difference_update(models)
    kinds = [
        forecast_one(Series(kind, pool))
        for kind in ([request.kind] if request.kind else sorted(known))
    ]
    if not (kinds or budgets):
        known_hours = model.complete_hours
        history.warn(_no_demand(known_hours, " for resources") if known_hours else _too_short(0))
    return analytics_pb2.ForecastResponse(
        start_ms=start_ms,
        step_ms=HOUR_MS,
        kinds=kinds,
        pools=list(map(forecast_one, parts)),
        budgets=list(_forecast_budgets(history, budgets, unlisted, prices)),
        period=history.period(),
        warnings=history.warnings(),
    )


def _find_shortages(model: CapacityModel) -> dict[Series, set[str]]:
    """Return the descriptions of the present shortages. A quota's limit alone is none for the fleet."""
    view = model.history.view
    describe = partial(describe_cause_in, model.inventory.fleet)
    found: dict[Series, set[str]] = defaultdict(set)
    for cause, fleet_cause in set(model.present_shortages()):
        if fleet_cause and cause.type not in QUOTA_CAUSES:
            for series in series_of(fleet_cause.segment, fleet_cause.cause.kind):
                found[series].add(describe(fleet_cause.cause))
        elif fleet_cause and view.has_fleet:
            for series in series_of(fleet_cause.segment, fleet_cause.cause.kind):
                found[series].add(f"{describe(fleet_cause.cause)}, besides the {describe(cause)}")
        elif cause.kind and (
            cause.type in FLEET_CAUSES or (cause.type == QUOTA and not view.has_fleet)
        ):
            found[Series(cause.kind, view.pool or ANY)].add(describe(cause))
    return found


def _select_parts(
    model: CapacityModel,
    capacities: Mapping[Series, int],
    shortages: Mapping[Series, object],
    kind: str,
) -> list[Series]:
    """Return the series by pool and GPU model of the kinds that have more than one."""
    parts = [
        each
        for each in capacities
        if each.is_narrowest
        and model.history.view.pool in ("", each.pool)
        and kind in ("", each.kind)
    ]
    counts = Counter(each.kind for each in parts)
    parts = [each for each in parts if counts[each.kind] > 1]
    if len(parts) > POOLS_MAX:
        model.history.warn(
            f"only the {POOLS_MAX} fullest of {len(parts)} forecasts by pool are listed; "
            "select a pool or a kind for the others"
        )
    peaks = model.tracker.demand.since(model.history.start_ms)
    parts.sort(
        key=lambda each: (each not in shortages, -peaks.get(each, 0) / max(1, capacities[each]))
    )
    return sorted(parts[:POOLS_MAX])


def check_horizon(horizon_ms: int) -> None:
    if not HOUR_MS <= horizon_ms <= HORIZON_MS_MAX:
        raise InvalidRequest("horizon_ms", "is out of range", "use 1h to 90d")


def forecast_series(
    values: Floats, hours: int, start_ms: int, capacity: float | None
) -> analytics_pb2.KindForecast:
    """Forecast the `hours` from `start_ms`, where the hourly `values` end."""
    result = analytics_pb2.KindForecast(history=values[-WEEK:].tolist(), capacity=capacity)
    if len(values) < HISTORY_MIN:
        result.note = _too_short(len(values))
        return result
    forecaster = Forecaster(values)
    forecast = forecaster.forecast(hours)
    result.mean.extend(forecast.mean.tolist())
    result.lower.extend(forecast.lower.tolist())
    result.upper.extend(forecast.upper.tolist())
    if capacity is not None:
        result.exhausted_ms = _first_excess_ms(forecast.mean, capacity, start_ms)
        result.earliest_exhausted_ms = _first_excess_ms(forecast.upper, capacity, start_ms)
    _add_horizon_error(result, forecaster, hours)
    if backtest := forecaster.backtest():
        result.backtest.MergeFrom(analytics_pb2.Backtest(**asdict(backtest)))
    elif len(values) < BACKTEST_MIN:
        result.note = (
            f"a backtest needs {BACKTEST_MIN} hours of history, but there are {len(values)}"
        )
    else:
        result.note = "every day is the same, so there is no error to scale a backtest by"
    return result


def _add_horizon_error(
    result: analytics_pb2.KindForecast, forecaster: Forecaster, hours: int
) -> None:
    def ahead(count: int) -> str:
        return f"{count}h ahead" if count % 24 else f"{count // 24}d ahead"

    tested = forecaster.backtest_horizon(hours)
    sentences = []
    if tested is None or tested.hours < hours:
        sentences.append(f"The history is too short to measure the error {ahead(hours)}.")
    if tested is not None:
        result.horizon_backtest.MergeFrom(analytics_pb2.HorizonBacktest(**asdict(tested)))
        sentences.append(
            f"The mean error of {tested.origins} past forecasts {ahead(tested.hours)} was "
            f"{tested.relative_error:.1%} of demand."
        )
    result.horizon_note = " ".join(sentences)


def _too_short(hours: int, since: str = "") -> str:
    return f"too little history{since}: a forecast needs {HISTORY_MIN} hours, but there are {hours}"


def _no_demand(hours: int, subject: str = "") -> str:
    length = count_of(hours // 24, "day") if hours >= HISTORY_MIN else count_of(hours, "hour")
    return f"no demand{subject} in the {length} before this hour"


def _first_excess_ms(values: Floats, capacity: float, start_ms: int) -> int:
    hours = np.flatnonzero(values > capacity * (1 + 1e-9))
    return start_ms + int(hours[0]) * HOUR_MS if len(hours) else 0


def _forecast_budgets(
    history: History,
    budgets: Sequence[BudgetBalance],
    unlisted: Sequence[BudgetBalance],
    prices: PricesSet,
) -> Iterator[analytics_pb2.BudgetForecast]:
    if len(budgets) > BUDGETS_MAX:
        history.warn(f"only the {BUDGETS_MAX} most depleted of {len(budgets)} budgets are listed")
    ranked = sorted(budgets, key=lambda each: (each.available / max(each.total, 1), each.quota))
    listed = ranked[:BUDGETS_MAX]
    quotas = {name for each in listed for name in (each.quota, *each.above)}
    needed = [
        *listed,
        *(each for each in (*ranked[BUDGETS_MAX:], *unlisted) if each.quota in quotas),
    ]
    patterns = read_patterns(history.reader, needed, prices)
    recent_calls = read_recent_calls(history.reader, needed, prices)
    spenders = list(map(Spender, needed, patterns, recent_calls, strict=True))
    by_quota: dict[str, list[Spender]] = defaultdict(list)
    for each in spenders:
        by_quota[each.budget.quota].append(each)
    for budget, pattern, calls in spenders[: len(listed)]:
        others = (each for name in (budget.quota, *budget.above) for each in by_quota[name])
        projection = project(budget, pattern, calls, history.now_ms, others)
        yield analytics_pb2.BudgetForecast(
            quota=budget.quota,
            kind=budget.kind,
            period=PERIOD_NAMES[budget.period],
            unit=base_kind(budget.kind) if is_billed_kind(budget.kind) else "",
            budget_hours=_budget_amount(budget.kind, budget.total),
            left_hours=_budget_amount(budget.kind, max(0, budget.left)),
            spent_hours=_budget_amount(budget.kind, budget.total - budget.left),
            committed_hours=_budget_amount(budget.kind, budget.committed),
            delegated_hours=_budget_amount(budget.kind, budget.delegated),
            available_hours=_budget_amount(budget.kind, budget.available),
            length_ms=budget.length_ms,
            next_renewal_ms=budget.renews_ms,
            renews_ms=0 if budget.period == ROLLING else budget.ends_ms,
            exhausted_ms=projection.exhausted_ms,
            earliest_exhausted_ms=projection.earliest_ms,
            basis="forecast" if pattern else "current rate",
        )


def _budget_amount(kind: str, unit_ms: float) -> float:
    return (
        unit_ms / 1000 / budget_unit(kind)[0] if is_billed_kind(kind) else unit_hours(kind, unit_ms)
    )
