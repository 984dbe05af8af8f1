"""The rates granted to allocations, in thousandths of a request per minute.

They are read from the allocation table and the usage totals on demand. Granting, resizing and
ending an allocation therefore need no hook, on either the slow path or the fast path.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from raftalloc.core.model.quantities import base_kind
from raftalloc.core.state.quotas.tree import ROOT
from raftalloc.core.state.root import State

MINUTE_MS: Final = 60_000
_CALLS: Final = "api_quota"
_QUERIES: Final = "query_capacity"
_QUERIES_SUFFIX: Final = f".{_QUERIES}"
_PERIODS_PER_MINUTE: Final = {_CALLS: 1, _QUERIES: 60}
PLAIN_KINDS: Final = (_CALLS, _QUERIES)


class Grant(NamedTuple):
    """An allocation's rate of one kind, and the name of the limit that it draws from."""

    kind: str
    name: str
    rate: int


def list_grants(state: State, allocation_id: int) -> Iterator[Grant]:
    """Yield an allocation's rates, or nothing if it has ended."""
    row = state.allocations.row(allocation_id)
    for column, amount, supplier in state.allocations.parts(row) if row >= 0 else ():
        kind = state.kinds.names[column]
        if rate := amount * _PERIODS_PER_MINUTE.get(base_kind(kind), 0):
            yield Grant(kind, _limit_name(state, kind, supplier), rate)


def granted_rates(state: State, allocation_id: int) -> dict[str, int]:
    """Return an allocation's total rate by limit name."""
    rates: dict[str, int] = {}
    for _, name, rate in list_grants(state, allocation_id):
        rates[name] = rates.get(name, 0) + rate
    return rates


def reserved_rate(state: State, name: str) -> int:
    """Return the total rate that allocations hold on a limit."""
    total = 0
    fleet = state.fleet
    quotas = state.quotas
    suppliers = dict.fromkeys(map(fleet.row, (name, name.removesuffix(_QUERIES_SUFFIX))))
    for kind, periods in _PERIODS_PER_MINUTE.items():
        if (subtype := state.kinds.column(f"{kind}.{name}")) >= 0:
            total += periods * quotas.used.item(quotas.row(ROOT), subtype)
        for row in suppliers:
            if row >= 0 and _limit_name(state, kind, row) == name:
                total += periods * fleet.matrix.used.item(row, state.kinds.column(kind))
    return total


def _limit_name(state: State, kind: str, supplier: int) -> str:
    """Return a kind's subtype or, without one, the name of its supplier."""
    if subtype := kind.partition(".")[2]:
        return subtype
    fleet = state.fleet
    # In one bucket, a grant of queries could be spent on API calls.
    if kind == _QUERIES and fleet.matrix.capacity.item(supplier, state.kinds.column(_CALLS)):
        return fleet.ids[supplier] + _QUERIES_SUFFIX
    return fleet.ids[supplier]
