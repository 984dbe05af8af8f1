"""Parse and format budgets, which limit consumption per period.

    100h/month                    100 unit-hours (GPU-, core- or GB-hours) per month
    1000000/day                   requests or queries, for api_quota and query_capacity
    10h/5h                        10 unit-hours in any rolling five-hour window
    100h/month,preempt,warn=50%   end allocations when exhausted; emit an event at 50%

Amounts may use other time units, such as 600m or 2d. A resource kind may have a list of budgets,
each with a different period.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from fractions import Fraction
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.model.quantities import check_kind
from raftalloc.client.model.times import length_ms, moment_of
from raftalloc.core.model.periods import (
    ALL,
    AMOUNT_S_MAX,
    HOUR_S,
    WARNINGS,
    measure_of,
    name_of,
    text_of_time,
)
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime

Budget = quotas_pb2.Budget
_AMOUNT: Final = re.compile(r"([0-9]{1,15}(?:\.[0-9]{1,6})?)([smhd]?)")
_SECONDS_OF: Final = {"s": 1, "m": 60, "h": HOUR_S, "d": 24 * HOUR_S}
_PERIODS: Final = {
    "day": Budget.PERIOD_DAY,
    "week": Budget.PERIOD_WEEK,
    "month": Budget.PERIOD_MONTH,
}
_AT_ZERO: Final = {"refuse": Budget.AT_ZERO_REFUSE, "preempt": Budget.AT_ZERO_PREEMPT}
_WARN: Final = "warn="


@dataclass(frozen=True, slots=True)
class BudgetFigures:
    """A budget and its consumption.

    Amounts are unit-hours (such as GPU-hours), or requests or queries for rate resources.

    Attributes:
        kind: Resource kind.
        budget: Budget text, such as "100h/month".
        amount: Amount allowed per period.
        spent: Amount consumed.
        left: Amount remaining.
        renews_at: When the next period starts or a rolling window next frees budget.
        spent_by: When the budget runs out at the current rate; None if not in this period.
    """

    kind: str
    budget: str
    amount: float
    spent: float
    left: float
    renews_at: datetime | None
    spent_by: datetime | None

    @classmethod
    def of(cls, use: quotas_pb2.BudgetUsage) -> BudgetFigures:
        """Convert from the protobuf message."""
        one, _ = measure_of(use.budget.kind)
        return cls(
            kind=use.budget.kind,
            budget=told(use.budget),
            amount=use.budget.amount_unit_s / one,
            spent=use.spent_unit_s / one,
            left=use.left_unit_s / one,
            renews_at=moment_of(use.ends_ms),
            spent_by=moment_of(use.spent_at_ms),
        )


@dataclass(frozen=True, slots=True)
class DelegationFigures:
    """The state of a budget delegation, in the units of `BudgetStatus`.

    Attributes:
        id: Delegation ID.
        parent_id: The delegation this one was taken from, or 0.
        agent_id: The agent recorded for the delegation.
        given: Delegated amount by resource kind.
        left: Amount by kind that is not spent, committed to live allocations or sub-delegated.
        allocations_count: Number of live allocations charged to the delegation.
        expires_at: Expiry time, or None.
        ended: Whether the delegation has ended. Its allocations still run to completion.
    """

    id: int
    parent_id: int
    agent_id: str
    given: Mapping[str, float]
    left: Mapping[str, float]
    allocations_count: int
    expires_at: datetime | None
    ended: bool

    @classmethod
    def of(cls, use: quotas_pb2.DelegationUsage) -> DelegationFigures:
        """Convert from the protobuf message."""
        units = {each.kind: measure_of(each.kind)[0] for each in use.kinds}
        return cls(
            id=use.delegation_id,
            parent_id=use.parent_id,
            agent_id=use.agent_id,
            given={each.kind: each.amount_unit_s / units[each.kind] for each in use.kinds},
            left={each.kind: each.left_unit_s / units[each.kind] for each in use.kinds},
            allocations_count=use.allocations_count,
            expires_at=moment_of(use.expires_ms),
            ended=use.ended,
        )


def budgets_of(given: Any, *, field: str) -> list[quotas_pb2.Budget]:
    """Parse a budget or list of budgets per kind, such as `{"gpu": "100h/month"}`.

    Raises `InvalidRequest` for `<field>.<kind>`.
    """
    if not hasattr(given, "items"):
        raise InvalidRequest(
            field,
            "must be a mapping of resource kinds to budgets",
            'for example, {gpu = "100h/month"}',
        )
    found = []
    for kind, written in given.items():
        check_kind(kind, field)
        texts = written if isinstance(written, list | tuple) else [written]
        found += [budget_of(kind, text, field=f"{field}.{kind}") for text in texts]
    return found


def budget_of(kind: str, text: Any, *, field: str) -> quotas_pb2.Budget:
    """Parse one budget, or raise `InvalidRequest`."""
    head, *words = text.split(",") if isinstance(text, str) else [""]
    amount, slash, period = head.partition("/")
    if not slash:
        example = "1000000/day" if measure_of(kind)[1] else "100h/month"
        raise InvalidRequest(
            field, f"{text!r:.40} is not a valid budget", f"for example, {example}"
        )
    budget = Budget(kind=kind, amount_unit_s=unit_s(kind, amount, field))
    if period in _PERIODS:
        budget.period = _PERIODS[period]
    else:
        budget.period, budget.length_ms = Budget.PERIOD_ROLLING, _length_of(period, field)
    for word in words:
        _add(budget, word, field)
    return budget


def _length_of(period: str, field: str) -> int:
    try:
        return length_ms(period, field=field)
    except InvalidRequest as error:
        remedy = "use day, week, month or a duration such as 5h"
        raise InvalidRequest(field, error.problem, remedy) from error


def unit_s(kind: str, text: str, field: str) -> int:
    """Convert `2h` or a request count to exact unit-seconds, or raise `InvalidRequest`."""
    found, (one, counted) = _AMOUNT.fullmatch(text), measure_of(kind)
    if found is None or bool(found[2]) == bool(counted):
        remedy = f"use a number of {counted}" if counted else "use a time such as 100h, 600m or 2d"
        raise InvalidRequest(field, f"{text!r:.40} is not a valid budget amount for {kind}", remedy)
    scale = one if counted else one // HOUR_S * _SECONDS_OF[found[2]]
    exact = Fraction(found[1]) * scale
    if exact.denominator != 1 or not 0 < exact <= AMOUNT_S_MAX:
        remedy = f"use more than 0 and at most {text_of_time(kind, AMOUNT_S_MAX)}, in whole seconds"
        raise InvalidRequest(field, f"{text!r:.40} is out of range or too precise", remedy)
    return exact.numerator


def _add(budget: quotas_pb2.Budget, word: str, field: str) -> None:
    """Parse `preempt`, `refuse`, `warn=50%` or `warn=none` into `budget`."""
    share = word.removeprefix(_WARN).removesuffix("%")
    if word in _AT_ZERO:
        budget.at_zero = _AT_ZERO[word]
    elif word == f"{_WARN}none":
        budget.warnings.append(ALL)
    elif word.startswith(_WARN) and share.isascii() and share.isdigit() and 0 < int(share) < 100:
        budget.warnings.append(int(share) * 10)
    else:
        remedy = "use preempt, refuse, warn=50% or warn=none"
        raise InvalidRequest(field, f"unknown option {word!r:.40}", remedy)


@dataclass(frozen=True, slots=True)
class Delegation:
    """A delegated part of a budget.

    Attributes:
        id: Delegation ID.
        token: Bearer secret. Pass it as `Terms(budget_token=...)` to spend the budget.
    """

    id: int
    token: str = field(repr=False)


def new_token() -> str:
    """Generate a delegation token on the client, so that retries use the same token."""
    return os.urandom(32).hex()


def told(budget: quotas_pb2.Budget) -> str:
    """Format a budget in the syntax of `parse_budget`, omitting defaults."""
    words = [
        f"{text_of_time(budget.kind, budget.amount_unit_s)}/{name_of(budget.period, budget.length_ms)}"
    ]
    if budget.at_zero == Budget.AT_ZERO_PREEMPT:
        words.append("preempt")
    warnings = [each for each in budget.warnings if each != ALL]
    if budget.warnings and not warnings:
        words.append(f"{_WARN}none")
    if tuple(warnings) != WARNINGS:
        words += [f"{_WARN}{each / 10:g}%" for each in warnings]
    return ",".join(words)


def by_kind(budgets: Iterable[quotas_pb2.Budget]) -> Mapping[str, str]:
    """Return the space-separated budgets of each resource kind."""
    found: dict[str, list[str]] = {}
    for budget in budgets:
        found.setdefault(budget.kind, []).append(told(budget))
    return {kind: " ".join(texts) for kind, texts in sorted(found.items())}
