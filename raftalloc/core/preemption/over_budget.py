"""What budgets call for by themselves: thresholds and ends of periods told, holders ended when all is spent.

`tell` runs before anything else in `settle`: what is used must not change between the end of a period and the event
that says so, or the two periods could not be told apart.

Who uses a kind on below a budget that is spent, and says PREEMPT, becomes a victim: a Preempting event, the grace, the
end. Its preemptor is a number below 0 that stands for the quota (`cutter_of`), which tells the victims of a budget from
those of a request; they are spared as soon as there is something to spend again. What is protected runs on, as Slurm's
"safe" jobs do (GrpTRESMins), and so does all that is charged below where the node itself is soft.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence

import numpy as np

from raftalloc.core.model.events import Event
from raftalloc.core.preemption.priority import preempting, spared
from raftalloc.core.state.root import State

CUT_MAX = 1_000
"""Holders that one settle has end; what is left goes on at the next entry."""


def tell(state: State) -> Generator[Event, None, None]:
    """What there is to tell of budgets by now."""
    budgets = state.budgets
    while (item := budgets.deadlines.due(state.now_ms)) is not None:
        row = item[2]
        assert isinstance(row, int), "budgets are known by their row"
        yield from budgets.due(row, state.quotas.names[row], state.now_ms)


def cut(state: State) -> Generator[Event, None, None]:
    """Spare who may go on, then have those end that may not. What is to be looked at is derived, and written here.

    Who is spared at one quota may have to end for another, which is then to be looked at as well.
    """
    budgets = state.budgets
    for row in sorted(budgets.to_look):  # which is derived, and so is its order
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
    """Columns that nobody may go on to use at and below a quota."""
    return [] if row in state.quotas.soft else state.budgets.cuts(row)


def cutter_of(row: int) -> int:
    """The preemptor of those that end because a budget of a quota row is spent."""
    return -1 - row


def quota_of(cutter: int) -> int:
    """The row that a preemptor below 0 stands for."""
    return -1 - cutter


def _uses(state: State, row: int, columns: Sequence[int]) -> bool:
    return any(kind in columns for kind, _, _ in state.leases.parts(row))


def _holders(state: State, quota: int, columns: Sequence[int]) -> list[int]:
    """Rows of `leases` that use some of these kinds below a quota, and are not to end yet; lowest id first.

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
