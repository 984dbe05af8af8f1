"""The CSV form of the analyses."""

import csv
import sys
from typing import TYPE_CHECKING, Any

from raftalloc.api.json_form import to_json
from raftalloc.cli import output
from raftalloc.client.model import bill_lines
from raftalloc.values.text import csv_cell

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from raftalloc.api.v1 import analytics_pb2

    Record = dict[str, Any]


def write_csv(
    columns: Sequence[str],
    records: Iterable[Mapping[str, object]],
    period: analytics_pb2.AnalysisPeriod | None = None,
    appended: Sequence[str] = (),
) -> None:
    """Write the named columns, the period and the `appended` columns. A missing value is an empty cell."""
    bounds = {} if period is None else _period_cells(period)
    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow((*columns, *bounds, *appended))
    for record in records:
        cells = (_format_cell(record.get(column)) for column in columns)
        later = (_format_cell(record.get(column)) for column in appended)
        writer.writerow((*cells, *bounds.values(), *later))


def _period_cells(period: analytics_pb2.AnalysisPeriod) -> dict[str, str]:
    return {
        "from": output.csv_time(period.from_ms),
        "to": output.csv_time(period.until_ms),
        "complete_from": output.csv_time(period.complete_from_ms),
    }


def _format_cell(value: object) -> object:
    if isinstance(value, bool):
        return str(value).lower()
    return csv_cell(value) if isinstance(value, str) else value


def trend_record(trend: analytics_pb2.Trend) -> Record:
    """Return a trend with None for its gaps."""
    record: Record = to_json(trend)
    for step in trend.gaps:
        record["values"][step] = None
    return record


def write_trends(response: analytics_pb2.TrendsResponse) -> None:
    rows = (
        {
            "time": output.csv_time(response.start_ms + step * response.step_ms),
            "value": value,
            **names,
        }
        for names in map(trend_record, response.trends)
        for step, value in enumerate(names["values"])
        if value is not None
    )
    write_csv(("time", "metric", "kind", "group", "value", "unit"), rows, response.period)


def write_efficiency(response: analytics_pb2.EfficiencyResponse) -> None:
    """Write a row per kind, and then a row per agent type, kind and requested size."""
    columns = (
        "agent_type", "kind", "unit", "capacity_hours", "allocated_hours", "reported_hours", "used_hours",
        "efficiency", "idle_reserved_hours", "preempted_hours", "stranded_hours", "requested", "used", "peak",
        "suggested", "saving_hours", "coverage",
    )  # fmt: skip
    write_csv(
        columns,
        map(to_json, (*response.kinds, *response.sizes)),
        response.period,
        ("advice", "note"),
    )


def write_bottlenecks(response: analytics_pb2.BottlenecksResponse) -> None:
    columns = (
        "rank", "cause", "kind", "name", "scope", "wait_seconds", "rejections", "share", "increase", "suggestion",
    )  # fmt: skip
    rows = ({"rank": rank, **to_json(each)} for rank, each in enumerate(response.bottlenecks, 1))
    write_csv(columns, rows, response.period, ("description", "add_nodes", "like_node"))


def write_forecast(response: analytics_pb2.ForecastResponse) -> None:
    def rows() -> Iterator[Record]:
        for each in response.kinds:
            shared = to_json(each)
            for step, bounds in enumerate(zip(each.mean, each.lower, each.upper, strict=True)):
                time = output.csv_time(response.start_ms + step * response.step_ms)
                yield {
                    **shared,
                    "time": time,
                    **dict(zip(("mean", "lower", "upper"), bounds, strict=True)),
                }

    columns = ("time", "kind", "mean", "lower", "upper", "capacity", "unit")
    write_csv(columns, rows(), response.period)


def backtest_record(forecast: analytics_pb2.KindForecast) -> Record:
    """Return the backtest's figures, which are null if there is none."""
    figures = to_json(forecast.backtest)
    return figures if forecast.HasField("backtest") else dict.fromkeys(figures)


def horizon_record(forecast: analytics_pb2.KindForecast) -> Record:
    """Return the longest horizon that was tested and its relative error, or nulls."""
    tested = forecast.horizon_backtest
    figures = {"tested_hours": tested.hours, "relative_error": tested.relative_error}
    return figures if tested.hours else dict.fromkeys(figures)


def write_backtests(response: analytics_pb2.ForecastResponse) -> None:
    rows = (
        {"kind": each.kind, **backtest_record(each), **horizon_record(each)}
        for each in response.kinds
    )
    write_csv(
        ("kind", "mase", "naive_mase", "coverage", "origins"),
        rows,
        response.period,
        ("tested_hours", "relative_error"),
    )


def write_lines(response: analytics_pb2.CostResponse) -> None:
    bounds = _period_cells(response.period)
    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow((*bill_lines.COLUMNS, *bounds))
    for line in response.lines:
        writer.writerow((*bill_lines.to_csv_row(line, response.currency), *bounds.values()))


def write_cost(response: analytics_pb2.CostResponse, by: Sequence[str]) -> None:
    groups = ("group", "subgroup")[: len(by)]
    columns = (*groups, "allocated", "reserved", "api", "total", "currency", "incomplete")
    rows = ({**to_json(each), "currency": response.currency} for each in response.groups)
    write_csv(columns, rows, response.period, ("estimated",))
