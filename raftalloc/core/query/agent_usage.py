"""Report per-agent usage in a quota subtree.

Usage is computed on demand from live allocations and open reservations.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.model.quantities import Vector
from raftalloc.core.state.agent_usage import Holding
from raftalloc.core.state.root import State

Rows = NDArray[np.int64]
NO_RULE = -1


@dataclass(frozen=True, slots=True)
class AgentUse:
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
class _Found:
    """Usage by `(agent ID, quota row)`, in insertion order."""

    by_leaf: dict[tuple[str, int], Holding] = field(default_factory=dict)

    def at(self, agent_id: str, row: int) -> Holding:
        return self.by_leaf.setdefault((agent_id, row), Holding())


def agents(state: State, under: str, *, limit: int) -> tuple[list[AgentUse], int]:
    """Return up to `limit` agents' usage in a subtree, and the number omitted.

    Results are sorted by quota, then by descending allocation count. O(live allocations).
    """
    quotas = state.quotas
    top = quotas.row(under)
    below = [row for row in quotas.rows_in_order() if top >= 0 and quotas.is_below(row, top)]
    found = _Found()
    _of_allocations(state, below, found)
    _of_windows(state, dict.fromkeys(below), found)
    places = {row: place for place, row in enumerate(below)}
    leaves = sorted(
        found.by_leaf.items(),
        key=lambda leaf: (places[leaf[0][1]], -leaf[1].allocations, leaf[0][0]),
    )
    shown = [_use(state, agent, row, holding) for (agent, row), holding in leaves[:limit]]
    return shown, len(leaves) - len(shown)


def _of_allocations(state: State, below: list[int], found: _Found) -> None:
    """Sum live allocations by agent, quota and kind, using NumPy."""
    table = state.leases.table
    columns = {name: column[: table.high] for name, column in table.columns.items()}
    wanted = np.flatnonzero((columns["id"] > 0) & np.isin(columns["quota"], below))
    if not len(wanted):
        return
    pairs = np.stack((columns["agent"][wanted], columns["quota"][wanted]))
    leaves, place, counts = np.unique(pairs, axis=1, return_inverse=True, return_counts=True)
    sums: Rows = np.zeros((leaves.shape[1], len(state.kinds)), np.int64)
    place = place.reshape(-1)
    for part in range(columns["kinds"].shape[1]):
        there = columns["kind_count"][wanted] > part
        kinds, amounts = (columns[name][wanted[there], part] for name in ("kinds", "amounts"))
        np.add.at(sums, (place[there], kinds), amounts)
    for leaf in range(leaves.shape[1]):
        agent, row = leaves[:, leaf].tolist()
        holding = found.at(state.names.text(agent), row)
        holding.allocations = int(counts[leaf])
        holding.amounts = {k: v for k, v in enumerate(sums[leaf].tolist()) if v}


def _of_windows(state: State, below: dict[int, None], found: _Found) -> None:
    """Add the undrawn capacity of open reservations to their owners' usage."""
    for reservation in state.reservations.by_id.values():
        made = reservation.made
        row = state.quotas.row(made.agent_type)
        if not reservation.open or row not in below:
            continue
        amounts = found.at(made.agent_id, row).amounts
        for kind, _ in made.demand:
            column = state.kinds.column(kind)
            amounts[column] = amounts.get(column, 0) + reservation.remaining[kind]


def _use(state: State, agent_id: str, row: int, holding: Holding) -> AgentUse:
    quotas, names = state.quotas, state.kinds.names
    chain = list(quotas.chain(row))
    deciding = list(quotas.holders.deciding(chain))
    count = quotas.holders.deciding_count(chain)
    used = ((names[column], amount) for column, amount in holding.amounts.items() if amount)
    return AgentUse(
        agent_id=agent_id,
        quota=quotas.names[row],
        allocations=holding.allocations,
        used=tuple(sorted(used)),
        limits=tuple(sorted((names[column], limit) for _, column, limit in deciding)),
        limited_by=tuple(sorted((names[column], quotas.names[at]) for at, column, _ in deciding)),
        allocations_max=NO_RULE if count is None else count[1],
    )
