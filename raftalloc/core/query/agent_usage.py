"""Report per-agent usage in a quota subtree.

Usage is computed on demand from live allocations and open reservations.
"""

from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.model.quantities import Vector
from raftalloc.core.quota.model_usage import charged_columns, undrawn_derived
from raftalloc.core.state.quotas.agent_usage import AgentUsage as AgentTotals
from raftalloc.core.state.root import State

Rows = NDArray[np.int64]
NO_RULE = -1


@dataclass(frozen=True, slots=True)
class AgentUsage:
    """One agent's usage charged directly to one quota.

    Attributes:
        limits: The nearest per-agent limit for each kind. It covers the agent's usage in the whole
            subtree of the quota that sets it.
        limited_by: `(kind, quota name)` for each limit.
        allocations_max: The allocation count limit, or `NO_RULE` if unlimited.
    """

    agent_id: str
    quota: str
    allocations: int
    used: Vector
    limits: Vector
    limited_by: tuple[tuple[str, str], ...]
    allocations_max: int


@dataclass(slots=True)
class _UsageTotals:
    """Usage by `(agent ID, quota row)`, in insertion order."""

    by_leaf: dict[tuple[str, int], AgentTotals] = field(default_factory=dict)

    def entry(self, agent_id: str, row: int) -> AgentTotals:
        return self.by_leaf.setdefault((agent_id, row), AgentTotals())


def list_agent_usage(state: State, under: str, *, limit: int) -> tuple[list[AgentUsage], int]:
    """Return up to `limit` agents' usage in a subtree, and the number omitted.

    Results are sorted by quota, then by descending allocation count. O(live allocations).
    """
    quotas = state.quotas
    top = quotas.row(under)
    subtree = [row for row in quotas.rows_in_order() if top >= 0 and quotas.in_subtree(row, top)]
    totals = _UsageTotals()
    _add_allocations(state, subtree, totals)
    _add_reservations(state, dict.fromkeys(subtree), totals)
    order = {row: index for index, row in enumerate(subtree)}
    leaves = sorted(
        totals.by_leaf.items(),
        key=lambda leaf: (order[leaf[0][1]], -leaf[1].allocations, leaf[0][0]),
    )
    page = [_build_usage(state, agent, row, holding) for (agent, row), holding in leaves[:limit]]
    return page, len(leaves) - len(page)


def _add_allocations(state: State, subtree: list[int], totals: _UsageTotals) -> None:
    """Sum live allocations by agent, quota and kind, using NumPy."""
    table = state.allocations.table
    columns = {name: column[: table.high_water] for name, column in table.columns.items()}
    rows = state.charged_rows(
        np.flatnonzero((columns["id"] > 0) & np.isin(columns["quota"], subtree))
    )
    if not len(rows):
        return
    pairs = np.stack((columns["agent"][rows], columns["quota"][rows]))
    leaves, index, counts = np.unique(pairs, axis=1, return_inverse=True, return_counts=True)
    sums: Rows = np.zeros((leaves.shape[1], len(state.kinds)), np.int64)
    owners, kinds, amounts = charged_columns(state, rows)
    np.add.at(sums, (index.reshape(-1)[rows.searchsorted(owners)], kinds), amounts)
    for leaf in range(leaves.shape[1]):
        agent, row = leaves[:, leaf].tolist()
        holding = totals.entry(state.strings.text(agent), row)
        holding.allocations = int(counts[leaf])
        holding.amounts = {k: v for k, v in enumerate(sums[leaf].tolist()) if v}


def _add_reservations(state: State, subtree: dict[int, None], totals: _UsageTotals) -> None:
    """Add the undrawn capacity of open reservations to their owners' usage."""
    for reservation in state.reservations.by_id.values():
        booking = reservation.event
        row = state.quotas.row(booking.agent_type)
        if not reservation.open or booking.maintenance or row not in subtree:
            continue
        amounts = totals.entry(booking.agent_id, row).amounts
        remaining = state.kinds.columns(tuple(reservation.remaining.items()))
        for column, amount in (remaining | undrawn_derived(state, reservation)).items():
            amounts[column] = amounts.get(column, 0) + amount


def _build_usage(state: State, agent_id: str, row: int, holding: AgentTotals) -> AgentUsage:
    quotas = state.quotas
    names = state.kinds.names
    chain = list(quotas.chain(row))
    loosest_first = sorted(quotas.agent_usage.effective_limits(chain), key=lambda each: -each[2])
    agent_limits = {each[1]: each for each in loosest_first}.values()
    counts = (limit for _, limit in quotas.agent_usage.effective_count_limits(chain))
    used = ((names[column], amount) for column, amount in holding.amounts.items() if amount)
    return AgentUsage(
        agent_id=agent_id,
        quota=quotas.names[row],
        allocations=holding.allocations,
        used=tuple(sorted(used)),
        limits=tuple(sorted((names[column], limit) for _, column, limit in agent_limits)),
        limited_by=tuple(
            sorted(
                (names[column], quotas.names[limiting_row])
                for limiting_row, column, _ in agent_limits
            )
        ),
        allocations_max=min(counts, default=NO_RULE),
    )
