"""The rates granted to allocations, in thousandths of a request per minute.

They are read from the allocation table and the capacity matrix on demand. Granting, resizing and
ending an allocation therefore need no hook, on either the slow path or the fast path.
"""

from __future__ import annotations

from typing import Final

from raftalloc.core.state.root import State

MINUTE_MS: Final = 60_000
_PERIODS_PER_MINUTE: Final = {"api_quota": 1, "query_capacity": 60}


def granted_rates(state: State, allocation_id: int) -> dict[str, int]:
    """Return an allocation's rate by provider name, or nothing if it has ended."""
    rates: dict[str, int] = {}
    row = state.allocations.row(allocation_id)
    for column, amount, _ in state.allocations.parts(row) if row >= 0 else ():
        base, _dot, subtype = state.kinds.names[column].partition(".")
        if base in _PERIODS_PER_MINUTE:
            name = subtype or base
            rates[name] = rates.get(name, 0) + amount * _PERIODS_PER_MINUTE[base]
    return rates


def reserved_rate(state: State, name: str) -> int:
    """Return the total rate that allocations hold on a provider."""
    total, fleet = 0, state.fleet
    for base, periods in _PERIODS_PER_MINUTE.items():
        column = state.kinds.column(base if name == base else f"{base}.{name}")
        if column >= 0:
            total += periods * sum(fleet.matrix.used.item(row, column) for row in fleet.providers())
    return total
