"""Find the request rates granted to allocations, in thousandths of a request per minute.

Two resource kinds grant a rate: `api_quota` is per minute, and `query_capacity` is per second. The
rate applies to the limit named by the kind's subtype (`api_quota.llm` applies to `llm`), or else to
the limit named after the allocation's supplier.

Rates are read from the allocation table and the usage totals on demand. Granting, resizing and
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
"""Converts an amount of each kind, which is already in thousandths, to a rate per minute."""
PLAIN_KINDS: Final = (_CALLS, _QUERIES)
"""The kinds that grant a rate, without a subtype."""


class Grant(NamedTuple):
    """An allocation's rate of one kind, and the name of the limit that it applies to."""

    kind: str
    name: str
    rate: int


def list_grants(state: State, allocation_id: int) -> Iterator[Grant]:
    """Yield an allocation's rates, or nothing if it has ended."""
    row = state.allocations.row(allocation_id)
    if row < 0:
        return
    for column, amount, supplier in state.allocations.parts(row):
        kind = state.kinds.names[column]
        # Any other kind, such as CPU, gives 0 and is skipped.
        rate = amount * _PERIODS_PER_MINUTE.get(base_kind(kind), 0)
        if rate:
            yield Grant(kind, _limit_name(state, kind, supplier), rate)


def granted_rates(state: State, allocation_id: int) -> dict[str, int]:
    """Return an allocation's total rate by limit name."""
    rates: dict[str, int] = {}
    for _, name, rate in list_grants(state, allocation_id):
        rates[name] = rates.get(name, 0) + rate
    return rates


def reserved_rate(state: State, name: str) -> int:
    """Return the total rate that allocations have been granted on the limit `name`.

    This adds the use of the subtype `name` to the use of the plain kinds on the supplier `name`.
    """
    total = 0
    fleet = state.fleet
    quotas = state.quotas
    # The limit can be named after a supplier, with or without the suffix that `_limit_name` adds.
    # The dictionary drops the duplicate. An unknown supplier or kind has the row or column -1.
    supplier_rows = dict.fromkeys(map(fleet.row, (name, name.removesuffix(_QUERIES_SUFFIX))))
    for kind, periods in _PERIODS_PER_MINUTE.items():
        subtype_column = state.kinds.column(f"{kind}.{name}")
        if subtype_column >= 0:
            # The root quota's use is that of all allocations.
            total += periods * quotas.used.item(quotas.row(ROOT), subtype_column)
        for row in supplier_rows:
            if row >= 0 and _limit_name(state, kind, row) == name:
                total += periods * fleet.matrix.used.item(row, state.kinds.column(kind))
    return total


def _limit_name(state: State, kind: str, supplier: int) -> str:
    """Return a kind's subtype or, without one, the name of the supplier in that row of the fleet."""
    _, _, subtype = kind.partition(".")
    if subtype:
        return subtype
    fleet = state.fleet
    # A supplier of both kinds gets two limits. In one, a grant of queries could be spent on API calls.
    if kind == _QUERIES and fleet.matrix.capacity.item(supplier, state.kinds.column(_CALLS)):
        return fleet.ids[supplier] + _QUERIES_SUFFIX
    return fleet.ids[supplier]
