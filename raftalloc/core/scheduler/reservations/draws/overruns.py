"""Count what `Rebind` has charged beyond a limit as drawn from the reservations that the same quota pays for.

A reservation keeps its quota, and a draw needs no other. A team could thus use its whole reservation as well as
such an overrun. The overrun's allocation cannot always be a draw itself: its node may be closed to new work.

This is the rule `overruns_count_as_draws`. Only allocations with `exceeds_quota` count, so other teams' work
takes nothing from a reservation. Nor does a burst or a lowered limit, in a quota without such allocations.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.quantities import GPU, Vector
from raftalloc.core.quota import checks
from raftalloc.core.quota.model_usage import charged_columns
from raftalloc.core.state.reservations.table import Group
from raftalloc.core.state.root import State


class _Overrun(NamedTuple):
    """An exceeded limit, whose `free` includes the reserved amount, and how much of that can still be drawn."""

    limit: checks.Shortfall
    left: int


def find_shortfall(
    state: State, group: Group, demand: Vector, members: int
) -> checks.Shortfall | None:
    """Return the limit that a draw would pass, because an overrun uses the reserved quota already."""
    overruns = _find_overruns(state, group)
    requested: Counter[int] = Counter()
    for kind, amount in demand if overruns else ():
        for column in _affected_columns(state, group, kind, overruns):
            requested[column] += amount * members
    for column, amount in requested.items():
        if amount > overruns[column].left:
            return replace(overruns[column].limit, requested=amount)
    return None


def count_left(state: State, group: Group) -> dict[str, int]:
    """Return how much can be drawn of each of a group's kinds that has an overrun."""
    overruns = _find_overruns(state, group)
    return {
        kind: min(overruns[column].left for column in columns)
        for kind in (group.amounts.reserved if overruns else ())
        if (columns := _affected_columns(state, group, kind, overruns))
    }


def most_drawable(state: State, group: Group) -> dict[str, int]:
    """Return the most of each kind that one member could draw."""
    most = group.amounts.most_remaining()
    left = count_left(state, group)
    return most | {kind: min(most[kind], amount) for kind, amount in left.items()}


def _affected_columns(
    state: State, group: Group, kind: str, overruns: dict[int, _Overrun]
) -> list[int]:
    """Return the columns with overruns that a reserved kind counts against: its own, a sum or GPU models."""
    if kind not in group.amounts.reserved:
        return []
    own = state.kinds.column(kind)
    columns = [own, *state.kinds.sum_amounts([(own, 1)])]
    if kind == GPU and any(column in state.kinds.derived for column in overruns):
        # The cards are chosen later, so count them against every reserved model.
        for reservation in work.counted(group.by_id.values(), 10):
            columns += state.booked_models(reservation)
    return [column for column in overruns if column in columns]


def _find_overruns(state: State, group: Group) -> dict[int, _Overrun]:
    """Return the overruns of the quota that pays for a group, by column."""
    if not state.allocations.exceeding_quota:
        return {}
    payer = state.quotas.row(group.first.event.agent_type)
    exceeded = _find_exceeded_limits(state, payer)
    forced = _sum_forced(state, payer) if exceeded else {}
    overruns = {}
    for column, limit in exceeded.items():
        if column in forced:
            undrawn = state.quotas.held.item(payer, column)
            overrun = min(-limit.free, forced[column])
            with_reserved = replace(limit, free=limit.free + undrawn)
            overruns[column] = _Overrun(with_reserved, max(0, undrawn - overrun))
    return overruns


def _find_exceeded_limits(state: State, payer: int) -> dict[int, checks.Shortfall]:
    """Return the hard limit or borrowing bound that is exceeded the most, for each column with undrawn amounts."""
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
    most_exceeded_last = sorted(limits, key=lambda limit: -limit.free)
    return {limit.column: limit for limit in most_exceeded_last if limit.free < 0}


def _sum_forced(state: State, payer: int) -> dict[int, int]:
    """Return the amounts of the allocations with `exceeds_quota` in a quota's subtree, by column."""
    rows = np.fromiter(state.allocations.exceeding_quota, np.int64)
    work.spend(50 + len(rows) // 5)
    quota_rows = state.allocations.table.columns["quota"][rows]
    distinct = work.counted(np.unique(quota_rows).tolist(), 1)
    inside = [quota for quota in distinct if state.quotas.in_subtree(quota, payer)]
    _, columns, amounts = charged_columns(state, rows[np.isin(quota_rows, inside)])
    return {column: int(amounts[columns == column].sum()) for column in np.unique(columns).tolist()}
