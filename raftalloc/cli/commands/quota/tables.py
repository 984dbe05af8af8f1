"""Tables of the quota tree, budgets and delegations.

The tree has one row per quota and resource kind, with children indented below their parents and
agents as leaves. Optional columns are hidden when empty.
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
    ("NOMINAL#", lambda kind: _amount(kind, kind.nominal)),
    ("BORROWED#", lambda kind: _amount(kind, kind.borrowed)),
    ("LENT#", lambda kind: _amount(kind, kind.lent)),
    ("ENTITLED#", lambda kind: text_of(kind.kind, kind.entitlement) if kind.entitled else NOTHING),
    ("PAST#", lambda kind: _amount(kind, kind.past_use)),
    ("LEFT#", lambda kind: text_of(kind.kind, kind.available) if kind.bounded else NOTHING),
)
"""Header and cell formatter of each per-kind column."""
_ALWAYS: Final = ("QUOTA", "LIVE#", "SHARE#", "KIND", "USED#", "LIMIT#")
_TITLES: Final = ("QUOTA", "LIVE#", "SHARE#", "FACTOR#", *(title for title, _ in COLUMNS))

_COLUMNS: Final = ("BUDGET OF", "KIND", "BUDGET", "SPENT#", "LEFT#", "RUNS OUT", "RENEWS")


_HANDED_ON: Final = (
    "DELEGATION#",
    "SOURCE",
    "AGENT",
    "KIND",
    "DELEGATED#",
    "LEFT#",
    "LIVE#",
    "UNTIL",
)


def table(
    quotas: Iterable[quotas_pb2.QuotaUsage], agents: Iterable[quotas_pb2.AgentUsage] = ()
) -> Table:
    """Build the tree table, listing agents below the quota they are charged to."""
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
    """Yield `(depth, quota)` in pre-order. A quota whose parent is absent is a root."""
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
    """Yield one row per resource kind, with the quota's name in the first."""
    marks = [*(word for word, there in _marks(quota) if there), *_times(quota)]
    name = "  " * depth + quota.agent_type + (f" ({', '.join(marks)})" if marks else "")
    first = (name, _count(quota), share(quota), factor(quota))
    kinds = [tuple(told(kind) for _, told in COLUMNS) for kind in quota.kinds]
    yield (*first, *(kinds[0] if kinds else (NOTHING,) * len(COLUMNS)))
    for kind in kinds[1:]:
        yield ("", "", "", "", *kind)


def factor(quota: quotas_pb2.QuotaUsage) -> str:
    """Format the Slurm fair-share factor, which is set only if historical usage is tracked."""
    if not quota.HasField("fair_share_factor_millionths"):
        return NOTHING
    return f"{quota.fair_share_factor_millionths / 1_000_000:.3f}"


def share(quota: quotas_pb2.QuotaUsage) -> str:
    """Format the weighted dominant share. A zero-weight quota with any usage ranks last."""
    if not quota.weight and quota.share_millionths:
        return "last"
    return f"{quota.share_millionths / 10_000:.1f}%"


def _marks(quota: quotas_pb2.QuotaUsage) -> tuple[tuple[str, bool], ...]:
    return ("implicit", quota.implicit), ("soft", quota.allowance.soft), ("over", is_over(quota))


def _times(quota: quotas_pb2.QuotaUsage) -> Iterator[str]:
    """Yield notes on the burst and over-quota deadlines."""
    if quota.burst_until_ms:
        yield f"bursts until {output.moment(quota.burst_until_ms)}"
    if quota.overrun_ms:
        yield f"preemption starts at {output.moment(quota.overrun_ms)}"


def is_over(quota: quotas_pb2.QuotaUsage) -> bool:
    """Return whether usage exceeds a limit, which happens with soft or lowered limits."""
    beyond = any(kind.borrowed > _may_borrow(quota, kind) for kind in quota.kinds)
    limited = any(kind.limited and kind.used > limit_now(kind) for kind in quota.kinds)
    counted = quota.allowance.HasField("allocations_max")
    return (
        beyond or limited or (counted and quota.allocations_count > quota.allowance.allocations_max)
    )


def _may_borrow(quota: quotas_pb2.QuotaUsage, kind: Kind) -> int:
    """Return the borrowing limit, or the borrowed amount if unlimited.

    The root cannot borrow a kind for which it has a nominal quota.
    """
    if not quota.parent and kind.kind in quota.allowance.nominal:
        return 0
    return quota.allowance.borrowing_limits.get(kind.kind, kind.borrowed)


def _count(quota: quotas_pb2.QuotaUsage) -> str:
    """Format the live allocation count, with its limit if set."""
    count = str(quota.allocations_count)
    ruled = quota.allowance.HasField("allocations_max")
    return f"{count}/{quota.allowance.allocations_max}" if ruled else count


def _leaf(depth: int, agent: quotas_pb2.AgentUsage) -> Iterator[tuple[str, ...]]:
    """Yield an agent's rows. A per-agent limit covers the whole subtree of the quota that sets it."""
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


def show(quotas: Sequence[quotas_pb2.QuotaUsage]) -> None:
    """Print the budgets and delegations of the quotas, if any."""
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
    """Yield one row per kind. The source is the parent delegation, or else the quota."""
    until = "ended" if one.ended else output.moment(one.expires_ms)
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
    """Build a budget row, projecting when it runs out at the current usage."""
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
