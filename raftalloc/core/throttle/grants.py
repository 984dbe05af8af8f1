"""Find the request rates granted to allocations, in thousandths of a request per minute.

Two resource kinds grant a rate: `api_quota` is per minute, and `query_capacity` is per second. The
rate applies to the limit named by the kind's subtype (`api_quota.llm` applies to `llm`), or else to
the limit named after the allocation's supplier.

Rates are read from the allocation table and the usage totals on demand. Only the index of their
holders must be told when an allocation starts, changes or ends, on both the slow path and the fast path.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.quantities import base_kind
from raftalloc.core.state.fleet.matrix import exact_sum
from raftalloc.core.state.quotas.tree import ROOT
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.rate_holders import Owner, RateHolders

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
    """Return the total rate that allocations have been granted on the limit `name`."""
    total = 0
    quotas = state.quotas
    for periods, column, supplier in _sources(state, name):
        if supplier is None:  # The root quota's use is that of all allocations.
            total += periods * quotas.used.item(quotas.row(ROOT), column)
        else:
            total += periods * state.fleet.matrix.used.item(supplier, column)
    return total


def registered_rate(state: State, name: str) -> int:
    """Return the total rate that suppliers offer on the limit `name`."""
    total = 0
    capacity = state.fleet.matrix.capacity
    for periods, column, supplier in _sources(state, name):
        if supplier is None:
            total += periods * exact_sum(capacity[:, column])
        else:
            total += periods * capacity.item(supplier, column)
    return total


def _sources(state: State, name: str) -> Iterator[tuple[int, int, int | None]]:
    """Yield (periods per minute, kind column, supplier row) for the resources of the limit `name`.

    These are the subtype `name` on any supplier (None), and the plain kinds on the supplier `name`.
    """
    fleet = state.fleet
    # The limit can be named after a supplier, with or without the suffix that `_limit_name` adds.
    # The dictionary drops the duplicate. An unknown supplier or kind has the row or column -1.
    supplier_rows = dict.fromkeys(map(fleet.row, (name, name.removesuffix(_QUERIES_SUFFIX))))
    for kind, periods in _PERIODS_PER_MINUTE.items():
        subtype_column = state.kinds.column(f"{kind}.{name}")
        if subtype_column >= 0:
            yield periods, subtype_column, None
        for row in supplier_rows:
            if row >= 0 and _limit_name(state, kind, row) == name:
                yield periods, state.kinds.column(kind), row


def held_allocations(state: State, name: str, principal: str, agent_id: str) -> list[int]:
    """Return the IDs of an agent's allocations with a rate on the provider of the limit `name`."""
    if state.throttle.rate_holders is None:
        state.throttle.rate_holders = build_index(state)
    return state.throttle.rate_holders.by_owner.get(_owner(name, principal, agent_id), [])


def build_index(state: State) -> RateHolders:
    """Index the allocations that have a rate. O(live allocations)."""
    table = state.allocations
    rows, kinds, *_ = table.all_parts(table.live_rows())
    ids = table.table.columns["id"][np.unique(rows[is_rate(state, kinds)])]
    index = RateHolders()
    for allocation_id in work.counted(ids.tolist(), 10):
        index.put(allocation_id, _owners(state, allocation_id))
    return index


def update_index(state: State, allocation_ids: Iterable[int]) -> None:
    """Record that allocations have started, changed or ended."""
    if (index := state.throttle.rate_holders) is not None:
        for allocation_id in allocation_ids:
            index.put(allocation_id, _owners(state, allocation_id))


def is_rate(state: State, kinds: Column) -> Mask:
    """Return which of these kind columns grant a rate."""
    by_column = np.array([base_kind(name) in PLAIN_KINDS for name in state.kinds.names])
    mask: Mask = by_column[kinds]
    return mask


def _owners(state: State, allocation_id: int) -> tuple[Owner, ...]:
    rates = granted_rates(state, allocation_id)
    if not rates:
        return ()
    table = state.allocations
    row = table.row(allocation_id)
    principal = state.strings.text(table.get(row, "principal"))
    agent_id = state.strings.text(table.get(row, "agent"))
    return tuple(dict.fromkeys(_owner(name, principal, agent_id) for name in rates))


def _owner(name: str, principal: str, agent_id: str) -> Owner:
    """Leave out the suffix, which a new registration of the supplier can add to the limit's name."""
    return name.removesuffix(_QUERIES_SUFFIX), principal, agent_id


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
