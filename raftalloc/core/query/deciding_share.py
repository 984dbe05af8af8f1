"""Describe the share of a ranking resource by which a request ranks."""

from functools import cmp_to_key

import numpy as np

from raftalloc.core import work
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.fairshare import drf
from raftalloc.core.fairshare.ranking_resources import ALLOCATION_COUNT, RankingResource
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU_COLUMN
from raftalloc.core.model.records import ResourceShare
from raftalloc.core.scheduler.order.requesters import ranking_key
from raftalloc.core.state.quotas.shares import compare_share_paths, to_millionths
from raftalloc.core.state.root import State

_NAMES_MAX = 3


def resource_share(state: State, queued: Queued, view: TenantView | None) -> ResourceShare | None:
    """Return the share of a new or pending request, or None if it ranks by its dominant share."""
    is_new = queued.request_id not in state.queue.requests
    agent_type, basis = ranking_key(state, queued, queued if is_new else None)
    if isinstance(basis, int):
        return None
    by_path = {drf.share_levels(state, (agent_type, (each,))): each for each in basis}
    largest = by_path[max(by_path, key=cmp_to_key(compare_share_paths))]
    levels = drf.named_levels(state, (agent_type, (largest,)))
    shares = tuple((name, to_millionths(share)) for name, share in levels)
    return ResourceShare(_name(state, largest, view), shares)


def _name(state: State, resource: RankingResource, view: TenantView | None) -> str:
    """Name the suppliers that the caller may see, or else the kind."""
    kind, places = resource.units
    fleet = state.fleet
    kind_name = "allocations" if kind == ALLOCATION_COUNT else state.kinds.names[kind]
    if resource.limit_row >= 0:
        quota = state.quotas.names[resource.limit_row]
        return f"{kind_name} in {quota}" if view is None or view.knows_quota(quota) else kind_name
    if places is None:
        return kind_name
    if kind != GPU_COLUMN and fleet.matrix.capacity[places, kind].sum() < resource.total:
        return kind_name  # The total includes further providers that other requests accept.
    rows = np.flatnonzero(places.any(axis=1) if kind == GPU_COLUMN else places).tolist()
    visible = (
        [row for row in work.counted(rows, 1) if view.sees_pool(fleet.pool(row))] if view else rows
    )
    if not visible:
        return kind_name
    if kind == GPU_COLUMN:
        # The total may include further cards that other requests accept.
        cards = int(places[visible].sum()) if view else resource.total // DEVICE_UNITS
        return "1 GPU" if cards == 1 else f"{cards} GPUs"
    if len(visible) > _NAMES_MAX:
        return f"{len(visible)} providers"
    return ", ".join(sorted(fleet.ids[row] for row in visible))
