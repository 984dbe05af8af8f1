"""Budgets as tables: what is spent of each, what is left, and until when; and what of them is handed on."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.cli import output
from raftalloc.client.model.budgets import told
from raftalloc.core.model.periods import text_of_time

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.api.v1 import quotas_pb2

_COLUMNS: Final = ("BUDGET OF", "KIND", "BUDGET", "SPENT#", "LEFT#", "SPENT BY", "RENEWS")


_HANDED_ON: Final = ("DELEGATION#", "OF", "BY", "KIND", "HANDED ON#", "LEFT#", "LIVE#", "UNTIL")


def show(quotas: Sequence[quotas_pb2.QuotaUsage]) -> None:
    """Print the budgets of these nodes, and what of those is handed on, if there is any."""
    rows = [_row(quota.agent_type, use) for quota in quotas for use in quota.budgets]
    handed_on = [
        row
        for quota in quotas
        for one in quota.delegations
        for row in _parts(quota.agent_type, one)
    ]
    for columns, some in ((_COLUMNS, rows), (_HANDED_ON, handed_on)):
        if some:
            output.console().print(output.table("", columns, some))


def _parts(name: str, one: quotas_pb2.DelegationUsage) -> Iterator[tuple[str, ...]]:
    """A row for each kind. OF: the quota, or the delegation that it is a part of."""
    until = "over" if one.ended else output.moment(one.expires_ms)
    for each in one.kinds:
        yield (
            str(one.delegation_id),
            str(one.parent_id or name),
            one.agent_id,
            each.kind,
            text_of_time(each.kind, each.amount_unit_s),
            text_of_time(each.kind, each.left_unit_s),
            str(one.allocations_count),
            until,
        )


def _row(name: str, use: quotas_pb2.BudgetUsage) -> tuple[str, ...]:
    """SPENT BY: when nothing is left if use stays as it is."""
    kind = use.budget.kind
    share = 100 * use.spent_unit_s // use.budget.amount_unit_s
    return (
        name,
        kind,
        told(use.budget),
        f"{text_of_time(kind, use.spent_unit_s)} ({share}%)",
        text_of_time(kind, use.left_unit_s),
        output.moment(use.spent_at_ms) if use.spent_at_ms else "-",
        output.moment(use.ends_ms),
    )
