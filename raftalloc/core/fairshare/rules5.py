"""Nominal quotas and shares without the rules `nominal_on_short_kinds` and `idle_reservations_exempt`."""

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare.nominal_fit import Fit, Requests, fractions, nominal_amounts
from raftalloc.core.state.root import State


class DominantKinds:
    """Requires a nominal of a request's dominant kind, among those that have one anywhere."""

    def __init__(self, state: State, requests: Requests) -> None:
        self._state = state
        sizes = fractions(requests.needs, requests.totals) + (requests.needs > 0)
        self._dominant = np.where(requests.has_nominal, sizes, -1).argmax(axis=1)

    def fit(self, indexes: Column, rows: Column) -> Fit:
        """Compare each of these requests with one quota."""
        nominal = nominal_amounts(self._state, rows)
        load = self._state.quotas.lending.load[rows, : len(self._state.kinds)]
        return Fit(nominal, load, self._dominant[indexes], fractions(load, nominal).max(axis=1))


def exempt_usage(state: State, row: int) -> Column:
    """Return the usage up to which a subtree borrows nothing, by kind column."""
    quotas = state.quotas
    kinds = len(state.kinds)
    if row < 0 or not quotas.lending.active:
        return np.zeros(kinds, np.int64)
    private_usage = quotas.used[row] + quotas.held[row] - quotas.lending.load[row]
    covered: Column = nominal_amounts(state, np.array([row]))[0] + private_usage[:kinds]
    return covered
