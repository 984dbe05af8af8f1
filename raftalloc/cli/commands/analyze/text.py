"""The tables and charts of the analyses."""

from collections import Counter
from decimal import MAX_PREC, ROUND_HALF_UP, Context, Decimal, localcontext
from typing import TYPE_CHECKING, Final

from raftalloc.cli import charts, output
from raftalloc.cli.charts import format_number
from raftalloc.core.model.accounting.billing import UNMETERED
from raftalloc.core.model.quantities import display_unit
from raftalloc.values.shares import format_share

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.api.v1 import analytics_pb2
    from raftalloc.replay.counterfactual.effect import ReplayEffect

CHART_WIDTH_MAX: Final = 100
_OPTIONAL_COLUMNS: Final = (
    "UNIT", "WAITED", "REJECTED", "IDLE RESERVED", "STRANDED", "PREEMPTED", "REPORTED", "RENEWS", "EARLIEST", "BASIS",
)  # fmt: skip
_BUDGET_COLUMNS: Final = (
    "QUOTA", "KIND", "PERIOD", "BUDGET#", "SPENT#", "COMMITTED#", "DELEGATED#", "AVAILABLE#",
    "RUNS OUT", "EARLIEST", "RENEWS", "BASIS",
)  # fmt: skip
_PIPED_BUDGET_COLUMNS: Final = (
    "QUOTA", "KIND", "PERIOD", "", "LEFT#", "OF#", "RUNS OUT", "EARLIEST", "RENEWS", "BASIS",
    "SPENT#", "COMMITTED#", "AVAILABLE#", "DELEGATED#",
)  # fmt: skip
"""Scripts may read these by position, so only append."""
_UNUSED_NODES_SHOWN: Final = 20
_TREND_TEXT_WIDTH: Final = 70
"""The width of a trend's row without its chart."""
_API_COLUMNS: Final = {
    "requests": "REQUESTS#",
    "input_tokens": "INPUT#",
    "output_tokens": "OUTPUT#",
    "cache_read_tokens": "CACHE READS#",
    "cache_write_tokens": "CACHE WRITES#",
    "cache_write_1h_tokens": "CACHE WRITES#",
    "tokens": "OTHER TOKENS#",
}
_ESTIMATED_COLUMN: Final = "ESTIMATED TOKENS#"


def print_period(period: analytics_pb2.AnalysisPeriod) -> None:
    is_complete = period.complete_from_ms <= period.from_ms
    coverage = "" if is_complete else f" only from {_time(period.complete_from_ms)}"
    output.print_wrapped(
        f"Period: {_time(period.from_ms)} to {_time(period.until_ms)}. The history is complete{coverage}."
    )


def print_trends(response: analytics_pb2.TrendsResponse) -> None:
    if not response.trends:
        output.print_line("Nothing was recorded in this period.")
        return
    tops: dict[str, float] = {}  # The series of a kind share a scale.
    for each in response.trends:
        tops[each.kind or each.metric] = max(each.peak, tops.get(each.kind or each.metric, 0))
    width = min(max(output.console().width - _TREND_TEXT_WIDTH, 16), CHART_WIDTH_MAX // 2)
    rows = [
        (
            " ".join(filter(None, (each.kind, each.metric.replace("_", " "), each.group))),
            charts.sparkline(each.values, tops[each.kind or each.metric], width),
            *(
                format_number(value) if len(each.gaps) < len(each.values) else "-"
                for value in (each.mean, each.peak)
            ),
            _signed(each.change_per_day) if each.HasField("change_per_day") else "-",
            each.unit,
        )
        for each in response.trends
    ]
    _table("", ("SERIES", "", "MEAN#", "PEAK#", "PER DAY#", "UNIT"), rows)
    step = output.format_duration(response.step_ms)
    output.print_line("", note=f"steps of {step} from {_time(response.start_ms)}")


def print_efficiency(response: analytics_pb2.EfficiencyResponse) -> None:
    rows = [
        (
            each.kind,
            format_number(each.allocated_hours),
            charts.bar(each.efficiency, 1, 10) if each.HasField("efficiency") else "",
            _share(each.efficiency) if each.HasField("efficiency") else "-",
            format_number(each.idle_reserved_hours),
            format_number(each.preempted_hours),
            format_number(each.stranded_hours) if each.capacity_hours else "-",
            f"{each.unit} x h",
        )
        for each in response.kinds
    ]
    columns = (
        "KIND",
        "ALLOCATED#",
        "",
        "USED#",
        "IDLE RESERVED#",
        "PREEMPTED#",
        "STRANDED#",
        "UNIT",
    )
    _table("", columns, rows, empty="Nothing was recorded in this period.")
    loads = [
        (
            each.kind,
            _share(each.allocated_hours / each.capacity_hours),
            _share(each.measured_hours / each.measured_capacity_hours),
            _share(each.measured_capacity_hours / each.capacity_hours),
        )
        for each in response.kinds
        if each.measured_capacity_hours and each.capacity_hours
    ]
    _table("Load on the nodes", ("KIND", "ALLOCATED#", "MEASURED#", "COVERED#"), loads)
    sizes = [
        (
            each.agent_type,
            each.kind,
            *map(format_number, (each.requested, each.used, each.peak)),
            "-" if each.advice == "none" else format_number(each.suggested),
            each.unit,
            _share(each.coverage),
            each.note or each.advice,
        )
        for each in response.sizes
    ]
    titles = (
        "AGENT TYPE",
        "KIND",
        "REQUESTED#",
        "USED#",
        "PEAK#",
        "SUGGESTED#",
        "UNIT",
        "REPORTED#",
        "",
    )
    _table("Size per allocation", titles, sizes)


def print_bottlenecks(response: analytics_pb2.BottlenecksResponse) -> None:
    rows = [
        (
            str(rank),
            each.description,
            charts.bar(each.share, 1, 10),
            _share(each.share),
            _seconds(each.wait_seconds),
            str(each.rejections),
            each.suggestion,
        )
        for rank, each in enumerate(response.bottlenecks, 1)
    ]
    columns = ("#", "CAUSE", "", "SHARE#", "WAITED#", "REJECTED#", "SUGGESTION")
    _table("", columns, rows, empty="No request waited or was rejected for a shortage.")
    if response.rejections and response.wait_seconds:
        weight = _seconds(response.rejection_weight_seconds)
        output.print_line("", note=f"a rejection counts as {weight} of waiting")


def print_effect(bottleneck: analytics_pb2.Bottleneck, effect: ReplayEffect) -> None:
    before = effect.before
    after = effect.after
    changes = (
        ("p90 wait", before.p90_wait, after.p90_wait, _seconds),
        ("mean wait", before.mean_wait, after.mean_wait, _seconds),
        ("rejections", before.rejected, after.rejected, "{:.0f}".format),
    )
    improvements = (
        f"cut {name} from {show(old)} to {show(new)}"
        for name, old, new, show in changes
        if new < old
    )
    result = next(improvements, "cut neither waits nor rejections")
    amount = f"{format_number(effect.increase)} more {display_unit(effect.kind)}"
    if effect.increase == 1 and amount.endswith(("GPUs", "cores")):
        amount = amount[:-1]
    output.print_wrapped(f"\n{bottleneck.description}: {amount} would have {result}.")
    rows = [(name, show(old), show(new)) for name, old, new, show in changes]
    _table(
        "",
        ("", "RECORDED#", "REPLAYED#"),
        [*rows, ("grants", str(before.granted), str(after.granted))],
    )
    output.print_wrapped(
        "", note=f"replayed from {_time(effect.from_ms)} to {_time(effect.until_ms)}"
    )
    for assumption in effect.assumptions:
        output.print_wrapped("", note=f"assumed: {assumption}")


def print_forecast(response: analytics_pb2.ForecastResponse) -> None:
    for each in response.kinds:
        print_kind_forecast(each, each.kind)
    parts = [
        (
            f"{each.gpu_model} {each.kind}".lstrip(),
            each.pool or "(none)",
            format_number(each.capacity),
            format_number(max(each.mean)) if each.mean else "-",
            each.unit,
            _describe_outlook(each),
        )
        for each in response.pools
    ]
    _table("By pool", ("KIND", "POOL", "IN SERVICE#", "PEAK#", "UNIT", "OUTLOOK"), parts)
    _print_budgets(response.budgets)


def _print_budgets(budgets: Sequence[analytics_pb2.BudgetForecast]) -> None:
    is_delegated = any(each.delegated_hours for each in budgets)
    columns = [
        title
        for title in (_BUDGET_COLUMNS if output.is_brief() else _PIPED_BUDGET_COLUMNS)
        if is_delegated or title != "DELEGATED#"
    ]
    rows = [[cells[title] for title in columns] for cells in map(_budget_cells, budgets)]
    _table("Budgets, in unit-hours, tokens or money", columns, rows)


def _budget_cells(budget: analytics_pb2.BudgetForecast) -> dict[str, str]:
    """Return a budget's cells by their column."""
    shows_length = budget.length_ms and output.is_brief()
    return {
        "QUOTA": budget.quota,
        "KIND": budget.kind,
        "PERIOD": output.format_duration(budget.length_ms) if shows_length else budget.period,
        "": charts.bar(budget.left_hours, budget.budget_hours, 10),
        "LEFT#": format_number(budget.left_hours),
        "OF#": format_number(budget.budget_hours),
        "BUDGET#": format_number(budget.budget_hours),
        "SPENT#": format_number(budget.spent_hours),
        "COMMITTED#": format_number(budget.committed_hours),
        "DELEGATED#": format_number(budget.delegated_hours),
        "AVAILABLE#": format_number(budget.available_hours),
        "RUNS OUT": _time(budget.exhausted_ms),
        "EARLIEST": _time(budget.earliest_exhausted_ms),
        "RENEWS": _time(budget.next_renewal_ms),
        "BASIS": budget.basis,
    }


def print_kind_forecast(forecast: analytics_pb2.KindForecast, name: str) -> None:
    if not forecast.mean:
        if forecast.shortages:
            output.print_wrapped(f"{name} {_describe_outlook(forecast)}.")
        output.print_wrapped(f"{name}: {forecast.note}")
        return
    capacity = forecast.capacity if forecast.HasField("capacity") else None
    bounds = list(zip(forecast.lower, forecast.mean, forecast.upper, strict=True))
    highest = max(bounds, key=lambda each: each[1])
    lower, peak, upper = map(format_number, highest)
    horizon = output.format_duration(len(bounds) * 3_600_000)
    output.print_wrapped(
        f"{name}: demand peaks at {f'{peak} {forecast.unit}'.strip()} in the next {horizon}",
        note=f"80% interval {lower} to {upper}",
    )
    width = min(max(output.console().width - 14, 20), CHART_WIDTH_MAX)
    output.print_line("\n".join(charts.forecast_chart(forecast.history, bounds, capacity, width)))
    output.print_line("", note=f"{'':12}█ history  ┬ now  ● forecast  ░ 80% interval  ─ capacity")
    outlook = _describe_outlook(forecast)
    if forecast.shortages:
        output.print_wrapped(f"{name} {outlook}.")
    elif capacity is not None:
        output.print_wrapped(
            f"The capacity of {format_number(capacity)} {forecast.unit} {outlook}."
        )
    output.print_wrapped(f"{describe_backtest(forecast)}\n")


def _describe_outlook(forecast: analytics_pb2.KindForecast) -> str:
    if forecast.shortages:
        return f"is short now: {'; '.join(forecast.shortages)}"
    if not forecast.mean:
        return "no past demand" if forecast.unused else "no forecast yet"
    outlook = f"lasts beyond {output.format_duration(len(forecast.mean) * 3_600_000)}"
    if forecast.exhausted_ms:
        outlook = f"runs out at {_time(forecast.exhausted_ms)}"
    if forecast.earliest_exhausted_ms != forecast.exhausted_ms:
        outlook += f", but the upper bound exceeds it at {_time(forecast.earliest_exhausted_ms)}"
    return outlook


def describe_backtest(forecast: analytics_pb2.KindForecast) -> str:
    if not forecast.HasField("backtest"):
        return f"No backtest: {forecast.note}. {forecast.horizon_note}".rstrip()
    result = forecast.backtest
    return (
        f"Backtest of {output.pluralize(result.origins, 'day-ahead forecast')}: MASE {result.mase:.2f} "
        f"(daily naive {result.naive_mase:.2f}); the 80% interval covered {result.coverage:.0%}."
        f"\n{forecast.horizon_note}"
    ).rstrip()


def print_backtests(response: analytics_pb2.ForecastResponse) -> None:
    for each in response.kinds:
        output.print_wrapped(f"{each.kind}: {describe_backtest(each)}")


def print_cost(response: analytics_pb2.CostResponse, by: Sequence[str]) -> None:
    largest = max((each.total for each in response.groups), default=0)
    rows = [
        (
            *(each.group, each.subgroup)[: len(by)],
            *map(_money, (each.allocated, each.reserved, each.api, each.total)),
            charts.bar(each.total, largest, 10 if output.is_brief() else 16),
            _cost_notes(each),
        )
        for each in response.groups
    ]
    fields = (name.replace("_", " ").upper() for name in by)
    columns = (*fields, "ALLOCATED#", "RESERVED#", "API#", "TOTAL#", "", "")
    _table("", columns, rows, empty="Nothing was used in this period.")
    currency = f" {response.currency}".rstrip()
    output.print_line(f"Total: {_money(response.total)}{currency}.")
    if response.fleet:
        charged = sum(each.allocated + each.reserved for each in response.groups)
        excess = f" - {_money(response.overdrawn)} above capacity" if response.overdrawn else ""
        output.print_wrapped(
            f"Fleet: {_money(response.fleet)}{currency} = {_money(charged)} charged + "
            f"{_money(response.idle)} idle + {_money(response.out_of_service)} out of service{excess}."
        )
    _print_api_usage(response)
    pools = [
        (each.pool or "(none)", _money(each.amount), ", ".join(each.dedicated_to))
        for each in response.idle_pools
    ]
    if any(each.pool for each in response.idle_pools):
        _table("Idle by pool", ("POOL", "AMOUNT#", "DEDICATED TO"), pools)
    nodes = [
        (each.node_id, each.pool or "-", _money(each.amount), each.kept_because or "(spare)")
        for each in response.unused_nodes[:_UNUSED_NODES_SHOWN]
    ]
    _table("Unused nodes", ("NODE", "POOL", "AMOUNT#", "KEPT BECAUSE"), nodes)
    if rest := response.unused_nodes[_UNUSED_NODES_SHOWN:]:
        amount = _money(sum(each.amount for each in rest))
        output.print_line("", note=f"{len(rest)} more cost {amount}; --json lists them")
    savings = [(_money(each.amount), each.suggestion) for each in response.savings]
    _table("Largest savings", ("AMOUNT#", "SUGGESTION"), savings)


def print_lines(response: analytics_pb2.CostResponse) -> None:
    amounts = [Decimal(each.amount) for each in response.lines]
    # One number of places aligns the decimal points, and rounds nothing.
    places = max((len(each.amount.partition(".")[2]) for each in response.lines), default=2)
    rows = [
        (
            each.agent_type or "(none)",
            each.item,
            each.model or each.gpu_model or "-",
            f"{Decimal(each.quantity):,f}",
            each.unit,
            "-" if each.incomplete else f"{amount:,.{places}f}",
            each.note,
        )
        for each, amount in zip(response.lines, amounts, strict=True)
    ]
    columns = ("QUOTA", "ITEM", "MODEL", "QUANTITY#", "UNIT", "AMOUNT#", "NOTE")
    if rows:
        output.print_table(output.table("", columns, rows))
    else:
        output.print_line("Nothing was used in this period.")
    with localcontext(prec=MAX_PREC):
        total = sum(amounts, Decimal())
    output.print_line(f"Total: {total:,.{places}f} {response.currency}".rstrip() + ".")


def _print_api_usage(response: analytics_pb2.CostResponse) -> None:
    """Print a row for each model."""
    costs = {(each.provider, each.model): each for each in response.api_costs}
    counts: dict[tuple[str, str], Counter[str]] = {key: Counter() for key in costs}
    for usage in response.api_usage:
        row = counts.setdefault((usage.provider, usage.model), Counter())
        row[_API_COLUMNS.get(usage.dimension, _API_COLUMNS["tokens"])] += usage.count
        if usage.dimension != "requests":
            row[_ESTIMATED_COLUMN] += usage.estimated
    titles = [
        title
        for title in dict.fromkeys((*_API_COLUMNS.values(), _ESTIMATED_COLUMN))
        if any(each[title] for each in counts.values())
    ]
    rows = []
    for (provider, model), each in counts.items():
        cost = costs.get((provider, model))
        priced = (_money(cost.cost), _cost_notes(cost)) if cost else ("-", "")
        rows.append((provider, model or "-", *(f"{each[title]:,}" for title in titles), *priced))
    _table("API usage", ("API", "MODEL", *titles, "COST#", ""), rows)


def _cost_notes(cost: analytics_pb2.GroupCost | analytics_pb2.ApiCost) -> str:
    notes = [f"{_money(cost.estimated)} estimated"] if cost.estimated else []
    return ", ".join(notes + ["plus unpriced usage"] * cost.incomplete)


def describe_unpriced(usage: analytics_pb2.UnpricedUsage) -> str:
    if usage.detail == UNMETERED:
        model = f" for model {usage.model}" if usage.model else ""
        calls = f"{format_number(usage.amount)} of the calls to {usage.name}{model}"
        return f"{calls} reported no usage, so their real cost is unknown"
    name = f"{usage.name}:{usage.detail}" if usage.detail else usage.name
    name += f" of model {usage.model}" if usage.model else ""
    return (
        f"{name} has no price, so {format_number(usage.amount)} {usage.unit} are not in the costs"
    )


def _table(
    title: str, columns: Sequence[str], rows: Iterable[Sequence[str]], empty: str = ""
) -> None:
    if rows := list(rows):
        if title:
            output.print_line("")
        output.print_table(output.table(title, columns, rows, _OPTIONAL_COLUMNS))
    elif empty:
        output.print_line(empty)


def _share(fraction: float) -> str:
    """A script may read a piped share as a number, so only a terminal gets `<1%`."""
    return format_share(fraction) if output.is_brief() or fraction >= 0.01 else f"{fraction:.0%}"


def _time(at_ms: int) -> str:
    return f"{output.format_time(at_ms)[:16]}Z" if at_ms else "-"


def _seconds(seconds: float) -> str:
    return output.format_duration(round(seconds * 1000)) if seconds >= 0.001 else "0s"


def _signed(value: float) -> str:
    return f"+{format_number(value)}" if value > 0 else format_number(value)


def _money(amount: float) -> str:
    """Format to cents, but never show a cost as zero. A half is rounded up, as in the web UI."""
    exact = Decimal(str(amount))
    if 0 < abs(amount) < 0.01:
        return f"{Context(prec=2, rounding=ROUND_HALF_UP).normalize(exact):f}"
    with localcontext(rounding=ROUND_HALF_UP):
        return f"{exact:,.2f}"
