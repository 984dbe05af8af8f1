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
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.filters import feasible
from raftalloc.core.placement.free_capacity import Placement, Room
from raftalloc.core.placement.pipeline import place
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.root import State


def place_gang(
    state: State, room: Room, ask: Ask, members: int, least: int, end_ms: int
) -> list[Placement] | None:
    """Place up to `members` members, or return None if fewer than `min_members` fit."""
    if ask.node_parts:
        # Fail early: a pending gang is retried on every release and is usually far from fitting.
        able = np.flatnonzero(feasible(state, room, ask))
        if members_free(state, room, ask, able).sum() < least:
            return None
    plan, room = _Plan(state, ask), room.copy()
    placements: list[Placement] = []
    while len(placements) < members:
        placement = plan.next(room, members - len(placements), least - len(placements), end_ms)
        if placement is None:
            break
        room.take(ask, placement)
        placements.append(placement)
    return placements if len(placements) >= least else None


class _Plan:
    """Tracks the usable domains and the number of members placed in each."""

    def __init__(self, state: State, ask: Ask) -> None:
        """Number the domains by their earliest registered node, which breaks ties."""
        self.state, self.ask = state, ask
        self.layout = ask.terms.gang_layout
        self.domains: Column = np.zeros(0, np.int64)
        self.members: list[int] = []
        self.closed: list[bool] = []
        self.chosen = -1
        if self.layout == GANG_ANY:
            return
        given = state.fleet.domains(ask.terms.gang_key)
        rows = np.flatnonzero(given >= 0)
        rows = rows[np.argsort(state.fleet.serial[rows], kind="stable")]
        numbers: dict[int, int] = {}
        for domain in given[rows].tolist():
            numbers.setdefault(domain, len(numbers))
        self.domains = np.array([numbers.get(domain, -1) for domain in given.tolist()], np.int64)
        self.members = [0] * len(numbers)
        self.closed = [False] * len(numbers)

    def next(self, room: Room, left: int, needed: int, end_ms: int) -> Placement | None:
        """Place the next of `remaining` members, of which `needed` are mandatory."""
        if self.layout == GANG_ANY:
            return place(self.state, room, self.ask, end_ms)
        while True:
            domain = self._choose(room, left, needed)
            if domain < 0:
                return None
            placement = place(self.state, room, self.ask, end_ms, self.domains == domain)
            if placement is not None:
                self.members[domain] += 1
                return placement
            # A future reservation or a topology rule makes this domain unusable.
            self.closed[domain] = True
            self.chosen = -1
            if self.layout == GANG_STRICT_PACK and any(self.members):
                return None

    def _choose(self, room: Room, left: int, needed: int) -> int:
        able = feasible(self.state, room, self.ask)
        spare = self._spare(room, able)
        open_ones = [d for d, n in enumerate(spare) if n and not self.closed[d]]
        if not open_ones:
            return -1
        if self.layout in (GANG_PACK, GANG_STRICT_PACK):
            return self._choose_to_pack(open_ones, spare, left, needed)
        if self.layout == GANG_STRICT_SPREAD:
            open_ones = [domain for domain in open_ones if not self.members[domain]]
        return min(open_ones, key=lambda d: (self.members[d], -spare[d], d), default=-1)

    def _choose_to_pack(
        self, open_ones: list[int], spare: list[int], left: int, needed: int
    ) -> int:
        if self.chosen in open_ones:
            return self.chosen
        strict = self.layout == GANG_STRICT_PACK
        if strict and self.chosen >= 0:
            return -1
        hold_all = [domain for domain in open_ones if spare[domain] >= left]
        if hold_all:
            self.chosen = min(hold_all, key=lambda d: (spare[d], d))
            return self.chosen
        roomiest = max(open_ones, key=lambda d: (spare[d], -d))
        if strict and spare[roomiest] < needed:
            return -1
        self.chosen = roomiest
        return roomiest

    def _spare(self, room: Room, able: Mask) -> list[int]:
        """Return the number of additional members that fit in each domain."""
        rows = np.flatnonzero(able & (self.domains >= 0))
        counts = members_free(self.state, room, self.ask, rows)
        spare = np.zeros(len(self.members), np.int64)
        np.add.at(spare, self.domains[rows], counts)
        return [int(count) for count in spare.tolist()]


def members_free(state: State, room: Room, ask: Ask, rows: Column) -> Column:
    """Return the number of members that fit on each node now, shape `(rows,)`."""
    counts = np.full(len(rows), 1 << 40, np.int64)
    for column, amount in ask.node_parts:
        counts = np.minimum(counts, np.maximum(room.free[rows, column], 0) // amount)
    if ask.gpu:
        models = state.fleet.model_mask(ask.models)[rows]
        free = np.where(models, np.maximum(room.device_free[rows], 0), 0)
        if ask.gpu < DEVICE_UNITS:
            counts = np.minimum(counts, (free // ask.gpu).sum(axis=1))
        else:
            whole = (free == DEVICE_UNITS).sum(axis=1)
            counts = np.minimum(counts, whole // (ask.gpu // DEVICE_UNITS))
    return counts
