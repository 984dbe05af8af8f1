"""`raftalloc analyze`: trends, efficiency, bottlenecks, forecasts and costs."""

from dataclasses import asdict, dataclass
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftalloc.api.json_form import to_json
from raftalloc.api.v1 import analytics_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.commands.analyze import records, text
from raftalloc.cli.commands.analyze.series_options import SeriesOptions
from raftalloc.cli.connection import Connection, report_command
from raftalloc.cli.month_options import MonthOptions
from raftalloc.cli.progress import ProgressBar
from raftalloc.cli.rollup_wait import query_rollups
from raftalloc.client.model import bill_lines
from raftalloc.errors import InvalidRequest
from raftalloc.values.groupings import grouped_fields, split_groupings
from raftalloc.values.kinds import parse_kind
from raftalloc.values.times import HOUR_MS

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.client import Client
    from raftalloc.replay.counterfactual.effect import ReplayEffect


app = typer.Typer(
    no_args_is_help=True, help="Analyze trends, efficiency, bottlenecks, forecasts and costs."
)

COST_PERIOD = "30d"

Since = Annotated[
    str,
    typer.Option(
        metavar="TIME",
        help="Start of the period: a duration ago (24h) or a timestamp (2026-12-01T09:00:00Z).",
    ),
]
Until = Annotated[
    str, typer.Option(metavar="TIME", help="End of the period, in the same form. Default: now.")
]
Kind = Annotated[str, typer.Option(metavar="NAME", help="Show only this resource kind.")]


@dataclass(frozen=True, slots=True)
class Shared:
    """The options of every analysis."""

    quota: Annotated[
        str, typer.Option(metavar="NAME", help="Count only the work in this quota's subtree.")
    ] = ""
    pool: Annotated[
        str, typer.Option(metavar="NAME", help="Count only this pool's nodes, work and requests.")
    ] = ""
    as_csv: Annotated[bool, typer.Option("--csv", help="Print CSV on stdout.")] = False

    def query(
        self,
        connection: Connection,
        method: str,
        request: Any,
        since: str = "",
        until: str = "",
        calendar: MonthOptions | None = None,
    ) -> Any:
        """Add the quota, the pool and any period to a request, and call a method of `client.analytics`."""
        self.check(connection)
        request.quota = self.quota
        request.pool = self.pool

        async def call(client: Client, now_ms: int, _: ProgressBar) -> Any:
            async def parse(text: str, field: str) -> int:
                if calendar is None:
                    return arguments.parse_past_time(text, field=field, now_ms=now_ms)
                return await calendar.parse_bound(client, text, field=field, now_ms=now_ms)

            if since:
                request.from_ms = max(1, await parse(since, "since"))
            if until not in ("", "now"):
                request.until_ms = max(1, await parse(until, "until"))
            return await getattr(client.analytics, method)(request, timeout=connection.timeout)

        return query_rollups(connection, call)

    def check(self, connection: Connection) -> None:
        if self.as_csv and connection.as_json:
            raise InvalidRequest("csv", "cannot be combined with --json", "pass only one of them")

    def show(
        self,
        connection: Connection,
        response: Any,
        print_text: Callable[[Any], None],
        write_csv: Callable[[Any], None],
        **extra: Any,
    ) -> None:
        """Print a response in the chosen form. `extra` is added to its JSON."""
        for warning in response.warnings:
            _warn(warning)
        if connection.as_json:
            output.show_json(to_json(response) | extra)
        elif self.as_csv:
            write_csv(response)
        else:
            print_text(response)
            text.print_period(response.period)


class TrendGroup(StrEnum):
    """Field by which trends are split."""

    TEAM = "team"
    AGENT_TYPE = "agent_type"
    WORKFLOW = "workflow"
    POOL = "pool"


class CostGroup(StrEnum):
    """Field by which costs are grouped."""

    TEAM = "team"
    AGENT_TYPE = "agent_type"
    WORKFLOW = "workflow"
    POOL = "pool"
    KIND = "kind"
    AGENT = "agent"
    MODEL = "model"
    DAY = "day"


@app.command()
@report_command
def trends(
    connection: Connection,
    shared: Shared,
    since: Since = "7d",
    until: Until = "",
    kind: Kind = "",
    by: Annotated[
        list[TrendGroup] | None, typer.Option(help="Also split the amounts by this field.")
    ] = None,
    step: Annotated[
        str,
        typer.Option(metavar="DURATION", help="Length of a step. Default: at most 200 steps."),
    ] = "",
) -> None:
    """Chart capacity, demand, grants, waits and rejections over time."""
    if by and len(set(by)) > 1:
        raise InvalidRequest("by", "takes one field for trends", "give --by once")
    request = analytics_pb2.TrendsRequest(
        kind=kind and parse_kind(kind, "kind"),
        by=by[0] if by else "",
        step_ms=arguments.parse_duration(step or None, field="step"),
    )
    response = shared.query(connection, "trends", request, since, until)
    shared.show(
        connection,
        response,
        text.print_trends,
        records.write_trends,
        trends=list(map(records.trend_record, response.trends)),
    )


@app.command()
@report_command
def efficiency(
    connection: Connection, shared: Shared, since: Since = "7d", until: Until = ""
) -> None:
    """Compare requested with used resources, and suggest a size per agent type.

    Also shows stranded capacity, idle reservations and work lost to preemption.
    """
    request = analytics_pb2.EfficiencyRequest()
    response = shared.query(connection, "efficiency", request, since, until)
    shared.show(connection, response, text.print_efficiency, records.write_efficiency)


@app.command()
@report_command
def bottlenecks(
    connection: Connection,
    shared: Shared,
    since: Since = "24h",
    until: Until = "",
    limit: Annotated[int, typer.Option(min=1, max=1000, help="Number of causes to show.")] = 10,
    replay: Annotated[
        bool,
        typer.Option(
            "--replay", help="Replay the period with the first suggestion that names an amount."
        ),
    ] = False,
    increase: Annotated[
        str,
        typer.Option(metavar="AMOUNT", help="Replay with this amount instead. Implies --replay."),
    ] = "",
) -> None:
    """Rank the resources, quotas, pools and rate limits that caused waits and rejections."""
    replay = replay or bool(increase)
    if replay and (until or shared.as_csv):
        other = "--until" if until else "--csv"
        raise InvalidRequest("replay", f"cannot be combined with {other}", f"remove {other}")
    request = analytics_pb2.BottlenecksRequest(limit=limit)
    response = shared.query(connection, "bottlenecks", request, since, until)
    show = partial(
        shared.show, connection, response, text.print_bottlenecks, records.write_bottlenecks
    )
    if not replay:
        return show()
    if not connection.as_json:
        show()  # The replay can take minutes.
    replayed = _replay(connection, response, increase)
    if connection.as_json:
        show(replay=replayed and {"rank": replayed[0] + 1, **asdict(replayed[1])})
    elif replayed:
        text.print_effect(response.bottlenecks[replayed[0]], replayed[1])
    return None


def _replay(
    connection: Connection, response: analytics_pb2.BottlenecksResponse, increase: str
) -> tuple[int, ReplayEffect] | None:
    """Replay the first bottleneck that can be, and return its position and the effect."""
    from raftalloc.cli.commands.simulation.policy import abort_evaluation
    from raftalloc.replay.counterfactual.effect import can_replay, replay_relief
    from raftalloc.replay.counterfactual.source import ClusterSource

    found = [
        position
        for position, each in enumerate(response.bottlenecks)
        if can_replay(each) and (increase or each.increase)
    ]
    if not found:
        _warn("nothing to replay: no bottleneck is on the amount of a resource, pool or quota")
        return None
    from_ms = response.period.from_ms
    minutes = (response.period.until_ms - from_ms) // 60_000
    with ProgressBar() as bar:
        bar.on_stop = abort_evaluation

        def progress(_index: int, at_ms: int) -> None:
            bar.show("replaying minutes", (at_ms - from_ms) // 60_000, minutes)

        bottleneck = response.bottlenecks[found[0]]
        return found[0], connection.call(
            lambda client: replay_relief(
                ClusterSource(client),
                bottleneck,
                from_ms,
                increase or None,
                progress,
                response.period.until_ms,
            )
        )


@app.command()
@report_command
def forecast(
    connection: Connection,
    shared: Shared,
    file: SeriesOptions,
    kind: Kind = "",
    horizon: Annotated[
        str, typer.Option(metavar="DURATION", help="How far to forecast, from 1h to 90d.")
    ] = "7d",
    backtest: Annotated[
        bool, typer.Option("--backtest", help="Show only the errors of forecasts on past data.")
    ] = False,
) -> None:
    """Forecast hourly demand with an 80% interval, and when capacity and budgets run out."""
    shared.check(connection)
    request = analytics_pb2.ForecastRequest(
        kind=kind and parse_kind(kind, "kind"),
        horizon_ms=arguments.parse_duration(horizon, field="horizon") or -1,
        quota=shared.quota,
        pool=shared.pool,
    )
    file.check()
    if file.series:
        return _forecast_file(connection, shared, file, request, only_backtest=backtest)
    response = shared.query(connection, "forecast", request)
    if shared.as_csv:
        for each in response.kinds:
            if each.shortages:
                _warn(f"{each.kind} is short now: {'; '.join(each.shortages)}")
            if each.note:
                _warn(f"{each.kind}: {each.note}")
            if each.horizon_note:
                output.print_wrapped(f"{each.kind}: {each.horizon_note}", error=True)
    if backtest:
        return shared.show(connection, response, text.print_backtests, records.write_backtests)
    return shared.show(connection, response, text.print_forecast, records.write_forecast)


def _forecast_file(
    connection: Connection,
    shared: Shared,
    file: SeriesOptions,
    request: analytics_pb2.ForecastRequest,
    *,
    only_backtest: bool,
) -> None:
    from raftalloc.analytics.analysis.forecast import check_horizon, forecast_series

    if field := next((name for name in ("kind", "quota", "pool") if getattr(request, name)), ""):
        raise InvalidRequest(field, "cannot be combined with --series", f"remove --{field}")
    check_horizon(request.horizon_ms)
    series = file.read(_warn)
    result = forecast_series(series.values, -(-request.horizon_ms // HOUR_MS), series.end_ms, None)
    figures = records.backtest_record(result) | records.horizon_record(result)
    steps = {"mean": list(result.mean), "lower": list(result.lower), "upper": list(result.upper)}
    if result.note and shared.as_csv:
        _warn(result.note)
    if result.horizon_note and shared.as_csv:
        output.print_wrapped(result.horizon_note, error=True)
    if connection.as_json:
        future: dict[str, Any] = (
            {} if only_backtest else {"start_ms": series.end_ms, "step_ms": HOUR_MS, **steps}
        )
        output.show_json(
            {
                **figures,
                "hours": len(series.values),
                "note": result.note,
                "horizon_note": result.horizon_note,
                **future,
            }
        )
    elif shared.as_csv and only_backtest:
        records.write_csv(list(figures), [figures])
    elif shared.as_csv:
        rows = (
            dict(
                zip(steps, values, strict=True), timestamp=(series.end_ms + hour * HOUR_MS) // 1000
            )
            for hour, values in enumerate(zip(*steps.values(), strict=True))
        )
        records.write_csv(("timestamp", *steps), rows)
    elif only_backtest:
        output.print_wrapped(text.describe_backtest(result))
    else:
        text.print_kind_forecast(result, file.series)


@app.command()
@report_command
def cost(
    connection: Connection,
    shared: Shared,
    calendar: MonthOptions,
    since: Since = COST_PERIOD,
    until: Until = "",
    by: Annotated[
        list[CostGroup] | None,
        typer.Option(help="Group costs by this field, or by two. Default: team."),
    ] = None,
    workflow: Annotated[str, typer.Option(metavar="ID", help="Count only this workflow.")] = "",
    lines: Annotated[
        bool,
        typer.Option(
            "--lines",
            help="Show a row for each quota and item, with its quantity and exact amount.",
        ),
    ] = False,
) -> None:
    """Show the cost of resources and API tokens, and the largest savings.

    Uses the prices from `raftalloc price set`. A date without a time or zone is
    a day of the billing zone.
    """
    if lines and by:
        raise InvalidRequest("by", "cannot be combined with --lines", "pass only one of them")
    first, second = split_groupings(by or CostGroup.TEAM)
    fields = grouped_fields(first, second)
    calendar.check(has_period=since != COST_PERIOD or bool(until), has_days=CostGroup.DAY in fields)
    request = analytics_pb2.CostRequest(
        by=first, then_by=second, workflow=workflow, lines=lines, **asdict(calendar)
    )
    is_default = since == COST_PERIOD and not until  # The server then chooses the start.
    response = shared.query(
        connection, "cost", request, "" if is_default else since, until, calendar
    )
    for usage in response.unpriced:
        _warn(text.describe_unpriced(usage))
    if lines:
        rows = [bill_lines.to_record(each, response.currency) for each in response.lines]
        return shared.show(connection, response, text.print_lines, records.write_lines, lines=rows)
    return shared.show(
        connection,
        response,
        partial(text.print_cost, by=fields),
        partial(records.write_cost, by=fields),
    )


def _warn(warning: str) -> None:
    output.print_wrapped(f"warning: {warning}", error=True)
