"""Parse and format budgets, which limit consumption per period.

    100h/month                    100 unit-hours (GPU-, core- or GB-hours) per month
    1000000/day                   requests or queries, for api_quota and query_capacity
    500/month                     money or tokens, for cost and tokens.PROVIDER
    5                             the same for the life of a workflow, in a workflow budget
    10h/5h                        10 unit-hours in any rolling five-hour window
    100h/month,preempt,warn=50%   end allocations when exhausted; emit an event at 50%

Amounts may use other time units, such as 600m or 2d. A resource kind may have a list of budgets,
each with a different period.
"""

import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.model.names import check_name
from raftalloc.core.model.quotas.periods import (
    AMOUNT_S_MAX,
    COST,
    DEFAULT_WARNINGS,
    EXHAUSTED,
    ROLLING_MS_MIN,
    budget_unit,
    format_period,
    format_unit_seconds,
    is_token_kind,
    rate_period_ms,
)
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import find_keyword
from raftalloc.values.kinds import by_kind, parse_budget_kind
from raftalloc.values.numbers import parse_percentage, remove_noise, split_unit
from raftalloc.values.prices import parse_money
from raftalloc.values.quantities import is_rate
from raftalloc.values.rates import PERIOD_MS_MAX, parse_count, parse_rate
from raftalloc.values.text import to_text
from raftalloc.values.times import HOUR_MS, exact_ms, to_datetime, to_period_ms

if TYPE_CHECKING:
    from fractions import Fraction

Budget = quotas_pb2.Budget
_PERIODS: Final = {
    "day": Budget.PERIOD_DAY,
    "week": Budget.PERIOD_WEEK,
    "month": Budget.PERIOD_MONTH,
}
_AT_ZERO: Final = {
    "refuse": Budget.AT_ZERO_REFUSE,
    "preempt": Budget.AT_ZERO_PREEMPT,
    "preempt-open-ended": Budget.AT_ZERO_PREEMPT_OPEN_ENDED,
}
_WARN: Final = "warn="
_BETWEEN_BUDGETS: Final = re.compile(
    r"(?<!^[a-z]{3})(?:[,;]? |(?<=[a-z%])[,;])(?=(?:[$€£¥+.]{0,3}|PT?)[0-9]|none\b)", re.IGNORECASE
)
"""A separator before an amount. A comma between digits groups thousands, and `USD 5` is one amount."""
_SPACE_IN_BUDGET: Final = re.compile(r" (?=[/=,;])|(?<=[/=]) |(?<=[$€£¥])(?<![0-9].) ")
_WARNING_PERCENT: Final = re.compile(r"[0-9]{1,2}(\.[0-9])?")


@dataclass(frozen=True, slots=True)
class BudgetStatus:
    """A budget and its consumption.

    Amounts are unit-hours (such as GPU-hours), requests or queries for rate resources, tokens, or
    currency units.

    Attributes:
        kind: Resource kind, "cost", "tokens" or "tokens.PROVIDER".
        budget: Budget text, such as "100h/month".
        amount: Amount allowed per period.
        spent: Amount consumed.
        left: Amount not yet spent. It includes `committed`, so new work can use only `available`.
        renews_at: When the next period starts or a rolling window next frees budget.
        spent_by: When the budget runs out at the current rate; None if not in this period.
        committed: The part of `left` that live allocations will spend, or that is held or committed for API calls.
        workflow: For a workflow budget, the workflow, or "(none)".
        is_incomplete: Whether a new budget still lacks the spending of its period before it was set.
        spared_allocation_ids: Up to 20 allocations without a duration that go on because the budget
            was already spent when it was set.
        available: What new work can use: `left` less `committed` and `delegated`, and at least 0.
        delegated: The uncommitted part of `left` that only the holders of a delegation's token can use.
    """

    kind: str
    budget: str
    amount: float
    spent: float
    left: float
    renews_at: datetime | None
    spent_by: datetime | None
    committed: float = 0.0
    workflow: str = ""
    is_incomplete: bool = False
    spared_allocation_ids: tuple[int, ...] = ()
    available: float = 0.0
    delegated: float = 0.0

    @classmethod
    def of(cls, use: quotas_pb2.BudgetUsage) -> BudgetStatus:
        """Convert from the protobuf message."""
        unit_size, _ = budget_unit(use.budget.kind)
        return cls(
            kind=use.budget.kind,
            budget=format_budget(use.budget),
            amount=use.budget.amount_unit_s / unit_size,
            spent=use.spent_unit_s / unit_size,
            left=use.left_unit_s / unit_size,
            renews_at=to_datetime(use.ends_ms),
            spent_by=to_datetime(use.spent_at_ms),
            committed=use.committed_unit_s / unit_size,
            workflow=use.workflow,
            is_incomplete=use.is_incomplete,
            spared_allocation_ids=tuple(use.spared_allocation_ids),
            available=use.available_unit_s / unit_size,
            delegated=use.delegated_unit_s / unit_size,
        )


@dataclass(frozen=True, slots=True)
class DelegationStatus:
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
    def of(cls, use: quotas_pb2.DelegationUsage) -> DelegationStatus:
        """Convert from the protobuf message."""
        units = {each.kind: budget_unit(each.kind)[0] for each in use.kinds}
        return cls(
            id=use.delegation_id,
            parent_id=use.parent_id,
            agent_id=use.agent_id,
            given={each.kind: each.amount_unit_s / units[each.kind] for each in use.kinds},
            left={each.kind: each.left_unit_s / units[each.kind] for each in use.kinds},
            allocations_count=use.allocations_count,
            expires_at=to_datetime(use.expires_ms),
            ended=use.ended,
        )


def parse_budgets(specs: Any, *, field: str, per_workflow: bool = False) -> list[quotas_pb2.Budget]:
    """Parse a budget or list of budgets per kind, such as `{"gpu": "100h/month"}`.

    Raises `InvalidRequest` for `<field>.<kind>`.
    """
    if not hasattr(specs, "items"):
        raise InvalidRequest(
            field,
            "must be a mapping of resource kinds to budgets",
            'for example, {gpu = "100h/month"}',
        )
    budgets = []
    for kind, spec in by_kind(specs, field, parse_budget_kind).items():
        texts = spec if isinstance(spec, list | tuple) else [spec]
        budgets += [
            parse_budget(kind, text, field=f"{field}.{kind}", per_workflow=per_workflow)
            for text in texts
        ]
    return budgets


def split_budgets(text: str) -> list[str]:
    """Split typed text such as `50/day, refuse 300/month` into its budgets."""
    text = _SPACE_IN_BUDGET.sub("", " ".join(text.split())).strip(" ,;")
    return _BETWEEN_BUDGETS.split(text) if text else []


def parse_budget(
    kind: str, text: Any, *, field: str, per_workflow: bool = False
) -> quotas_pb2.Budget:
    """Parse one budget, or raise `InvalidRequest`."""
    if per_workflow and isinstance(text, int | float | Decimal):
        text = str(text)
    head, *words = re.split(r",(?![0-9])", text) if isinstance(text, str) else [""]
    amount, slash, period = head.partition("/")
    if not (slash or (per_workflow and amount)):
        example = "1000000/day" if budget_unit(kind)[1] else "100h/month"
        example = "500/month" if kind == COST else example
        raise InvalidRequest(
            field, f"{text!r:.40} is not a valid budget", f"for example, {example}"
        )
    amount_unit_s = parse_unit_seconds(kind, amount, field)
    budget = (
        parse_period(kind, period, field)
        if slash
        else Budget(kind=kind, period=Budget.PERIOD_LIFETIME)
    )
    budget.amount_unit_s = amount_unit_s
    for option in words:
        _set_option(budget, option.replace(" ", "").lower(), field)
    return budget


def parse_period(kind: str, period: str, field: str) -> quotas_pb2.Budget:
    """Return a budget that has only a kind and a period, or raise `InvalidRequest`."""
    if calendar_period := find_keyword(period, _PERIODS):
        return Budget(kind=kind, period=_PERIODS[calendar_period])
    return Budget(
        kind=kind, period=Budget.PERIOD_ROLLING, length_ms=_parse_period_ms(period, field)
    )


def parse_caps(limits: Any, *, field: str) -> dict[str, quotas_pb2.Budget]:
    """Return, by kind, the budgets that limits such as "10000/day" stand for.

    A rate with a period of up to a minute is an ordinary limit, and is left out.
    """
    caps = {}
    for kind, text in by_kind(limits, field).items() if hasattr(limits, "items") else ():
        if not is_rate(kind, text):
            continue
        rate = parse_rate(text, field=f"{field}.{kind}")
        if rate.period_ms > ROLLING_MS_MIN:
            period = "day" if rate.period_ms == PERIOD_MS_MAX else f"{rate.period_ms}ms"
            budget = f"{rate.count}/{period},preempt"
            caps[kind] = parse_budget(kind, budget, field=f"{field}.{kind}")
    return caps


def implied_limit(cap: quotas_pb2.Budget) -> int:
    """Return the limit that is stored with a cap: its whole count, as a rate in the kind's unit."""
    return cap.amount_unit_s * 1000 // rate_period_ms(cap.kind)


def find_caps(quota: quotas_pb2.QuotaNode) -> list[quotas_pb2.Budget]:
    """Return the budgets that were set as limits. Their implied limit tells them from the rest."""
    return [
        budget
        for budget in quota.allowance.budgets
        if rate_period_ms(budget.kind)
        and budget.at_zero == Budget.AT_ZERO_PREEMPT
        and quota.limits.get(budget.kind) == implied_limit(budget)
    ]


def keep_refusals(old: quotas_pb2.Allowance, new: quotas_pb2.Allowance) -> None:
    """Let a budget that names no action keep `refuse`, so that repeating it never starts to end work."""
    for stored, wanted in (
        (old.budgets, new.budgets),
        (old.workflow_budgets, new.workflow_budgets),
    ):
        refusing = {budget_key(each) for each in stored if each.at_zero == Budget.AT_ZERO_REFUSE}
        for budget in wanted:
            if budget_key(budget) in refusing and not budget.at_zero:
                budget.at_zero = Budget.AT_ZERO_REFUSE


def budget_key(budget: quotas_pb2.Budget) -> tuple[str, int, int]:
    """Identify a budget among those of its quota, by kind and period."""
    return budget.kind, budget.period, budget.length_ms


def find_budget(budgets: Iterable[Budget], like: Budget) -> Budget | None:
    """Return the budget that has the same kind and period."""
    return next((each for each in budgets if budget_key(each) == budget_key(like)), None)


def _parse_period_ms(period: str, field: str) -> int:
    try:
        return to_period_ms(period, field=field)
    except InvalidRequest as error:
        remedy = "use day, week, month or a duration such as 5h"
        raise InvalidRequest(field, error.problem, remedy) from error


def parse_unit_seconds(kind: str, text: str, field: str) -> int:
    """Convert `2h`, a request count or money to exact unit-seconds, or raise `InvalidRequest`."""
    unit_size, count_unit = budget_unit(parse_budget_kind(kind, field))
    if kind == COST:
        remedy = "use an amount of money such as 2.50"
        if re.search("[A-Za-z]{3}", text):
            remedy += ", without the name of a currency, which is that of the prices"
        amount = parse_money(text, field=field, remedy=remedy)
        precision = "with at most nine decimals"
    else:
        amount = _parse_count_or_hours(kind, text, field)
        precision = f"in whole {count_unit or 'seconds'}"
    # An export can give a fraction such as 1/60000 of a request only as a rounded decimal.
    exact = remove_noise(amount * unit_size)
    if exact.denominator != 1 or not 0 < exact <= AMOUNT_S_MAX:
        largest = format_unit_seconds(kind, AMOUNT_S_MAX - AMOUNT_S_MAX % unit_size)
        remedy = f"use more than 0 and at most {largest}, {precision}"
        raise InvalidRequest(field, f"{text!r:.40} is out of range or too precise", remedy)
    return exact.numerator


def build_spending_adjustment(
    quota: str, kind: str, amount: object, reason: str, workflow: str
) -> quotas_pb2.AdjustSpendingRequest:
    """Convert a signed amount such as `-32.5` or `+2h`, or raise `InvalidRequest`."""
    kind = parse_budget_kind(kind, "kind")
    text = to_text(amount).strip()
    is_credit = text.startswith("-")
    unit_s = parse_unit_seconds(kind, text[1:] if is_credit else text.removeprefix("+"), "amount")
    if not isinstance(reason, str) or not reason.strip() or not reason.isprintable():
        raise InvalidRequest("reason", "must be one line of text", "say why, for the audit trail")
    return quotas_pb2.AdjustSpendingRequest(
        quota=check_name(quota, field="quota"),
        kind=kind,
        amount_unit_s=-unit_s if is_credit else unit_s,
        reason=reason,
        workflow=check_name(workflow, field="workflow", optional=True),
    )


def _parse_count_or_hours(kind: str, text: str, field: str) -> Fraction:
    _, count_unit = budget_unit(kind)
    remedy = (
        f"use a number of {count_unit}" if count_unit else "use a time such as 100h, 600m or 2d"
    )
    invalid = InvalidRequest(field, f"{text!r:.40} is not a valid budget amount for {kind}", remedy)
    if not (count_unit or split_unit(text)[1]):
        raise invalid  # A bare number could be seconds or hours.
    try:
        if count_unit:
            return parse_count(text, field=field)
        return exact_ms(text, field=field) / HOUR_MS
    except InvalidRequest:
        raise invalid from None


def _set_option(budget: quotas_pb2.Budget, option: str, field: str) -> None:
    """Parse an action such as `refuse`, or `warn=50%` or `warn=none`, into `budget`."""
    share = option.removeprefix(_WARN).removesuffix("%")
    if option in _AT_ZERO:
        budget.at_zero = _AT_ZERO[option]
    elif option == f"{_WARN}none":
        budget.warnings.append(EXHAUSTED)
    elif option.startswith(_WARN) and _WARNING_PERCENT.fullmatch(share) and float(share) > 0:
        budget.warnings.append(parse_percentage(share, field=field))
    elif "/" in option:
        problem = f"{option!r:.40} is a second budget"
        raise InvalidRequest(field, problem, "give each budget of a kind separately")
    else:
        remedy = "use preempt, preempt-open-ended, refuse, warn=50% or warn=none"
        raise InvalidRequest(field, f"unknown option {option!r:.40}", remedy)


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


def format_budget(budget: quotas_pb2.Budget) -> str:
    """Format a budget in the syntax of `parse_budget`, omitting defaults."""
    words = [format_unit_seconds(budget.kind, budget.amount_unit_s)]
    if budget.period != Budget.PERIOD_LIFETIME:
        words[0] += f"/{format_period(budget.period, budget.length_ms)}"
    if budget.at_zero == Budget.AT_ZERO_PREEMPT:
        words.append("preempt")
    elif budget.at_zero == Budget.AT_ZERO_REFUSE and not is_token_kind(budget.kind):
        words.append("refuse")
    warnings = [each for each in budget.warnings if each != EXHAUSTED]
    if budget.warnings and not warnings:
        words.append(f"{_WARN}none")
    if tuple(warnings) != DEFAULT_WARNINGS:
        words += [f"{_WARN}{each / 10:g}%" for each in warnings]
    return ",".join(words)


def format_budgets(budgets: Iterable[quotas_pb2.Budget]) -> Mapping[str, str]:
    """Return the space-separated budgets of each resource kind."""
    texts_by_kind: dict[str, list[str]] = {}
    for budget in budgets:
        texts_by_kind.setdefault(budget.kind, []).append(format_budget(budget))
    return {kind: " ".join(texts) for kind, texts in sorted(texts_by_kind.items())}
