"""Give a request precedence only by a nominal quota of the kind that it is short of.

Its *short kind* is the one of which the fleet's free capacity would hold it the fewest times. Among equals,
a kind that has a nominal anywhere goes first, and then the dominant one. A kind without any nominal counts
only while several agent types wait for it.

A nominal of a GPU model counts only for requests that accept the model. If they also accept a model that
only others have a nominal of, they follow the requests that do not.

An open reservation uses up nominal quota, except for the requests that name a reservation to draw from.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare.hierarchy import ROOT_ROW
from raftalloc.core.fairshare.nominal_fit import FULL, Fit, Requests, fractions, nominal_amounts
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU_COLUMN
from raftalloc.core.state.quotas.lending import NO_LIMIT
from raftalloc.core.state.root import State


class ShortKinds:
    """Compares some requests with the nominal quotas of their short kinds."""

    def __init__(self, state: State, requests: Requests) -> None:
        self._state = state
        self._requests = requests
        self._models = list(state.kinds.models)
        self._accepts = np.ones((len(requests.rows), len(self._models)), np.bool_)
        free = np.tile(requests.totals - self._taken()[: len(state.kinds)], (len(requests.rows), 1))
        for models, indexes in work.counted(requests.by_gpu_models(state).items(), 30):
            self._accepts[indexes] = np.isin(self._models, state.kinds.model_columns(*models))
            free[indexes, GPU_COLUMN] = min(free[indexes[0], GPU_COLUMN], self._free_gpus(models))
        self._short = self._find_short(np.maximum(free, 0))

    def fit(self, indexes: Column, rows: Column) -> Fit:
        """Compare each of these requests with one quota."""
        quotas = self._state.quotas
        kinds = len(self._state.kinds)
        nominal = nominal_amounts(self._state, rows)
        undrawn = quotas.held[rows, :kinds] * self._requests.is_draw[indexes, None]
        load = np.maximum(quotas.lending.load[rows, :kinds] - undrawn, 0)
        may_stray = np.zeros(len(rows), np.bool_)
        if self._models:
            may_stray = self._narrow_to_models(indexes, rows, nominal, load)
        used = fractions(load, nominal).max(axis=1)
        used = np.where(may_stray, FULL + used // 2, used)
        return Fit(nominal, load, self._short[indexes], used)

    def _narrow_to_models(
        self, indexes: Column, rows: Column, nominal: Column, load: Column
    ) -> Mask:
        """Count only acceptable models as GPUs, in place. Select the requests that may take another's."""
        lending = self._state.quotas.lending
        accepts = self._accepts[indexes]
        own = lending.quota[rows][:, self._models]
        is_by_model = (lending.quota[rows, GPU_COLUMN] == 0) & own.any(axis=1)
        is_excluded = ~accepts & is_by_model[:, None]
        for amounts, by_model in ((nominal, own), (load, load[:, self._models])):
            left = amounts[:, GPU_COLUMN] - (by_model * is_excluded).sum(axis=1)
            amounts[:, GPU_COLUMN] = np.maximum(left, 0)
        is_owned = lending.quota[np.ix_(list(lending.configured_rows), self._models)].any(axis=0)
        accepts_foreign = (accepts & is_owned & (own == 0)).any(axis=1)
        may_stray: Mask = is_by_model & accepts_foreign & (self._short[indexes] == GPU_COLUMN)
        return may_stray

    def _taken(self) -> Column:
        taken: Column = self._state.quotas.used[ROOT_ROW] + self._state.quotas.held[ROOT_ROW]
        return taken

    def _free_gpus(self, models: tuple[str, ...]) -> int:
        """Return a bound on the free units of some models. Only those that a quota names have a usage."""
        fleet = self._state.fleet
        cards = sum(n for model, n in fleet.models.items() if fleet.is_model_among(model, models))
        taken = sum(map(self._taken().item, self._state.kinds.model_columns(*models)))
        return cards * DEVICE_UNITS - int(taken)

    def _find_short(self, free: Column) -> Column:
        requests = self._requests
        is_needed = requests.needs > 0
        first_row = np.where(is_needed, requests.rows[:, None], NO_LIMIT).min(axis=0)
        has_rivals = (is_needed & (requests.rows[:, None] != first_row)).any(axis=0)
        counts = is_needed & (has_rivals | requests.has_nominal)
        times = np.where(counts, free // np.maximum(requests.needs, 1), NO_LIMIT)
        is_fewest = counts & (times == times.min(axis=1, keepdims=True))
        preference = 2 * FULL * requests.has_nominal + fractions(requests.needs, requests.totals)
        short: Column = np.where(is_fewest, preference, -1).argmax(axis=1)
        return short
