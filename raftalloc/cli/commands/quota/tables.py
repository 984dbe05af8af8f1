"""Tables of the quota tree, budgets and delegations.

The tree has one row per quota and resource kind, with children indented below their parents and
agents as leaves. Optional columns are hidden when empty.
"""

from decimal import ROUND_FLOOR, ROUND_HALF_UP
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import quotas_pb2
from raftalloc.cli import output
from raftalloc.client.model.adjustments import effective_limit
from raftalloc.client.model.budgets import format_budget
from raftalloc.core.model.quotas.periods import COST, format_unit_seconds

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from raftalloc.cli.table import Table

    Kind = quotas_pb2.QuotaUsage.Kind

EMPTY_CELL: Final = "-"


def _format_amount(kind: Kind, amount: int) -> str:
    return output.format_rounded(kind.kind, amount) if amount else EMPTY_CELL


KIND_COLUMNS: Final[tuple[tuple[str, Callable[[Kind], str]], ...]] = (
    ("KIND", lambda kind: kind.kind),
    ("USED#", lambda kind: output.format_rounded(kind.kind, kind.used)),
    (
        "LIMIT#",
        lambda kind: (
            output.format_rounded(kind.kind, effective_limit(kind)) if kind.limited else "none"
        ),
    ),
    ("NOMINAL#", lambda kind: _format_amount(kind, kind.nominal)),
    ("BORROWED#", lambda kind: _format_amount(kind, kind.borrowed if kind.nominal else 0)),
    ("LENT#", lambda kind: _format_amount(kind, kind.lent)),
    (
        "ENTITLED#",
        lambda kind: (
            output.format_rounded(kind.kind, kind.entitlement) if kind.entitled else EMPTY_CELL
        ),
    ),
    ("PAST#", lambda kind: _format_amount(kind, kind.past_use)),
    (
        "LEFT#",
        lambda kind: (
            output.format_rounded(kind.kind, kind.available) if kind.bounded else EMPTY_CELL
        ),
    ),
)
"""Header and cell formatter of each per-kind column."""
_REQUIRED_COLUMNS: Final = ("QUOTA", "LIVE#", "SHARE#", "KIND", "USED#", "LIMIT#")
_OPTIONAL_COLUMNS: Final = (
    "LEFT", "LIVE", "SHARE", "NOMINAL", "BORROWED", "ENTITLED", "LENT", "FACTOR", "PAST",
)  # fmt: skip
_TITLES: Final = ("QUOTA", "LIVE#", "SHARE#", "FACTOR#", *(title for title, _ in KIND_COLUMNS))

_BUDGET_COLUMNS: Final = (
    "BUDGET OF", "KIND", "BUDGET", "SPENT#", "COMMITTED#", "DELEGATED#", "AVAILABLE#", "RUNS OUT", "RENEWS",
)  # fmt: skip
_PIPED_BUDGET_COLUMNS: Final = (
    "BUDGET OF", "KIND", "BUDGET", "SPENT#", "LEFT#", "RUNS OUT", "RENEWS", "COMMITTED#", "AVAILABLE#", "DELEGATED#",
)  # fmt: skip
"""Scripts may read these by position, so only append."""
_OPTIONAL_BUDGET_COLUMNS: Final = (
    "COMMITTED",
    "SPENT",
    "BUDGET",
    "DELEGATED",
    "RUNS OUT",
    "RENEWS",
)
_HOLDER_COLUMNS: Final = ("ID#", "AGENT", "WORKFLOW", "COMMITTED#", "ENDS")


_DELEGATION_COLUMNS: Final = (
    "DELEGATION#",
    "SOURCE",
    "AGENT",
    "KIND",
    "DELEGATED#",
    "LEFT#",
    "LIVE#",
    "UNTIL",
)


def tree_table(
    quotas: Iterable[quotas_pb2.QuotaUsage], agents: Iterable[quotas_pb2.AgentUsage] = ()
) -> Table:
    """Build the tree table, listing agents below the quota they are charged to."""
    leaves: dict[str, list[quotas_pb2.AgentUsage]] = {}
    for agent in agents:
        leaves.setdefault(agent.quota, []).append(agent)
    rows: list[tuple[str, ...]] = []
    for depth, quota in walk(quotas):
        rows += _quota_rows(depth, quota)
        for agent in leaves.get(quota.agent_type, ()):
            rows += _agent_rows(depth + 1, agent)
    shown = [
        column
        for column, title in enumerate(_TITLES)
        if title in _REQUIRED_COLUMNS or any(row[column] not in (EMPTY_CELL, "") for row in rows)
    ]
    picked = [tuple(row[column] for column in shown) for row in rows]
    return output.table("", tuple(_TITLES[column] for column in shown), picked, _OPTIONAL_COLUMNS)


def walk(
    quotas: Iterable[quotas_pb2.QuotaUsage],
) -> Iterator[tuple[int, quotas_pb2.QuotaUsage]]:
    """Yield `(depth, quota)` in pre-order. A quota whose parent is absent is a root."""
    listed = list(quotas)
    known = {quota.agent_type for quota in listed}
    children: dict[str, list[quotas_pb2.QuotaUsage]] = {}
    for quota in listed:
        children.setdefault(quota.parent if quota.parent in known else "", []).append(quota)
    pending = [(0, quota) for quota in reversed(children.get("", []))]
    while pending:
        depth, quota = pending.pop()
        yield depth, quota
        pending += [(depth + 1, child) for child in reversed(children.get(quota.agent_type, []))]


def _quota_rows(depth: int, quota: quotas_pb2.QuotaUsage) -> Iterator[tuple[str, ...]]:
    """Yield one row per resource kind, with the quota's name in the first."""
    marks = [*(word for word, is_set in _status_flags(quota) if is_set), *_deadline_notes(quota)]
    name = "  " * depth + quota.agent_type + (f" ({', '.join(marks)})" if marks else "")
    first = (name, _format_count(quota), format_share(quota), format_factor(quota))
    kinds = [tuple(format_cell(kind) for _, format_cell in KIND_COLUMNS) for kind in quota.kinds]
    yield (*first, *(kinds[0] if kinds else (EMPTY_CELL,) * len(KIND_COLUMNS)))
    for kind in kinds[1:]:
        yield ("", "", "", "", *kind)


def format_factor(quota: quotas_pb2.QuotaUsage) -> str:
    """Format the Slurm fair-share factor, which is set only if historical usage is tracked."""
    if not quota.HasField("fair_share_factor_millionths"):
        return EMPTY_CELL
    return f"{quota.fair_share_factor_millionths / 1_000_000:.3f}"


def format_share(quota: quotas_pb2.QuotaUsage) -> str:
    """Format the weighted dominant share. A zero-weight quota with any usage ranks last."""
    if not quota.weight and quota.share_millionths:
        return "last"
    return f"{quota.share_millionths / 10_000:.1f}%"


def _status_flags(quota: quotas_pb2.QuotaUsage) -> tuple[tuple[str, bool], ...]:
    return (
        ("implicit", quota.implicit),
        ("soft", quota.allowance.soft),
        ("over", is_over_quota(quota)),
    )


def _deadline_notes(quota: quotas_pb2.QuotaUsage) -> Iterator[str]:
    """Yield notes on the burst and over-quota deadlines."""
    if quota.burst_until_ms:
        yield f"bursts until {output.format_brief_time(quota.burst_until_ms)}"
    if quota.overrun_ms:
        yield f"preemption starts at {output.format_brief_time(quota.overrun_ms)}"


def is_over_quota(quota: quotas_pb2.QuotaUsage) -> bool:
    """Return whether usage exceeds a limit, which happens with soft or lowered limits."""
    over_borrowed = any(kind.borrowed > _borrowing_limit(quota, kind) for kind in quota.kinds)
    limited = any(kind.limited and kind.used > effective_limit(kind) for kind in quota.kinds)
    counted = quota.allowance.HasField("allocations_max")
    return (
        over_borrowed
        or limited
        or (counted and quota.allocations_count > quota.allowance.allocations_max)
    )


def _borrowing_limit(quota: quotas_pb2.QuotaUsage, kind: Kind) -> int:
    """Return the borrowing limit, or the borrowed amount if unlimited.

    The root cannot borrow a kind for which it has a nominal quota.
    """
    if not quota.parent and kind.kind in quota.allowance.nominal:
        return 0
    return quota.allowance.borrowing_limits.get(kind.kind, kind.borrowed)


def _format_count(quota: quotas_pb2.QuotaUsage) -> str:
    """Format the live allocation count, with its limit if set."""
    count = str(quota.allocations_count)
    has_limit = quota.allowance.HasField("allocations_max")
    return f"{count}/{quota.allowance.allocations_max}" if has_limit else count


def _agent_rows(depth: int, agent: quotas_pb2.AgentUsage) -> Iterator[tuple[str, ...]]:
    """Yield an agent's rows. A per-agent limit covers the whole subtree of the quota that sets it."""
    count = str(agent.allocations_count)
    if agent.HasField("allocations_max"):
        count += f"/{agent.allocations_max}"
    name = "  " * depth + f"@ {agent.agent_id}"
    for kind in agent.kinds or [quotas_pb2.AgentUsage.Kind()]:
        usage = quotas_pb2.QuotaUsage.Kind(
            kind=kind.kind, used=kind.used, limited=kind.limited, limit=kind.limit
        )
        cells = (
            [format_cell(usage) for _, format_cell in KIND_COLUMNS]
            if kind.kind
            else [EMPTY_CELL] * len(KIND_COLUMNS)
        )
        yield (name, count, "", "", *cells)
        name = count = ""


def print_budgets(
    quotas: Sequence[quotas_pb2.QuotaUsage],
    *,
    is_past_state: bool = False,
    all_columns: bool = False,
) -> None:
    """Print the budgets and delegations of the quotas, if any."""
    format_time = partial(output.format_relative_time, is_past_state=is_past_state)
    budgets = [(quota.agent_type, usage) for quota in quotas for usage in _budgets_of(quota)]
    is_delegated = any(usage.delegated_unit_s for _, usage in budgets)
    budget_columns = [
        title
        for title in (_BUDGET_COLUMNS if output.is_brief() else _PIPED_BUDGET_COLUMNS)
        if is_delegated or title != "DELEGATED#"
    ]
    cells = (_budget_cells(name, usage, format_time) for name, usage in budgets)
    rows = [[each[title] for title in budget_columns] for each in cells]
    delegation_rows = [
        row
        for quota in quotas
        for delegation in quota.delegations
        for row in _delegation_rows(quota.agent_type, delegation, format_time)
    ]
    for table in (
        output.table("", budget_columns, rows, _OPTIONAL_BUDGET_COLUMNS),
        output.table("", _DELEGATION_COLUMNS, delegation_rows, ("UNTIL", "SOURCE", "LIVE")),
    ):
        if table.rows:
            if output.is_brief():
                output.print_line("")
            output.print_table(table.with_all_columns() if all_columns else table)
    for quota in quotas:
        for usage in (*quota.budgets, *quota.workflow_budgets):
            if ids := ", ".join(map(str, usage.spared_allocation_ids)):
                output.print_line(
                    f"{quota.agent_type}: allocations {ids} go on, because the "
                    f"{usage.budget.kind} budget was already spent when it was set"
                )
        if hidden := quota.workflows_count - len(
            {each.workflow for each in quota.workflow_budgets}
        ):
            output.print_line(
                f"{quota.agent_type}: {hidden} workflows with more available are not shown"
            )


def _budgets_of(quota: quotas_pb2.QuotaUsage) -> tuple[quotas_pb2.BudgetUsage, ...]:
    return (*quota.budgets, *quota.workflow_budgets, *quota.budgets_above)


def _budget_owner(name: str, usage: quotas_pb2.BudgetUsage) -> str:
    return f"{name}, workflow {usage.workflow}" if usage.workflow else usage.quota or name


def print_holders(quota: quotas_pb2.QuotaUsage) -> None:
    """Print the allocations and reservations that hold each budget's commitment."""
    for usage in _budgets_of(quota):
        kind = usage.budget.kind
        rest = []
        if usage.holders_left_out:
            rest.append(output.pluralize(usage.holders_left_out, "more holder"))
        if usage.calls_unit_s:
            rest.append(f"API calls, with {_format_budget_amount(kind, usage.calls_unit_s)}")
        if not (usage.holders or rest):
            continue
        output.print_line("")
        output.print_wrapped(
            f"{_format_budget_amount(kind, usage.committed_unit_s)} committed of "
            f"{kind}={format_budget(usage.budget)} ({_budget_owner(quota.agent_type, usage)})",
            note=f"holders outside {quota.agent_type} are not listed" if usage.quota else "",
        )
        rows = [
            (
                str(each.allocation_id or f"reservation {each.reservation_id}"),
                each.agent_id or EMPTY_CELL,
                each.workflow_id or EMPTY_CELL,
                _format_budget_amount(kind, each.committed_unit_s),
                output.format_relative_time(each.ends_ms),
            )
            for each in usage.holders
        ]
        if rows:
            output.print_table(output.table("", _HOLDER_COLUMNS, rows, ("ENDS", "WORKFLOW")))
        if rest:
            output.print_wrapped(f"{'and' if rows else 'by'} {' and '.join(rest)}")


def _delegation_rows(
    name: str, delegation: quotas_pb2.DelegationUsage, format_time: Callable[[int], str]
) -> Iterator[tuple[str, ...]]:
    """Yield one row per kind. The source is the parent delegation, or else the quota."""
    until = "ended" if delegation.ended else format_time(delegation.expires_ms)
    for usage in delegation.kinds:
        yield (
            str(delegation.delegation_id),
            str(delegation.parent_id or name),
            delegation.agent_id,
            usage.kind,
            _format_budget_amount(usage.kind, usage.amount_unit_s),
            _format_budget_amount(usage.kind, usage.left_unit_s, ROUND_FLOOR),
            str(delegation.allocations_count),
            until,
        )


def _budget_cells(
    name: str, usage: quotas_pb2.BudgetUsage, format_time: Callable[[int], str]
) -> dict[str, str]:
    """Return a budget's cells by their column."""
    kind = usage.budget.kind
    share = 100 * usage.spent_unit_s // usage.budget.amount_unit_s
    caveat = ", incomplete" if usage.is_incomplete else ""
    return {
        "BUDGET OF": _budget_owner(name, usage),
        "KIND": kind,
        "BUDGET": format_budget(usage.budget),
        "SPENT#": f"{_format_budget_amount(kind, usage.spent_unit_s)} ({share}%{caveat})",
        "LEFT#": _format_budget_amount(kind, usage.left_unit_s, ROUND_FLOOR),
        "COMMITTED#": _format_budget_amount(kind, usage.committed_unit_s),
        "DELEGATED#": _format_budget_amount(kind, usage.delegated_unit_s),
        "AVAILABLE#": _format_budget_amount(kind, usage.available_unit_s, ROUND_FLOOR),
        "RUNS OUT": format_time(usage.spent_at_ms),
        "RENEWS": format_time(usage.ends_ms),
    }


def _format_budget_amount(kind: str, unit_s: int, rounding: str = ROUND_HALF_UP) -> str:
    text = format_unit_seconds(kind, unit_s)
    return output.format_money(text, rounding) if kind == COST else text
