"""Place a gang atomically: all members, or at least the minimum of an elastic gang.

Layouts apply Ray's placement strategies to topology domains. If no key is given, each node is a domain.

    any            wherever each member fits, regardless of domains
    pack           the tightest domain that fits all members, else the largest ones in turn
    spread         evenly over as many domains as possible (Kueue's KEP-2724)
    strict_pack    exactly one domain
    strict_spread  a different domain for every member

A domain's *spare* capacity is the number of members that fit now. The request's policy selects nodes within
it. Choosing a domain costs O(rows), and each member needs one placement. Members are placed on a
copy of the free capacity, so a gang that fails takes nothing.

For example, three racks can hold 2, 4 and 6 members. A gang of 4 gets 0 + 4 + 0 under `pack`, and
1 + 1 + 2 under `spread`. A gang of 8 gets 2 + 0 + 6 under `pack`, and fails under `strict_pack`.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_ANY,
    GANG_PACK,
    GANG_STRICT_PACK,
    GANG_STRICT_SPREAD,
)
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import feasible_nodes, members_left
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.pipeline import place
from raftalloc.core.placement.pools import prefers_dedicated, shared_rows
from raftalloc.core.state.fleet.fit import UNLIMITED_MEMBERS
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
    planner = _GangPlanner(state, demand)
    capacity = capacity.copy()
    # This copy changes only through `take`, so scores can be reused from one member to the next.
    capacity.fragmentation_memo = {}
    placements: list[Placement] = []
    while len(placements) < members:
        remaining = members - len(placements)
        needed = min_members - len(placements)
        placement = planner.place_next(capacity, remaining, needed, end_ms)
        if placement is None:
            break
        capacity.take(demand, placement)
        placements.append(placement)
    return placements if len(placements) >= min_members else None


class _GangPlanner:
    """Chooses the domain for each member of one gang.

    Attributes:
        layout: One of the layouts above. Under `any`, the arrays stay empty.
        domains: `(rows,)` each node's domain number, or -1 if it has none.
        members: `(domains,)` the number of members placed so far.
        closed: `(domains,)` whether a placement has failed there.
        chosen: The domain that a packing layout is filling, or -1.
    """

    def __init__(self, state: State, demand: Demand) -> None:
        self.state = state
        self.demand = demand
        self.layout = demand.spec.gang_layout
        self.domains: Column = np.zeros(0, np.int64)
        self.members: Column = np.zeros(0, np.int64)
        self.closed: Mask = np.zeros(0, np.bool_)
        self.chosen = -1
        # Members that fit on each node. Only the last member's node needs recounting.
        self._node_spare: Column | None = None
        self._last_node = -1
        if self.layout == GANG_ANY:
            return
        self.domains, domain_count = _number_domains(state, demand.spec.gang_key)
        self.members = np.zeros(domain_count, np.int64)
        self.closed = np.zeros(domain_count, np.bool_)

    def place_next(
        self, capacity: FreeCapacity, remaining: int, needed: int, end_ms: int
    ) -> Placement | None:
        """Place the next of `remaining` members, of which `needed` are mandatory.

        `needed` is 0 or less once an elastic gang has its minimum. The caller must `take` the result
        from `capacity` before it calls again.
        """
        if self.layout == GANG_ANY:
            return place(self.state, capacity, self.demand, end_ms)
        while True:
            domain = self._choose_domain(capacity, remaining, needed)
            if domain < 0:
                return None
            placement = place(self.state, capacity, self.demand, end_ms, self.domains == domain)
            if placement is not None:
                self.members[domain] += 1
                self._last_node = placement.node
                return placement
            # The domain has room now, but a reservation or planned start needs it, or no provider is left.
            self.closed[domain] = True
            self.chosen = -1
            # A strict pack cannot change its domain once it has a member.
            if self.layout == GANG_STRICT_PACK and self.members.any():
                return None

    def _choose_domain(self, capacity: FreeCapacity, remaining: int, needed: int) -> int:
        """Return the domain for the next member, or -1 if the layout allows none."""
        candidates = feasible_nodes(self.state, capacity, self.demand)
        spare = self._count_spare(capacity, candidates)
        is_open = (spare > 0) & ~self.closed
        if self.layout == GANG_STRICT_SPREAD:
            is_open &= self.members == 0
        open_domains = np.flatnonzero(is_open)
        if not len(open_domains):
            return -1
        # Only the owner's dedicated nodes count here, so it is all zeros for other requests.
        dedicated = np.zeros_like(spare)
        if prefers_dedicated(self.state, self.demand):
            dedicated = self._count_spare(capacity, candidates & ~shared_rows(self.state))
        if self.layout in (GANG_PACK, GANG_STRICT_PACK):
            if self.chosen not in open_domains:
                open_domains = _prefer(open_domains, dedicated >= remaining)
            return self._choose_to_pack(open_domains, spare, remaining, needed)
        # Spread: take a domain with the fewest members, and among those the one with most capacity.
        members = self.members[open_domains]
        emptiest = _prefer(open_domains[members == members.min()], dedicated > 0)
        return int(emptiest[spare[emptiest].argmax()])

    def _choose_to_pack(
        self, open_domains: Column, spare: Column, remaining: int, needed: int
    ) -> int:
        """Keep filling the chosen domain, or else choose the tightest that fits, or the largest."""
        if self.chosen in open_domains:
            return self.chosen
        strict = self.layout == GANG_STRICT_PACK
        if strict and self.chosen >= 0:  # The only allowed domain is full.
            return -1
        large_enough = open_domains[spare[open_domains] >= remaining]
        if len(large_enough):
            self.chosen = int(large_enough[spare[large_enough].argmin()])
            return self.chosen
        # No domain holds all the rest. `pack` continues elsewhere when the largest is full, but a
        # strict pack must reach its minimum there.
        largest = int(open_domains[spare[open_domains].argmax()])
        if strict and spare[largest] < needed:
            return -1
        self.chosen = largest
        return largest

    def _count_spare(self, capacity: FreeCapacity, candidates: Mask) -> Column:
        """Return the number of additional members that fit in each domain."""
        if self._node_spare is None:
            self._node_spare = members_per_node(
                self.state, capacity, self.demand, np.arange(len(candidates))
            )
        elif self._last_node >= 0:
            last = np.array([self._last_node])
            self._node_spare[last] = members_per_node(self.state, capacity, self.demand, last)
        rows = np.flatnonzero(candidates & (self.domains >= 0))
        work.spend(50 + len(rows) // 32)
        spare = np.zeros(len(self.members), np.int64)
        np.add.at(spare, self.domains[rows], self._node_spare[rows])
        return spare


def _prefer(domains: Column, is_preferred: Mask) -> Column:
    """Return the preferred ones of some domains, or all if none is."""
    preferred: Column = domains[is_preferred[domains]]
    return preferred if len(preferred) else domains


def _number_domains(state: State, key: str) -> tuple[Column, int]:
    """Return each row's domain number (-1 for none), and the number of domains.

    Domains are numbered by their earliest registered node, so that ties go to the oldest.
    """
    node_domains = state.fleet.domains(key)
    rows = np.flatnonzero(node_domains >= 0)
    oldest_first = rows[np.argsort(state.fleet.serial[rows], kind="stable")]
    numbers: dict[int, int] = {}
    for domain in node_domains[oldest_first].tolist():
        numbers.setdefault(domain, len(numbers))
    row_numbers = [numbers.get(domain, -1) for domain in node_domains.tolist()]
    return np.array(row_numbers, np.int64), len(numbers)


def members_per_node(state: State, capacity: FreeCapacity, demand: Demand, rows: Column) -> Column:
    """Return the number of members that fit on each node now, shape `(rows,)`."""
    counts = np.full(len(rows), UNLIMITED_MEMBERS, np.int64)
    if demand.node_limits:
        counts = members_left(capacity, demand)[rows]
    for column, amount in demand.node_parts:
        counts = np.minimum(counts, np.maximum(capacity.free[rows, column], 0) // amount)
    if demand.gpu:
        models = state.fleet.model_mask(*demand.cards)[rows]
        free = np.where(models, np.maximum(capacity.device_free[rows], 0), 0)
        if demand.gpu < DEVICE_UNITS:
            counts = np.minimum(counts, (free // demand.gpu).sum(axis=1))
        else:
            whole = (free == DEVICE_UNITS).sum(axis=1)
            counts = np.minimum(counts, whole // (demand.gpu // DEVICE_UNITS))
    return counts
