"""A tree of quotas as a table: one node and kind a row, children below their parents, agents as leaves.

A column is an entry of COLUMNS; one in which nothing stands is left out, so that a rule which nobody uses
takes no room.

Budgets as tables: what is spent of each, what is left, and until when; and what of them is handed on.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import quotas_pb2
from raftalloc.cli import output
from raftalloc.client.model.adjustments import limit_now
from raftalloc.client.model.budgets import told
from raftalloc.core.model.periods import text_of_time
from raftalloc.core.model.quantities import text_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from rich.table import Table

    Kind = quotas_pb2.QuotaUsage.Kind

NOTHING: Final = "-"


def _amount(kind: Kind, amount: int) -> str:
    return text_of(kind.kind, amount) if amount else NOTHING


COLUMNS: Final[tuple[tuple[str, Callable[[Kind], str]], ...]] = (
    ("KIND", lambda kind: kind.kind),
    ("USED#", lambda kind: text_of(kind.kind, kind.used)),
    ("LIMIT#", lambda kind: text_of(kind.kind, limit_now(kind)) if kind.limited else "none"),
    ("OWN#", lambda kind: _amount(kind, kind.nominal)),
    ("BORROWED#", lambda kind: _amount(kind, kind.borrowed)),
    ("LENT#", lambda kind: _amount(kind, kind.lent)),
    ("ENTITLED#", lambda kind: text_of(kind.kind, kind.entitlement) if kind.entitled else NOTHING),
    ("PAST#", lambda kind: _amount(kind, kind.past_use)),
    ("LEFT#", lambda kind: text_of(kind.kind, kind.available) if kind.bounded else NOTHING),
)
"""Title, and what stands there for a kind of a node."""
_ALWAYS: Final = ("QUOTA", "LIVE#", "SHARE#", "KIND", "USED#", "LIMIT#")
_TITLES: Final = ("QUOTA", "LIVE#", "SHARE#", "FACTOR#", *(title for title, _ in COLUMNS))


def table(
    quotas: Iterable[quotas_pb2.QuotaUsage], agents: Iterable[quotas_pb2.AgentUsage] = ()
) -> Table:
    """All the nodes given, and under each of them the agents that hold something of it."""
    leaves: dict[str, list[quotas_pb2.AgentUsage]] = {}
    for agent in agents:
        leaves.setdefault(agent.quota, []).append(agent)
    rows: list[tuple[str, ...]] = []
    for depth, quota in walk(quotas):
        rows += _node(depth, quota)
        for agent in leaves.get(quota.agent_type, ()):
            rows += _leaf(depth + 1, agent)
    shown = [
        place
        for place, title in enumerate(_TITLES)
        if title in _ALWAYS or any(row[place] not in (NOTHING, "") for row in rows)
    ]
    picked = [tuple(row[place] for place in shown) for row in rows]
    return output.table("", tuple(_TITLES[place] for place in shown), picked)


def walk(
    quotas: Iterable[quotas_pb2.QuotaUsage],
) -> Iterator[tuple[int, quotas_pb2.QuotaUsage]]:
    """(depth, node), children behind their parents; a node whose parent is not among them stands at the top."""
    nodes = list(quotas)
    known = {quota.agent_type for quota in nodes}
    below: dict[str, list[quotas_pb2.QuotaUsage]] = {}
    for quota in nodes:
        below.setdefault(quota.parent if quota.parent in known else "", []).append(quota)
    pending = [(0, quota) for quota in reversed(below.get("", []))]
    while pending:
        depth, quota = pending.pop()
        yield depth, quota
        pending += [(depth + 1, child) for child in reversed(below.get(quota.agent_type, []))]


def _node(depth: int, quota: quotas_pb2.QuotaUsage) -> Iterator[tuple[str, ...]]:
    """One row for each kind, the first with the name."""
    marks = [*(word for word, there in _marks(quota) if there), *_times(quota)]
    name = "  " * depth + quota.agent_type + (f" ({', '.join(marks)})" if marks else "")
    first = (name, _count(quota), share(quota), factor(quota))
    kinds = [tuple(told(kind) for _, told in COLUMNS) for kind in quota.kinds]
    yield (*first, *(kinds[0] if kinds else (NOTHING,) * len(COLUMNS)))
    for kind in kinds[1:]:
        yield ("", "", "", "", *kind)


def factor(quota: quotas_pb2.QuotaUsage) -> str:
    """Slurm's fair-share factor, where past use is remembered."""
    if not quota.HasField("fair_share_factor_millionths"):
        return NOTHING
    return f"{quota.fair_share_factor_millionths / 1_000_000:.3f}"


def share(quota: quotas_pb2.QuotaUsage) -> str:
    """Its dominant share of the fleet by its weight; one without weight is beyond all as soon as it holds anything."""
    if not quota.weight and quota.share_millionths:
        return "last"
    return f"{quota.share_millionths / 10_000:.1f}%"


def _marks(quota: quotas_pb2.QuotaUsage) -> tuple[tuple[str, bool], ...]:
    return ("implicit", quota.implicit), ("soft", quota.allowance.soft), ("over", is_over(quota))


def _times(quota: quotas_pb2.QuotaUsage) -> Iterator[str]:
    """Until when it may hold more than its rules allow."""
    if quota.burst_until_ms:
        yield f"bursts until {output.moment(quota.burst_until_ms)}"
    if quota.overrun_ms:
        yield f"some of it ends at {output.moment(quota.overrun_ms)}"


def is_over(quota: quotas_pb2.QuotaUsage) -> bool:
    """Whether more is taken than its rules allow: they were lowered, or are soft."""
    beyond = any(kind.borrowed > _may_borrow(quota, kind) for kind in quota.kinds)
    limited = any(kind.limited and kind.used > limit_now(kind) for kind in quota.kinds)
    counted = quota.allowance.HasField("allocations_max")
    return (
        beyond or limited or (counted and quota.allocations_count > quota.allowance.allocations_max)
    )


def _may_borrow(quota: quotas_pb2.QuotaUsage, kind: Kind) -> int:
    """By its own rules: root, once it has a quota of its own, nothing at all."""
    if not quota.parent and kind.kind in quota.allowance.nominal:
        return 0
    return quota.allowance.borrowing_limits.get(kind.kind, kind.borrowed)


def _count(quota: quotas_pb2.QuotaUsage) -> str:
    """Allocations that live, `of` how many may where that is ruled."""
    count = str(quota.allocations_count)
    ruled = quota.allowance.HasField("allocations_max")
    return f"{count}/{quota.allowance.allocations_max}" if ruled else count


def _leaf(depth: int, agent: quotas_pb2.AgentUsage) -> Iterator[tuple[str, ...]]:
    """What an agent holds; its limit is that of all it holds below the node that says so."""
    count = str(agent.allocations_count)
    if agent.HasField("allocations_max"):
        count += f"/{agent.allocations_max}"
    name = "  " * depth + f"@ {agent.agent_id}"
    for kind in agent.kinds or [quotas_pb2.AgentUsage.Kind()]:
        told = quotas_pb2.QuotaUsage.Kind(
            kind=kind.kind, used=kind.used, limited=kind.limited, limit=kind.limit
        )
        figures = (
            [told_of(told) for _, told_of in COLUMNS] if kind.kind else [NOTHING] * len(COLUMNS)
        )
        yield (name, count, "", "", *figures)
        name = count = ""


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
