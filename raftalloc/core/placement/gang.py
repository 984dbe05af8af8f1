"""Place a gang atomically: all members, or at least the minimum of an elastic gang.

Layouts apply Ray's placement strategies to topology domains. A domain is the nodes that share an
attribute value, or a single node if no key is given.

    pack           the tightest domain that fits all members, else the largest ones in turn
    spread         evenly over as many domains as possible (Kueue's KEP-2724)
    strict_pack    exactly one domain
    strict_spread  a different domain for every member

A domain's capacity is the number of members that fit now. The request's policy selects nodes within
it. Choosing a domain costs O(rows * kinds), and each member needs one placement.
"""

from __future__ import annotations

import numpy as np

from raftalloc.core.model.placement_spec import (
    GANG_ANY,
    GANG_PACK,
    GANG_STRICT_PACK,
    GANG_STRICT_SPREAD,
)
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import feasible_nodes
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.pipeline import place
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.root import State


def place_gang(
    state: State,
    capacity: FreeCapacity,
    demand: Demand,
    members: int,
    min_members: int,
    end_ms: int,
) -> list[Placement] | None:
    """Place up to `members` members, or return None if fewer than `min_members` fit."""
    if demand.node_parts:
        # Fail early: a pending gang is retried on every release and is usually far from fitting.
        candidates = np.flatnonzero(feasible_nodes(state, capacity, demand))
        if members_per_node(state, capacity, demand, candidates).sum() < min_members:
            return None
    planner, capacity = _GangPlanner(state, demand), capacity.copy()
    placements: list[Placement] = []
    while len(placements) < members:
        placement = planner.place_next(
            capacity, members - len(placements), min_members - len(placements), end_ms
        )
        if placement is None:
            break
        capacity.take(demand, placement)
        placements.append(placement)
    return placements if len(placements) >= min_members else None


class _GangPlanner:
    """Tracks the usable domains and the number of members placed in each."""

    def __init__(self, state: State, demand: Demand) -> None:
        """Number the domains by their earliest registered node, which breaks ties."""
        self.state, self.demand = state, demand
        self.layout = demand.spec.gang_layout
        self.domains: Column = np.zeros(0, np.int64)
        self.members: list[int] = []
        self.closed: list[bool] = []
        self.chosen = -1
        if self.layout == GANG_ANY:
            return
        node_domains = state.fleet.domains(demand.spec.gang_key)
        rows = np.flatnonzero(node_domains >= 0)
        rows = rows[np.argsort(state.fleet.serial[rows], kind="stable")]
        numbers: dict[int, int] = {}
        for domain in node_domains[rows].tolist():
            numbers.setdefault(domain, len(numbers))
        self.domains = np.array(
            [numbers.get(domain, -1) for domain in node_domains.tolist()], np.int64
        )
        self.members = [0] * len(numbers)
        self.closed = [False] * len(numbers)

    def place_next(
        self, capacity: FreeCapacity, remaining: int, needed: int, end_ms: int
    ) -> Placement | None:
        """Place the next of `remaining` members, of which `needed` are mandatory."""
        if self.layout == GANG_ANY:
            return place(self.state, capacity, self.demand, end_ms)
        while True:
            domain = self._choose_domain(capacity, remaining, needed)
            if domain < 0:
                return None
            placement = place(self.state, capacity, self.demand, end_ms, self.domains == domain)
            if placement is not None:
                self.members[domain] += 1
                return placement
            # A future reservation or a topology rule makes this domain unusable.
            self.closed[domain] = True
            self.chosen = -1
            if self.layout == GANG_STRICT_PACK and any(self.members):
                return None

    def _choose_domain(self, capacity: FreeCapacity, remaining: int, needed: int) -> int:
        candidates = feasible_nodes(self.state, capacity, self.demand)
        spare = self._domain_capacity(capacity, candidates)
        open_domains = [d for d, n in enumerate(spare) if n and not self.closed[d]]
        if not open_domains:
            return -1
        if self.layout in (GANG_PACK, GANG_STRICT_PACK):
            return self._choose_to_pack(open_domains, spare, remaining, needed)
        if self.layout == GANG_STRICT_SPREAD:
            open_domains = [domain for domain in open_domains if not self.members[domain]]
        return min(open_domains, key=lambda d: (self.members[d], -spare[d], d), default=-1)

    def _choose_to_pack(
        self, open_domains: list[int], spare: list[int], remaining: int, needed: int
    ) -> int:
        if self.chosen in open_domains:
            return self.chosen
        strict = self.layout == GANG_STRICT_PACK
        if strict and self.chosen >= 0:
            return -1
        large_enough = [domain for domain in open_domains if spare[domain] >= remaining]
        if large_enough:
            self.chosen = min(large_enough, key=lambda d: (spare[d], d))
            return self.chosen
        largest = max(open_domains, key=lambda d: (spare[d], -d))
        if strict and spare[largest] < needed:
            return -1
        self.chosen = largest
        return largest

    def _domain_capacity(self, capacity: FreeCapacity, candidates: Mask) -> list[int]:
        """Return the number of additional members that fit in each domain."""
        rows = np.flatnonzero(candidates & (self.domains >= 0))
        counts = members_per_node(self.state, capacity, self.demand, rows)
        spare = np.zeros(len(self.members), np.int64)
        np.add.at(spare, self.domains[rows], counts)
        return [int(count) for count in spare.tolist()]


def members_per_node(state: State, capacity: FreeCapacity, demand: Demand, rows: Column) -> Column:
    """Return the number of members that fit on each node now, shape `(rows,)`."""
    counts = np.full(len(rows), 1 << 40, np.int64)
    for column, amount in demand.node_parts:
        counts = np.minimum(counts, np.maximum(capacity.free[rows, column], 0) // amount)
    if demand.gpu:
        models = state.fleet.model_mask(demand.models)[rows]
        free = np.where(models, np.maximum(capacity.device_free[rows], 0), 0)
        if demand.gpu < DEVICE_UNITS:
            counts = np.minimum(counts, (free // demand.gpu).sum(axis=1))
        else:
            whole = (free == DEVICE_UNITS).sum(axis=1)
            counts = np.minimum(counts, whole // (demand.gpu // DEVICE_UNITS))
    return counts
