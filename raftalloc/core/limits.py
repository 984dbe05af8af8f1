"""Quotas as the kernel meets them: limits, numbers of allocations, and what is lent and borrowed.

To the kernel every rule is hard, and every window that is booked counts in full, whenever it opens. So it allows only
what `charging` would; what it does not allow, the general path may yet: by a burst, a soft limit, or a closer look.

`allowed` and `charge_quotas` are written, as the kernel is, in the part of Python that numba compiles.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from raftalloc.core.allowance import ANY_NUMBER
from raftalloc.core.arrays import Asked, Limits
from raftalloc.core.columns import Column
from raftalloc.core.lending import NO_LIMIT, UNSET, passed_on
from raftalloc.core.state import State

_NONE: Final = np.zeros(0, np.int64)
_NO_TABLE: Final = np.zeros((0, 0), np.int64)


def limits_of(state: State) -> Limits:
    """The arrays as they are now. O(windows + quotas that count their allocations)."""
    quotas, lending, most = state.quotas, state.quotas.lending, _NONE
    if quotas.allocations_max:
        most = np.full(len(quotas.parents), ANY_NUMBER)
        most[list(quotas.allocations_max)] = list(quotas.allocations_max.values())
    return Limits(
        np.asarray(quotas.parents),
        quotas.limit,
        quotas.used,
        quotas.held,
        _booked(state) if state.reservations.any_booked() else _NO_TABLE,
        np.asarray(quotas.allocations),
        most,
        lending.active,
        lending.nominal,
        lending.borrowing,
        lending.quota,
        lending.private,
        lending.load,
    )


def _booked(state: State) -> Column:
    quotas = state.quotas
    booked = np.zeros(quotas.used.shape, np.int64)
    for window in state.reservations.booked():
        for kind, amount in window.made.demand:
            column = state.kinds.column(kind)
            for row in quotas.chain(quotas.row(window.made.agent_type)):
                booked[row, column] = min(booked.item(row, column) + amount, NO_LIMIT)
    return booked


def allowed(grant: int, asked: Asked, limits: Limits) -> bool:
    """Whether every quota on the way up has room for one more allocation, and for all of its parts."""
    for p in range(asked.starts[grant], asked.starts[grant + 1]):
        quota, kind, spare = asked.quotas[grant], asked.kinds[p], 0
        while quota >= 0:
            wanted = asked.amounts[p] + (limits.booked[quota, kind] if len(limits.booked) else 0)
            most = limits.limit[quota, kind]
            if (
                most != NO_LIMIT
                and most - limits.used[quota, kind] - limits.held[quota, kind] < wanted
            ):
                return False
            if len(limits.most) > 0 and limits.allocations[quota] >= limits.most[quota]:
                return False
            if (
                limits.lends
            ):  # as `Lending.bounds`; spare: private quota below, for which no rule is asked
                load, beyond = limits.load[quota, kind], limits.borrowing[quota, kind]
                if limits.parents[quota] < 0:
                    beyond = NO_LIMIT if limits.nominal[quota, kind] == UNSET else 0
                if (
                    beyond != NO_LIMIT
                    and limits.quota[quota, kind] + beyond - load + spare < wanted
                ):
                    return False
                spare += max(0, limits.private[quota, kind] - load)
            quota = limits.parents[quota]
    return True


def charge_quotas(quota: int, kind: int, amount: int, limits: Limits) -> None:
    """So much more, or less, is used at a quota and all above it; as `Quotas.change`."""
    passed = amount if limits.lends else 0
    while quota >= 0:
        limits.used[quota, kind] += amount
        if passed != 0:
            load = limits.load[quota, kind]
            limits.load[quota, kind] = load + passed
            passed = passed_on(load, passed, limits.private[quota, kind])
        quota = limits.parents[quota]
