"""If `Rebind` puts a quota over its limit, count that *overrun* as drawn from the quota's reservations.

A reservation keeps its quota, and a draw needs no other. A team could thus use its whole reservation as well as
such an overrun. The overrun's allocation cannot always be a draw itself: its node may be closed to new work.

This is the rule `overruns_count_as_draws`. Only the *forced* allocations, those with `exceeds_quota`, count. So
other teams' work takes nothing from a reservation. Nor does a lowered limit, in a quota without such allocations.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.commands import CRITICAL
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import GPU
from raftalloc.core.quota import burst, checks
from raftalloc.core.quota.model_usage import charged_columns
from raftalloc.core.state.reservations.table import Group
from raftalloc.core.state.root import State


class _Overrun(NamedTuple):
    """An exceeded limit, whose `free` includes the reserved amount, and how much of that can still be drawn."""

    limit: checks.Shortfall
    left: int


def find_shortfalls(
    state: State, group: Group, queued: Queued, members: int
) -> list[checks.Shortfall]:
    """Return the limits that a draw would pass, because an overrun uses the reserved quota already."""
    overruns = _find_overruns(state, group, queued.priority)
    requested: Counter[int] = Counter()
    for kind, amount in queued.demand if overruns else ():
        for column in _affected_columns(state, group, kind, overruns):
            requested[column] += amount * members
    return [
        replace(limit, requested=requested[limit.column])
        for limit, left in overruns
        if requested[limit.column] > left
    ]


def count_left(state: State, group: Group, priority: int) -> dict[str, int]:
    """Return how much can be drawn of each of a group's kinds that has an overrun."""
    overruns = _find_overruns(state, group, priority)
    return {
        kind: min(left for limit, left in overruns if limit.column in columns)
        for kind in (group.amounts.reserved if overruns else ())
        if (columns := _affected_columns(state, group, kind, overruns))
    }


def most_drawable(state: State, group: Group, priority: int = CRITICAL) -> dict[str, int]:
    """Return the most of each kind that one member could draw."""
    most = group.amounts.most_remaining()
    left = count_left(state, group, priority)
    return most | {kind: min(most[kind], amount) for kind, amount in left.items()}


def _affected_columns(state: State, group: Group, kind: str, overruns: list[_Overrun]) -> list[int]:
    """Return the columns with overruns that a reserved kind counts against: its own, a sum or GPU models."""
    if kind not in group.amounts.reserved:
        return []
    exceeded = dict.fromkeys(each.limit.column for each in overruns)
    own = state.kinds.column(kind)
    columns = [own, *state.kinds.sum_amounts([(own, 1)])]
    if kind == GPU and any(column in state.kinds.models for column in exceeded):
        # The cards are chosen later, so count them against every reserved model.
        for reservation in work.counted(group.by_id.values(), 10):
            columns += state.booked_models(reservation)
    return [column for column in exceeded if column in columns]


def _find_overruns(state: State, group: Group, priority: int) -> list[_Overrun]:
    """Return the overruns of the quota that pays for a group."""
    if not state.allocations.exceeding_quota:
        return []
    payer = state.quotas.row(group.first.event.agent_type)
    overruns = []
    for limit in _find_exceeded_limits(state, payer, priority):
        forced = _sum_forced(state, limit.column)
        if forced[payer]:
            undrawn = _count_undrawn(state, payer, limit.column, forced)
            left = max(0, undrawn - min(-limit.free, forced[payer]))
            overruns.append(_Overrun(replace(limit, free=limit.free + undrawn), left))
    return overruns


def _find_exceeded_limits(state: State, payer: int, priority: int) -> list[checks.Shortfall]:
    """Return the hard limits and borrowing bounds that are exceeded in the columns with undrawn amounts."""
    quotas = state.quotas
    chain = list(quotas.chain(payer))
    no_amounts = tuple((column, 0) for column in np.flatnonzero(quotas.held[payer]).tolist())
    work.spend(10 + len(chain) * len(no_amounts))
    limits = checks.rule_headroom(
        state,
        checks.Charge(quotas.names[payer], "", no_amounts, members=1, until_ms=0),
        chain,
        change=lambda *_: 0,
        bounds=partial(quotas.lending.bounds, chain),
        rules=(checks.LIMIT, checks.BORROWING),
    )
    with_bursts = (_add_burst(state, limit, priority) for limit in limits)
    return [limit for limit in with_bursts if limit.free < 0]


def _add_burst(state: State, limit: checks.Shortfall, priority: int) -> checks.Shortfall:
    """Raise a hard limit by a burst that is in progress, if a priority may use it."""
    if limit.rule != checks.LIMIT:
        return limit
    raised = min(
        burst.effective_limit(state, limit.row, limit.column),
        burst.max_limit(state, priority, limit.row, limit.column),
    )
    return replace(limit, limit=raised, free=limit.free + raised - limit.limit)


def _sum_forced(state: State, column: int) -> Counter[int]:
    """Return the amount of the forced allocations in each quota's subtree, by row."""
    rows = np.fromiter(state.allocations.exceeding_quota, np.int64)
    work.spend(50 + len(rows) // 5)
    owners, columns, amounts = charged_columns(state, rows)
    is_counted = columns == column
    own_amounts = np.zeros(len(state.quotas.parents), np.int64)
    quota_rows = state.allocations.table.columns["quota"][owners[is_counted]]
    np.add.at(own_amounts, quota_rows, amounts[is_counted])
    forced: Counter[int] = Counter()
    for quota in work.counted(np.flatnonzero(own_amounts).tolist(), 3):
        for ancestor in state.quotas.chain(quota):
            forced[ancestor] += own_amounts.item(quota)
    return forced


def _count_undrawn(state: State, quota: int, column: int, forced: Counter[int]) -> int:
    """Return a quota's own undrawn amount, plus the part of its descendants' that their overruns use.

    The descendants can still draw the rest of their reservations, so it cannot offset this quota's overrun.
    """
    held = state.quotas.held[:, column]
    children = list(state.quotas.child_rows.get(quota, ()))
    work.spend(5 + len(children) // 10)
    own = int(held[quota] - held[children].sum())
    return own + sum(
        min(forced[child], _count_undrawn(state, child, column, forced))
        for child in children
        if forced[child]
    )
