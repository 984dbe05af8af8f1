"""Reduce what a team can draw from its reservations while an external scheduler has put it over its quota.

`Rebind` records work that already runs, such as a Kubernetes pod, so it can exceed a quota. A reservation sets
its quota aside in advance, so a draw needs no more. The team could thus use the excess and its whole
reservation as well. To prevent that, the excess counts as if it had been drawn. (The allocation cannot always
become a real draw, because its node may be closed to new work.)

Suppose that a team has a limit of 6 CPUs and an unused reservation of 4. `Rebind` charges it 3 CPUs, which
makes 7. That is 1 over the limit, so the team can draw only 3 of its 4 reserved CPUs.

This is the rule `overruns_count_as_draws`. The reduction is at most the size of the team's allocations that
`Rebind` has flagged with `exceeds_quota`. So other teams' work takes nothing from a reservation. Lowering
a limit does not by itself reduce a draw either.

A quota is a row number, and a resource kind is a column number.
A `Group` is the reservations that were booked together.
"""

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


class _ExceededLimit(NamedTuple):
    """A limit that flagged allocations have exceeded.

    Attributes:
        limit: The limit. Its `free` treats the undrawn part of the reservations as available.
        drawable: How much of that undrawn part can still be drawn.
    """

    limit: checks.Shortfall
    drawable: int


def find_shortfalls(
    state: State, group: Group, queued: Queued, members: int
) -> list[checks.Shortfall]:
    """Return the exceeded limits under which less can be drawn than a request needs for all of its members."""
    exceeded = _find_exceeded_limits(state, group, queued.priority)
    requested: Counter[int] = Counter()
    for kind, amount in queued.demand if exceeded else ():
        for column in _affected_columns(state, group, kind, exceeded):
            requested[column] += amount * members
    return [
        replace(limit, requested=requested[limit.column])
        for limit, drawable in exceeded
        if requested[limit.column] > drawable
    ]


def drawable_by_kind(state: State, group: Group, priority: int) -> dict[str, int]:
    """Return how much can still be drawn of each reserved kind that counts against an exceeded limit."""
    exceeded = _find_exceeded_limits(state, group, priority)
    return {
        kind: min(drawable for limit, drawable in exceeded if limit.column in columns)
        for kind in (group.amounts.reserved if exceeded else ())
        if (columns := _affected_columns(state, group, kind, exceeded))
    }


def most_drawable(state: State, group: Group, priority: int = CRITICAL) -> dict[str, int]:
    """Return the most of each kind that one member could draw, on any one node and within the exceeded limits."""
    most = group.amounts.most_remaining()
    drawable = drawable_by_kind(state, group, priority)
    return most | {kind: min(most[kind], amount) for kind, amount in drawable.items()}


def _affected_columns(
    state: State, group: Group, kind: str, exceeded: list[_ExceededLimit]
) -> list[int]:
    """Return the columns of the exceeded limits that a reserved kind counts against.

    A limit can be on the kind itself, on a sum of kinds that includes it, or on a GPU model.
    """
    if kind not in group.amounts.reserved:
        return []
    exceeded_columns = dict.fromkeys(each.limit.column for each in exceeded)
    kind_column = state.kinds.column(kind)
    columns = [kind_column, *state.kinds.sum_amounts([(kind_column, 1)])]
    if kind == GPU and any(column in state.kinds.models for column in exceeded_columns):
        # The cards are chosen later, so count them against every reserved model.
        for reservation in work.counted(group.by_id.values(), 10):
            columns += state.booked_models(reservation)
    return [column for column in exceeded_columns if column in columns]


def _find_exceeded_limits(state: State, group: Group, priority: int) -> list[_ExceededLimit]:
    """Return the exceeded limits that reduce what can be drawn from a group of reservations."""
    if not state.allocations.exceeding_quota:
        return []
    quota = state.quotas.row(group.first.event.agent_type)
    exceeded = []
    for limit in _find_negative_headroom(state, quota, priority):
        flagged = _sum_flagged(state, limit.column)
        if flagged[quota]:
            undrawn = _count_undrawn(state, quota, limit.column, flagged)
            excess = min(-limit.free, flagged[quota])
            drawable = max(0, undrawn - excess)
            exceeded.append(_ExceededLimit(replace(limit, free=limit.free + undrawn), drawable))
    return exceeded


def _find_negative_headroom(state: State, quota: int, priority: int) -> list[checks.Shortfall]:
    """Return the exceeded hard limits and borrowing bounds of a quota and its ancestors.

    Only the kinds of which the quota has an undrawn reservation are checked.
    """
    quotas = state.quotas
    chain = list(quotas.chain(quota))
    # A charge of nothing yields the present headroom under each rule.
    zero_amounts = tuple((column, 0) for column in np.flatnonzero(quotas.held[quota]).tolist())
    work.spend(10 + len(chain) * len(zero_amounts))
    limits = checks.rule_headroom(
        state,
        checks.Charge(quotas.names[quota], "", zero_amounts, members=1, until_ms=0),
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


def _sum_flagged(state: State, column: int) -> Counter[int]:
    """Sum one kind over the allocations with `exceeds_quota`, for each quota together with its descendants."""
    rows = np.fromiter(state.allocations.exceeding_quota, np.int64)
    work.spend(50 + len(rows) // 5)
    allocation_rows, columns, amounts = charged_columns(state, rows)
    is_counted = columns == column
    own_amounts = np.zeros(len(state.quotas.parents), np.int64)
    quota_rows = state.allocations.table.columns["quota"][allocation_rows[is_counted]]
    np.add.at(own_amounts, quota_rows, amounts[is_counted])
    flagged: Counter[int] = Counter()
    for quota in work.counted(np.flatnonzero(own_amounts).tolist(), 3):
        for ancestor in state.quotas.chain(quota):
            flagged[ancestor] += own_amounts.item(quota)
    return flagged


def _count_undrawn(state: State, quota: int, column: int, flagged: Counter[int]) -> int:
    """Return the reserved but undrawn amount from which a quota's excess is deducted.

    That is all of the quota's own. A child adds its undrawn amount only up to the size of its flagged
    allocations. It can still draw the rest, which therefore cannot make up for this quota's excess.
    """
    undrawn_in_subtree = state.quotas.held[:, column]
    children = list(state.quotas.child_rows.get(quota, ()))
    work.spend(5 + len(children) // 10)
    own_undrawn = int(undrawn_in_subtree[quota] - undrawn_in_subtree[children].sum())
    return own_undrawn + sum(
        min(flagged[child], _count_undrawn(state, child, column, flagged))
        for child in children
        if flagged[child]
    )
