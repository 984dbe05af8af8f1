"""Count what `Rebind` has charged beyond a team's limit as drawn from the reservations shared with that team.

A reservation keeps its quota, and a draw needs no other. A team could thus use its whole reservation as well as
such an overrun. The overrun's allocation cannot always be a draw itself: its node may be closed to new work.

This is the rule `overruns_count_as_draws`. A burst or a lowered limit alone takes nothing from a reservation.
"""

from __future__ import annotations

from collections import Counter
from functools import partial

import numpy as np

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.quantities import GPU, Vector
from raftalloc.core.model.rejections import NUMBER_MAX, Rejection
from raftalloc.core.quota import checks
from raftalloc.core.quota.model_usage import charged_columns
from raftalloc.core.scheduler.reservations.draws.windows import shared_groups
from raftalloc.core.state.reservations.table import Group
from raftalloc.core.state.root import State


def check_overruns(state: State, group: Group, demand: Vector, members: int) -> Rejection | None:
    """Return a rejection if a draw would take reserved amounts that overruns use already."""
    for kind, amount in demand if state.allocations.exceeding_quota else ():
        left = count_left(state, group, kind)
        if left is not None and left < amount * members:
            numbers = ((f"asked.{kind}", min(amount * members, NUMBER_MAX)), (f"left.{kind}", left))
            subject = str(group.first.group_id)
            return Rejection(
                rejections.RESERVATION_EXHAUSTED, f"resources.{kind}", subject, numbers
            )
    return None


def count_left(state: State, group: Group, kind: str) -> int | None:
    """Return how much of a kind overruns leave to be drawn, or None if they take none of the group's."""
    shared_with = group.first.event.shared_with
    if not (state.allocations.exceeding_quota and shared_with and kind in group.amounts.remaining):
        return None
    overruns = (_find_overrun(state, group, column) for column in _columns(state, group, kind))
    overrun, sharers = max(overruns, key=lambda pair: pair[0])
    if not overrun:
        return None
    # The teams' other reservations can cover the overrun as well as this one.
    groups = shared_groups(state, state.reservations.shared, sharers)
    amounts = (each.amounts.remaining for each in groups)
    undrawn = sum(int(remaining[kind].sum()) for remaining in amounts if kind in remaining)
    return max(0, undrawn - overrun)


def _columns(state: State, group: Group, kind: str) -> list[int]:
    """Return a kind's column, and those of the sum and GPU models that its reserved amounts count against."""
    column = state.kinds.column(kind)
    columns = {column: 0, **state.kinds.sum_amounts([(column, 1)])}
    if kind == GPU and state.kinds.models:
        for reservation in work.counted(group.by_id.values(), 10):
            columns |= state.booked_models(reservation)
    return list(columns)


def _find_overrun(state: State, group: Group, column: int) -> tuple[int, list[str]]:
    """Return the overrun of a group's sharers in one column, and the names of those quotas and their ancestors."""
    quotas = state.quotas
    excess_by_limit: dict[int, int] = {}
    charged_by_limit: Counter[int] = Counter()
    sharers: list[str] = []
    for quota, amount in work.counted(_sum_by_quota(state, column).items(), 20):
        names = state.tenant_names(quotas.names[quota])
        is_sharer = any(name in group.first.event.shared_with for name in names)
        if is_sharer and (exceeded := _find_most_exceeded(state, quota, column)):
            excess_by_limit[exceeded.row] = -exceeded.free
            charged_by_limit[exceeded.row] += amount
            sharers += names
    overrun = sum(min(excess, charged_by_limit[row]) for row, excess in excess_by_limit.items())
    return overrun, sharers


def _sum_by_quota(state: State, column: int) -> dict[int, int]:
    """Return the amounts of the allocations with `exceeds_quota`, by quota row."""
    rows = np.fromiter(state.allocations.exceeding_quota, np.int64)
    work.spend(50 + len(rows) // 5)
    owners, kinds, amounts = charged_columns(state, rows)
    is_counted = kinds == column
    quota_rows = state.allocations.table.columns["quota"][owners[is_counted]]
    distinct_rows, positions = np.unique(quota_rows, return_inverse=True)
    totals = np.zeros(len(distinct_rows), np.int64)
    np.add.at(totals, positions, amounts[is_counted])
    return dict(zip(distinct_rows.tolist(), totals.tolist(), strict=True))


def _find_most_exceeded(state: State, quota: int, column: int) -> checks.Shortfall | None:
    """Return the hard limit or borrowing bound above a quota that is exceeded by the most, if any."""
    chain = list(state.quotas.chain(quota))
    nothing = checks.Charge(state.quotas.names[quota], "", ((column, 0),), members=1, until_ms=0)
    limits = checks.rule_headroom(
        state,
        nothing,
        chain,
        change=lambda *_: 0,
        bounds=partial(state.quotas.lending.bounds, chain),
        rules=(checks.LIMIT, checks.BORROWING),
    )
    exceeded = (limit for limit in limits if limit.free < 0)
    return min(exceeded, key=lambda limit: limit.free, default=None)
