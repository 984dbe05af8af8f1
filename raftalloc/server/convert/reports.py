"""Convert the requests and results of usage reports and allocation history."""

from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.analytics.ledger import GROUPINGS, KIND, NODE
from raftalloc.analytics.rates import MODES, PICOS_PER_MICRO, RATE_MAX, SUM, Rates
from raftalloc.analytics.rollups.bills import bills_to_proto
from raftalloc.analytics.rollups.history import HistoryQuery
from raftalloc.analytics.rollups.measures import WIDE_DIMENSIONS
from raftalloc.api.v1 import events_pb2, ledger_pb2, types_pb2
from raftalloc.core.columnar.columns import INT64_MAX
from raftalloc.core.model.quantities import unit_scale
from raftalloc.core.state.quotas.tree import QUOTA_DEPTH_MAX
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert.rollups import (
    LEVEL_DEFAULT,
    check_period,
    describe_gap,
    lost_to_proto,
)
from raftalloc.values.zones import parse_zone

if TYPE_CHECKING:
    from raftalloc.analytics.rollups.history import HistoryPage
    from raftalloc.analytics.rollups.periods import HeldPeriod
    from raftalloc.analytics.rollups.reader import Period
    from raftalloc.analytics.rollups.report import Report

RATES_MAX: Final = 1_000
SECOND_MS: Final = 1000


class _Usage(NamedTuple):
    """An amount times a duration, split into unit-seconds and a remainder to fit 64-bit fields.

    If `seconds` still overflows, it is capped, and `exact_ms` has the whole value as decimal text.
    """

    seconds: int
    remainder_ms: int
    exact_ms: str = ""


def check_report(request: ledger_pb2.ReportRequest) -> None:
    """Validate a report request and normalize its keywords. Raises InvalidRequest."""
    request.by, request.then_by = parse_groupings(request.by, request.then_by, GROUPINGS)
    request.timezone = request.timezone and parse_zone(request.timezone)
    check_period(request.from_ms, request.until_ms)
    validation.int_in_range("level", request.level, 0, QUOTA_DEPTH_MAX)
    validation.max_items("rates", request.rates, RATES_MAX)
    for index, rate in enumerate(request.rates):
        field = f"rates[{index}]"
        if rate.effective_ms:
            remedy = "omit it, or use Analytics.Cost with the stored prices"
            raise InvalidRequest(f"{field}.effective_ms", "is only for a price list", remedy)
        validation.vector(f"{field}.kind", {rate.kind: 1}, 1, 1)  # Checks only the kind.
        validation.optional_name(f"{field}.node_class", rate.node_class)
        validation.int_in_range(f"{field}.micros_per_hour", rate.micros_per_hour, 0, RATE_MAX)
        validation.int_in_range(
            f"{field}.picos_per_hour", rate.picos_per_hour, 0, PICOS_PER_MICRO - 1
        )
    mode = validation.one_of("billing", request.billing or SUM, MODES)
    request.billing = mode
    if mode != SUM and (parts := {request.by, request.then_by} & {KIND, NODE}):
        problem = f"{mode!r} bills whole allocations and cannot be grouped by {min(parts)}"
        raise InvalidRequest("billing", problem, "use 'sum' billing or group by another field")


def parse_groupings(by: str, then_by: str, choices: tuple[str, ...]) -> tuple[str, str]:
    """Normalize the groupings of a usage or cost report. Raises InvalidRequest."""
    by = validation.one_of("by", by, choices)
    then_by = then_by and validation.one_of("then_by", then_by, choices)
    if then_by == by:
        return by, ""
    if by in WIDE_DIMENSIONS and then_by in WIDE_DIMENSIONS:
        problem = f"cannot combine {by} with {then_by}, because their totals are stored apart"
        raise InvalidRequest("by", problem, "replace one of them with team, agent_type or day")
    return by, then_by


def team_level(request: ledger_pb2.ReportRequest) -> int:
    """Return the depth in the quota tree at which a quota counts as a team."""
    return request.level if request.HasField("level") else LEVEL_DEFAULT


def parse_rates(request: ledger_pb2.ReportRequest) -> Rates | None:
    """Return the prices of a checked request, or None if it has none."""
    picos = {
        (rate.kind, rate.node_class): rate.micros_per_hour * PICOS_PER_MICRO + rate.picos_per_hour
        for rate in request.rates
    }
    return Rates(picos, request.billing) if picos else None


def report_to_proto(report: Report) -> ledger_pb2.ReportResponse:
    period = report.period
    response = ledger_pb2.ReportResponse(
        from_ms=period.from_ms,
        until_ms=period.until_ms,
        complete_from_ms=_complete_from_ms(period),
        lost=lost_to_proto(period.lost),
        scoped=report.is_scoped,
        api_usage=bills_to_proto(report.bills),
        warnings=[*describe_gap(period.from_ms, period.complete_from_ms), *report.warnings],
    )
    for line in report.lines:
        usage = _split_usage(line.unit_ms)
        response.lines.add(
            group=line.group,
            subgroup=line.subgroup,
            account=line.account,
            kind=line.kind,
            node_class=line.node_class,
            scale=unit_scale(line.kind),
            unit_seconds=usage.seconds,
            unit_ms=usage.remainder_ms,
            exact_unit_ms=usage.exact_ms,
        )
    for (group, *subgroup, account), micros in report.costs.items():
        exact = str(micros) if micros > INT64_MAX else ""
        response.costs.add(
            group=group,
            subgroup="".join(subgroup),
            account=account,
            micros=min(micros, INT64_MAX),
            exact_micros=exact,
        )
    for kind in sorted({**report.capacity, **report.overdrawn}):
        capacity = _split_usage(report.capacity.get(kind, 0))
        overdrawn = _split_usage(report.overdrawn.get(kind, 0))
        response.totals.add(
            kind=kind,
            scale=unit_scale(kind),
            capacity_unit_seconds=capacity.seconds,
            capacity_unit_ms=capacity.remainder_ms,
            exact_capacity_unit_ms=capacity.exact_ms,
            overdrawn_unit_seconds=overdrawn.seconds,
            overdrawn_unit_ms=overdrawn.remainder_ms,
            exact_overdrawn_unit_ms=overdrawn.exact_ms,
        )
    return response


def _complete_from_ms(answer: Period | HistoryPage) -> int:
    """Return the time from which nothing was deleted, and nothing was lost in a restore."""
    ends_of_losses = [end_ms for _, end_ms in answer.lost]
    return max([answer.complete_from_ms, *ends_of_losses])


def _split_usage(unit_ms: int) -> _Usage:
    seconds, remainder_ms = divmod(unit_ms, SECOND_MS)
    if seconds > INT64_MAX:
        return _Usage(INT64_MAX, remainder_ms, exact_ms=str(unit_ms))
    return _Usage(seconds, remainder_ms)


def parse_history(request: events_pb2.HistoryRequest) -> HistoryQuery:
    """Validate a history request. Raises InvalidRequest."""
    return HistoryQuery(
        agent_id=validation.optional_name("agent_id", request.agent_id),
        workflow_id=validation.optional_name("workflow_id", request.workflow_id),
        from_ms=validation.time_ms("from_ms", request.from_ms),
        to_ms=validation.time_ms("to_ms", request.to_ms),
        limit=validation.page_size(request.page_size),
        before=validation.optional_id("page_before", request.page_before),
        under=validation.optional_name("under", request.under),
        search=validation.optional_name("search", request.search),
        node_id=validation.optional_name("node_id", request.node_id),
        ended_only=request.ended_only,
    )


def history_to_proto(query: HistoryQuery, page: HistoryPage) -> events_pb2.HistoryResponse:
    response = events_pb2.HistoryResponse(
        next_page_before=page.next_before,
        from_ms=query.from_ms,
        to_ms=page.to_ms,
        complete_from_ms=_complete_from_ms(page),
        lost=lost_to_proto(page.lost),
    )
    for row in page.rows:
        response.rows.add(
            allocation_id=row.allocation_id,
            agent_id=row.agent_id,
            agent_type=row.agent_type,
            workflow_id=row.workflow_id,
            node_id=row.node_id,
            resources=dict(row.demand),
            granted_ms=row.granted_ms,
            ended_ms=row.ended_ms,
            end_reason=row.reason,
            preempted=bool(row.preempted),
            index=row.index,
            waited_ms=row.waited_ms,
            priority=types_pb2.Priority.ValueType(row.priority),
            principal=row.principal,
            resized_ms=row.resized_ms,
            periods=map(_period_to_proto, row.periods),
        )
    return response


def _period_to_proto(period: HeldPeriod) -> events_pb2.HistoryResponse.Period:
    message = events_pb2.HistoryResponse.Period(
        start_ms=period.start_ms, end_ms=period.end_ms, end_reason=period.end_reason
    )
    if holding := period.holding:
        message.known = True
        message.resources.update(holding.demand)
        message.node_id = holding.node_id
        message.devices.update(holding.devices)
        message.quota = holding.quota
        message.billed_resources.update(holding.billed)
        message.billed_ms = period.billed_ms
    return message
