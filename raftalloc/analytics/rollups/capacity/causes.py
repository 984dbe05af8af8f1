"""Find the reason that the fleet cannot place a request now.

Causes are blockers, with more types than the scheduler records. A lack of GPUs has the requested
models as its scope, and a lack of a cluster-wide kind has the providers that the request may use.
"""

from bisect import bisect_left, insort
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from raftalloc.analytics.rollups.capacity.inventory import (
    Candidates,
    Inventory,
    Segment,
    Series,
    series_of,
)
from raftalloc.analytics.rollups.capacity.needs import Need
from raftalloc.analytics.rollups.frames import Array
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, NODE
from raftalloc.core.model.scheduling import blockers
from raftalloc.core.model.scheduling.blockers import SCOPE_SEPARATOR, Blocker

RESERVED: Final = "reserved"
OUT_OF_SERVICE: Final = "out_of_service"
FRAGMENTED: Final = "fragmented"
SCALING: Final = "scaling"
"""An elastic pool may add a suitable node, but has not yet."""
LACKING: Final = (blockers.RESOURCE, blockers.POOL, blockers.DEDICATED_POOL)
"""The causes that only more capacity removes."""
FLEET_CAUSES: Final = (*LACKING, RESERVED, OUT_OF_SERVICE, FRAGMENTED, SCALING)
QUOTA_CAUSES: Final = (blockers.QUOTA, blockers.AGENT_LIMIT, blockers.BORROWING, blockers.BUDGET)
PROVIDERS_MAX: Final = 100
FRAGMENTED_SHARE: Final = 0.25
"""A full fleet has scraps on every node. Less free capacity than this is not fragmentation."""


class FleetCause(NamedTuple):
    """A cause in the fleet, and the segment that would have to grow."""

    cause: Blocker
    segment: Segment


def name_cause(cause_type: str, kind: str, need: Need) -> Blocker:
    """Build a cause that names only the request's own pool and GPU models."""
    if cause_type in LACKING:
        cause_type = blockers.POOL if need.pool else blockers.RESOURCE
    models = sorted(need.gpu_models) if kind == GPU else []
    return Blocker(cause_type, kind, SCOPE_SEPARATOR.join([need.pool, *models]))


def with_providers(
    inventory: Inventory, cause: Blocker, need: Need, path: Sequence[str]
) -> Blocker:
    """Name the providers in the cause, if it is a lack of a cluster-wide kind."""
    is_requested = cause.type in FLEET_CAUSES and need.amount(cause.kind)
    if not is_requested or inventory.scope(cause.kind) == NODE:
        return cause
    rows = Candidates(inventory, need, cause.kind, inventory.open_to(path)).rows
    names = sorted(inventory.fleet.ids[row] for row in rows)[:PROVIDERS_MAX]
    return cause._replace(name=SCOPE_SEPARATOR.join([cause.name, *names]))


def providers_of(cause: Blocker) -> list[str]:
    has_providers = cause.type in FLEET_CAUSES and cause.kind != GPU
    return cause.name.split(SCOPE_SEPARATOR)[1:] if has_providers else []


def without_providers(cause: Blocker) -> Blocker:
    pool = cause.name.partition(SCOPE_SEPARATOR)[0]
    return cause._replace(name=pool) if providers_of(cause) else cause


def find_fleet_cause(
    inventory: Inventory, need: Need, path: Sequence[str], backlog: Mapping[Series, int]
) -> FleetCause | None:
    """Return the cause in the fleet that blocks a request, or None if it fits or no node ever suits it."""
    node_kinds = [kind for kind, _ in need.demand if inventory.scope(kind) == NODE]
    provider_kinds = [kind for kind, _ in need.demand if inventory.scope(kind) != NODE]
    is_open = inventory.open_to(path)
    for part in node_kinds[:1] + provider_kinds:
        nodes = Candidates(inventory, need, part, is_open)
        free = nodes.free[nodes.is_ready]
        if not len(nodes.rows) or nodes.members(free).sum() >= need.members:
            continue
        kind = _scarcest_kind(nodes)
        segment = inventory.segment(nodes.ranked()[0])
        waiting = backlog.get(series_of(segment, kind)[-1], 0)
        cause_type = _classify(inventory, nodes, need.members, {kind: waiting})
        if part in provider_kinds and segment.pool != need.pool:
            return FleetCause(Blocker(cause_type, kind), segment)
        if cause_type == blockers.RESOURCE and not (need.pool or is_open.all()):
            closed = Candidates(inventory, need, part, ~is_open & inventory.fleet.is_ready)
            if len(rows := closed.rows[closed.members(closed.free) > 0]):
                pool = inventory.fleet.pool(rows[0])
                return FleetCause(Blocker(blockers.DEDICATED_POOL, kind, pool), segment)
        return FleetCause(name_cause(cause_type, kind, need), segment)
    return None


def fits_devices(amount: int, free: int, fractions: Sequence[int]) -> bool:
    """Return whether a node's free GPU amount is usable, if its fractions were packed by best fit."""
    gaps: list[int] = []
    for fraction in fractions:
        position = bisect_left(gaps, fraction)
        insort(gaps, (gaps.pop(position) if position < len(gaps) else DEVICE_UNITS) - fraction)
    return amount <= max([free - sum(gaps), *gaps])


def _classify(
    inventory: Inventory, nodes: Candidates, members: int, backlog: Mapping[str, int]
) -> str:
    def fits(amounts: Array) -> bool:
        return bool(nodes.members(amounts).sum() >= members)

    is_ready = nodes.is_ready
    exists = ~nodes.is_template
    if any(inventory.growth(inventory.fleet.pool(row)) for row in nodes.rows[~exists]):
        return SCALING
    if fits(nodes.unallocated[is_ready]):
        return RESERVED
    if fits(nodes.free[exists]) or (exists.any() and not is_ready.any()):
        return OUT_OF_SERVICE
    free = nodes.free[is_ready].sum(axis=0)
    wanted = np.maximum(
        nodes.amounts * float(members), [float(backlog.get(kind, 0)) for kind in nodes.kinds]
    )
    is_plenty = free >= np.maximum(wanted, FRAGMENTED_SHARE * nodes.capacity[is_ready].sum(axis=0))
    return FRAGMENTED if is_plenty.all() and fits(nodes.capacity[is_ready]) else blockers.RESOURCE


def _scarcest_kind(nodes: Candidates) -> str:
    """Return the kind with the least free for its size, preferring one that fits nowhere."""
    free = nodes.free[nodes.is_ready] / nodes.amounts
    keys = (
        nodes.capacity.sum(axis=0) / nodes.amounts,
        free.sum(axis=0),
        free.max(axis=0, initial=0) >= 1,
    )
    return nodes.kinds[int(np.lexsort(keys)[0])]
