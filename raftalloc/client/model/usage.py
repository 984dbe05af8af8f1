"""Requests and results for usage and cost reports."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from decimal import Context, Decimal
from fractions import Fraction
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import ledger_pb2
from raftalloc.core.model.quantities import display_unit
from raftalloc.errors import InvalidRequest
from raftalloc.values.groupings import split_groupings
from raftalloc.values.kinds import parse_kind
from raftalloc.values.numbers import check_integer
from raftalloc.values.prices import PICO, parse_price
from raftalloc.values.quantities import Amount
from raftalloc.values.times import to_datetime, to_epoch_ms

if TYPE_CHECKING:
    from raftalloc.values.times import Timestamp

MICRO: Final = 1_000_000
HOUR_MS: Final = 3_600_000
SECOND_MS: Final = 1000
_EXACT: Final = Context(prec=60)


@dataclass(frozen=True, slots=True)
class UsageLine:
    """One report group's usage of one resource kind.

    Attributes:
        group: Value of the grouping field; empty for unattributed capacity.
        account: "used", "reserved", "idle" or "out_of_service".
        kind: Resource kind.
        node_class: The `class` attribute of the supplying nodes.
        unit_ms: Exact usage in canonical units x milliseconds.
        hours: Usage in unit-hours, such as core-hours. API quota is measured in requests per
            minute, so one unit-hour is 60 requests.
        unit: Display unit of `hours`.
        subgroup: Value of the second grouping field, if there is one.
    """

    group: str
    account: str
    kind: str
    node_class: str
    unit_ms: int
    hours: Fraction
    unit: str
    subgroup: str = ""


@dataclass(frozen=True, slots=True)
class UsageReport:
    """Usage and cost over a period.

    The lines of each resource kind sum exactly to `capacity + overdrawn`.

    Attributes:
        by: Grouping field.
        since: Start of the period.
        until: End of the period.
        lines: Usage by group, account and kind.
        costs: Cost by (group, account), or with two groupings by (group, subgroup, account), if
            rates were given.
        capacity: Fleet capacity in unit-hours, by kind.
        overdrawn: Unit-hours held in excess of a reduced node capacity, by kind.
        index: Log index of the report.
        warnings: Rates that match nothing, usage that has no rate, and missing or coarser data.
        complete_from: Time from which nothing is missing; `since` if the report is complete.
        scoped: Whether it has only the caller's quotas and pools, and so need not balance.
        api_usage: Billed requests and tokens by group, provider, model and dimension.
        then_by: Second grouping field, or empty.
    """

    by: str
    since: datetime | None
    until: datetime | None
    lines: tuple[UsageLine, ...]
    costs: Mapping[tuple[str, ...], Decimal]
    capacity: Mapping[str, Fraction]
    overdrawn: Mapping[str, Fraction]
    index: int
    warnings: tuple[str, ...] = ()
    complete_from: datetime | None = None
    scoped: bool = False
    api_usage: tuple[ledger_pb2.ApiUsage, ...] = ()
    then_by: str = ""

    @classmethod
    def of(cls, by: str | Sequence[str], answer: ledger_pb2.ReportResponse) -> UsageReport:
        """Convert from the protobuf response to a report grouped by `by`."""
        by, then_by = split_groupings(by)
        return cls(
            by,
            to_datetime(answer.from_ms),
            to_datetime(answer.until_ms),
            tuple(map(_line_from_proto, answer.lines)),
            {(*group_names(each, then_by), each.account): _to_cost(each) for each in answer.costs},
            {
                each.kind: _to_unit_hours(
                    _join(
                        each.capacity_unit_seconds,
                        each.capacity_unit_ms,
                        each.exact_capacity_unit_ms,
                    ),
                    each.scale,
                )
                for each in answer.totals
            },
            {
                each.kind: _to_unit_hours(
                    _join(
                        each.overdrawn_unit_seconds,
                        each.overdrawn_unit_ms,
                        each.exact_overdrawn_unit_ms,
                    ),
                    each.scale,
                )
                for each in answer.totals
                if each.overdrawn_unit_seconds or each.overdrawn_unit_ms
            },
            answer.index,
            tuple(answer.warnings),
            to_datetime(answer.complete_from_ms or answer.from_ms),
            answer.scoped,
            tuple(answer.api_usage),
            then_by,
        )


def group_names(
    row: UsageLine | ledger_pb2.ReportCost | ledger_pb2.ApiUsage, then_by: str
) -> tuple[str, ...]:
    """Return a row's value for each grouping field of its report."""
    return (row.group, row.subgroup) if then_by else (row.group,)


def build_report_request(
    by: str | Sequence[str],
    since: Timestamp | int,
    until: Timestamp | int | None = None,
    *,
    level: int = 1,
    rates: Mapping[str, Amount | Mapping[str, Amount]] | None = None,
    billing: str = "",
) -> ledger_pb2.ReportRequest:
    """Build a usage report request, or raise `InvalidRequest`.

    `since` and `until` are timestamps or epoch milliseconds; `until` defaults to now. `rates` holds
    prices per unit-hour, by kind or by kind and node class, with "" as the default class: `{"cpu":
    "0.04", "gpu": {"": 2, "a100": "3.5"}}`.
    """
    by, then_by = split_groupings(by)
    return ledger_pb2.ReportRequest(
        by=by,
        then_by=then_by,
        from_ms=check_integer(since, field="since")
        if isinstance(since, int)
        else to_epoch_ms(since, field="since", past=True),
        until_ms=check_integer(_until_ms(until), field="until"),
        level=check_integer(level, field="level", bits=32),
        rates=parse_rates(rates or {}),
        billing=billing,
    )


def parse_rates(
    rates: Mapping[str, Amount | Mapping[str, Amount]],
) -> list[ledger_pb2.Rate]:
    """Convert prices per unit-hour to messages, or raise `InvalidRequest`."""
    if not isinstance(rates, Mapping):
        raise InvalidRequest(
            "rates", "must be a mapping of kinds to prices", 'such as {"cpu": 0.04}'
        )
    messages = {}
    for name, node_class, price in _list_prices(rates):
        kind = parse_kind(name, "rates")
        field = f"rates.{name}" + (f".{node_class}" if node_class else "")
        if (kind, node_class) in messages:
            raise InvalidRequest(field, "is specified twice", "specify each rate once")
        micros, picos = divmod(parse_price(price, field=field), PICO // MICRO)
        messages[kind, node_class] = ledger_pb2.Rate(
            kind=kind, node_class=node_class, micros_per_hour=micros, picos_per_hour=picos
        )
    return list(messages.values())


def _list_prices(rates: Mapping[str, object]) -> Iterator[tuple[str, str, object]]:
    """Yield (kind, node class, price). A table within a kind's table belongs to a subtype."""
    for kind, rate in rates.items():
        for key, price in rate.items() if isinstance(rate, Mapping) else [("", rate)]:
            if isinstance(price, Mapping):
                yield from ((f"{kind}.{key}", str(name), each) for name, each in price.items())
            else:
                yield kind, str(key), price


def _until_ms(until: Timestamp | int | None) -> int:
    if until is None or isinstance(until, int):
        return until or 0
    return to_epoch_ms(until, field="until", past=True)


def _line_from_proto(line: ledger_pb2.ReportLine) -> UsageLine:
    unit_ms = _join(line.unit_seconds, line.unit_ms, line.exact_unit_ms)
    return UsageLine(
        line.group,
        line.account,
        line.kind,
        line.node_class,
        unit_ms,
        _to_unit_hours(unit_ms, line.scale),
        f"{display_unit(line.kind)} x h",
        line.subgroup,
    )


def _join(unit_seconds: int, unit_ms: int, exact_unit_ms: str) -> int:
    return int(exact_unit_ms) if exact_unit_ms else unit_seconds * SECOND_MS + unit_ms


def _to_unit_hours(unit_ms: int, scale: int) -> Fraction:
    return Fraction(unit_ms, scale * HOUR_MS)


def _to_cost(cost: ledger_pb2.ReportCost) -> Decimal:
    return _EXACT.divide(Decimal(cost.exact_micros or cost.micros), MICRO)
