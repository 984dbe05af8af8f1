"""Emit budget events and preempt allocations that use an exhausted budget.

`emit_due_events` must run first in `settle`. If usage changed between the end of a period and its
event, it could be charged to the wrong period.

When a budget with the `PREEMPT` action runs out, allocations of that kind in its subtree get a
`Preempting` event and a grace period. Their preemptor ID is negative and encodes the quota. They
are spared if budget becomes available again. Soft quotas never preempt, and protected allocations
keep running, like Slurm's "safe" jobs under GrpTRESMins.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence

import numpy as np

from raftalloc.core.model.events import Event
from raftalloc.core.preemption.priority import preempting, spared
from raftalloc.core.state.root import State

CUT_MAX = 1_000
"""Maximum victims per settle. The rest continue in the next log entry."""


def tell(state: State) -> Generator[Event, None, None]:
    """Emit the threshold and end-of-period events that are due."""
    budgets = state.budgets
    while (item := budgets.deadlines.due(state.now_ms)) is not None:
        row = item[2]
        assert isinstance(row, int), "a budget deadline must be keyed by quota row"
        yield from budgets.due(row, state.quotas.names[row], state.now_ms)


def cut(state: State) -> Generator[Event, None, None]:
    """Spare victims whose budget has recovered, then preempt for exhausted budgets.

    This consumes the derived set of quotas to check. Sparing comes first because it can add to that
    set: another quota may need to preempt the same allocation.
    """
    budgets = state.budgets
    for row in sorted(budgets.to_look):  # Insertion order differs between replicas.
        for allocation_id in state.leases.victims_of(cutter_of(row)):
            if not _uses(state, state.leases.row(allocation_id), _spent(state, row)):
                yield spared(state, allocation_id)
    ended, deadline_ms = 0, state.now_ms + state.queue.settings.grace_ms
    for row in sorted(budgets.to_look):
        holders = _holders(state, row, _spent(state, row))
        for holder in holders[: CUT_MAX - ended]:
            yield preempting(state, holder, cutter_of(row), deadline_ms)
        ended += len(holders)
        if ended > CUT_MAX:
            return
        del budgets.to_look[row]


def _spent(state: State, row: int) -> list[int]:
    """Return the resource columns that a quota's subtree must stop using."""
    return [] if row in state.quotas.soft else state.budgets.cuts(row)


def cutter_of(row: int) -> int:
    """Encode a quota row as a negative preemptor ID."""
    return -1 - row


def quota_of(cutter: int) -> int:
    """Decode a negative preemptor ID to its quota row."""
    return -1 - cutter


def _uses(state: State, row: int, columns: Sequence[int]) -> bool:
    return any(kind in columns for kind, _, _ in state.leases.parts(row))


def _holders(state: State, quota: int, columns: Sequence[int]) -> list[int]:
    """Return the subtree's preemptible allocation rows that use `columns`, ordered by ID.

    O(live allocations).
    """
    if not columns:
        return []
    table, below = state.leases.table, np.zeros(len(state.quotas.names), bool)
    pending = [quota]
    while pending:
        row = pending.pop()
        below[row] = True
        pending += state.quotas.below.get(row, ())
    lease = {name: column[: table.high] for name, column in table.columns.items()}
    may = (lease["id"] > 0) & (lease["preemptor"] == 0) & (lease["protected"] == 0)
    rows = np.flatnonzero(may & below[lease["quota"]])
    uses = np.isin(lease["kinds"][rows], columns) & (lease["amounts"][rows] > 0)
    rows = rows[uses.any(axis=1)]
    ordered: list[int] = rows[np.argsort(lease["id"][rows], kind="stable")].tolist()
    return ordered
