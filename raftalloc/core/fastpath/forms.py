"""Group a batch's requests by their placement requirements, and find the filter of each."""

from collections.abc import Hashable
from dataclasses import replace
from typing import Any, Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask, broadcast
from raftalloc.core.columnar.unique import distinct, distinct_rows
from raftalloc.core.encoding.blocks import RecordColumns
from raftalloc.core.model.commands import BEST_FIT, CRITICAL
from raftalloc.core.model.quantities import GPU
from raftalloc.core.model.scheduling.placement_spec import NO_PLACEMENT_SPEC
from raftalloc.core.model.scheduling.saved_request import NO_SAVED_REQUEST, SavedRequest
from raftalloc.core.placement.best_fit import filter_key, filter_number, has_spared_gpus
from raftalloc.core.placement.demand import Demand, compile_demand
from raftalloc.core.state.fleet.node_filters import FILTERS_MAX
from raftalloc.core.state.root import State

FORM_FIELDS: Final = ("gpu_models", "constraints", "policy", "terms")
"""The Allocate fields that an allocation keeps as its `SavedRequest`."""


class Forms(NamedTuple):
    """A batch's distinct placement requirements, and each request's index into them."""

    saved: list[SavedRequest]
    indices: Column

    def supported(self) -> Mask:
        """Return a mask of the requests that the kernel may be able to place."""
        found: Mask = np.array(list(map(_is_supported, self.saved)))[self.indices]
        return found


def _is_supported(saved: SavedRequest) -> bool:
    """A pool may override the policy, so `assign_filters` has the last word on that."""
    rest = replace(saved.terms, pool="", tolerations=())
    return rest == NO_PLACEMENT_SPEC and (saved.policy == BEST_FIT or bool(saved.terms.pool))


def find_forms(allocates: RecordColumns) -> Forms | None:
    """Group the requests, decoding each form once. Return None if none has any requirement."""
    names = [name for name in FORM_FIELDS if not allocates.is_all_default(name)]
    if not names:
        return None
    keys = np.column_stack([_key_columns(allocates.streams[name]) for name in names])
    firsts, indices = distinct_rows(keys)
    work.spend(100 + 30 * len(firsts))
    samples = replace(allocates, streams={name: allocates.streams[name] for name in names})
    values: list[list[Any]] = [
        allocates.layout.field(name).type.join(
            [stream.tolist() for stream in streams], allocates.string_table
        )
        for name, streams in samples.take(firsts).streams.items()
    ]
    rows = (dict(zip(names, row, strict=True)) for row in zip(*values, strict=True))
    return Forms([SavedRequest(**row) for row in rows], indices)


def _key_columns(streams: tuple[Column, ...]) -> Column:
    """Return a field as one row per request. Lists are padded with -1."""
    if len(streams) == 1:
        return streams[0]
    lengths, items = streams
    is_item = np.arange(lengths.max()) < lengths[:, None]
    padded = np.full(is_item.shape, -1)
    padded[is_item] = items
    return padded


def select_gpu_requests(state: State, starts: Column, kinds: Column) -> Mask | None:
    """Select the requests for GPUs, if their filters differ. `starts` has their offsets in `kinds`."""
    if not has_spared_gpus(state):
        return None
    gpu_parts_before = np.append(0, np.cumsum(kinds == state.kinds.column(GPU)))
    needs_gpu: Mask = np.diff(gpu_parts_before[starts]) > 0
    return needs_gpu


def assign_filters(
    state: State,
    forms: Forms | None,
    grants: slice,
    quotas: Column,
    priority: Column,
    needs_gpu: Mask | None,
) -> Column:
    """Return each request's row in `Fleet.filters`, or -1 if it needs the slow path.

    `needs_gpu` selects the requests for GPUs. It is None if that makes no difference.
    """
    if not len(quotas):
        return np.zeros(0, np.int64)
    # Tenants and priorities matter only while there are dedicated pools or throttled nodes.
    keys = forms.indices[grants] if forms else broadcast(0, len(quotas))
    if state.pools.by_tenant or state.fleet.throttled:
        tenants = quotas + 1 if state.pools.by_tenant else 0
        is_critical = (priority >= CRITICAL) & bool(state.fleet.throttled)
        keys = (tenants * 2 + is_critical) << 32 | keys
    keys = keys * 2 if needs_gpu is None else keys * 2 + needs_gpu
    distinct_keys, indices = distinct(keys)
    demands = [_compile(state, forms, key) for key in work.counted(distinct_keys, 10)]
    return np.array(_number_filters(state, demands), np.int64)[indices]


def _compile(state: State, forms: Forms | None, key: int) -> Demand:
    rest, needs_gpu = divmod(key, 2)
    rest, form = divmod(rest, 1 << 32)
    tenant, is_critical = divmod(rest, 2)
    saved = forms.saved[form] if forms else NO_SAVED_REQUEST
    demand = compile_demand(
        state,
        ((GPU, 1),) if needs_gpu else (),
        saved.gpu_models,
        saved.constraints,
        saved.policy,
        saved.terms,
        throttleable=not is_critical,
        admitted=state.admitted_pools(state.quotas.names[tenant - 1]) if tenant else (),
    )
    assert isinstance(demand, Demand), "the GPU kind is always known"
    return demand


def _number_filters(state: State, demands: list[Demand]) -> list[int]:
    """Return numbers that are all valid at once, and -1 for other policies or too many filters."""
    filters = state.fleet.filters
    keys = [filter_key(state, each) if each.is_best_fit else None for each in demands]
    wanted: dict[Hashable, Demand] = {}
    for key, demand in zip(keys, demands, strict=True):
        if key is not None and len(wanted) < FILTERS_MAX:
            wanted[key] = demand
    if len(filters.numbers) + sum(key not in filters.numbers for key in wanted) > FILTERS_MAX:
        filters.clear()
    numbers = {key: filter_number(state, demand) for key, demand in wanted.items()}
    return [numbers.get(key, -1) for key in keys]
