"""Order all nodes by the estimated cost of making room on them, in a few array operations."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from raftalloc.core import work
from raftalloc.core.preemption.eligibility import column, grades
from raftalloc.core.preemption.holdings import Holdings
from raftalloc.core.preemption.trial import Trial
from raftalloc.core.state.fleet.inventory import Mask
from raftalloc.core.state.fleet.matrix import Column

_CHUNK = 256
_TIERS_MAX = 16
_NO_VICTIMS = 1 << 62
"""Ranks a node without candidates last."""


@dataclass(slots=True)
class Tier:
    """The nodes that victims up to the grade `priority` could free, cheapest first.

    Attributes:
        slots: An upper bound on the members that each node fits.
        victims: A lower bound on the victims of each node's first further member.
    """

    priority: int
    nodes: Column
    slots: Column
    victims: Column

    def open_nodes(self, allowed: Mask, taken: Column) -> Iterator[int]:
        """Yield the allowed nodes that may fit more than `taken` members, cheapest first."""
        while len(self.nodes) and self.slots[self.nodes[0]] <= taken[self.nodes[0]]:
            self.nodes = self.nodes[1:]
        for start in range(0, len(self.nodes), _CHUNK):
            nodes = self.nodes[start : start + _CHUNK]
            yield from nodes[allowed[nodes] & (self.slots[nodes] > taken[nodes])].tolist()

    def close(self, node: int) -> None:
        self.slots[node] = 0


def _tier_grades(remaining: Column) -> list[int]:
    """Return the lowest few distinct grades and the highest, without sorting them all."""
    found: list[int] = []
    while len(remaining):
        found.append(int(remaining.min() if len(found) < _TIERS_MAX - 1 else remaining.max()))
        remaining = remaining[remaining > found[-1]]
    return found or [0]


class NodeRanking:
    """One tier per candidate priority, lowest first. At most `members_max` members can fit."""

    def __init__(self, trial: Trial, candidates: Column) -> None:
        self._trial = trial
        priorities = grades(trial.state, candidates)
        present = _tier_grades(priorities)
        self.tiers = [
            self._build_tier(each, candidates[priorities <= each]) for each in present[:-1]
        ]
        self.tiers.append(self._build_tier(present[-1], candidates))
        self.members_max = trial.capacity.members_on_nodes(self.tiers[-1].slots)

    def sufficient_domains(self) -> list[int]:
        """Return the domains that could fit all members, by lowest tier, then most free room."""
        capacity = self._trial.capacity
        found = []
        for tier in self.tiers:
            enough = capacity.sum_by_domain(tier.slots) >= self._trial.members
            domains = capacity.domains[tier.nodes]
            domains = domains[enough[domains]]
            found += domains[np.argsort(-capacity.domain_slots[domains], kind="stable")].tolist()
        return list(dict.fromkeys(found))

    def _build_tier(self, priority: int, rows: Column) -> Tier:
        state = self._trial.state
        capacity = self._trial.capacity
        held = capacity.holdings
        gangs = self._trial.gangs
        if len(rows) < len(held.rows):
            held = Holdings(state, capacity.demand, rows)
        slots = capacity.slots_without(held)
        youngest_ms = held.by_node(np.maximum, column(state, "granted_ms").take(rows), -1)
        # A lower bound on each node's victims: its smallest gang, or enough of its largest holder.
        victims = np.where(youngest_ms >= 0, 1, _NO_VICTIMS)
        if gangs.any():
            victims = held.by_node(np.minimum, gangs.sizes[rows], _NO_VICTIMS)
        for kind, amount in capacity.demand.node_parts:
            missing = amount * (capacity.slots + 1) - capacity.free.free[:, kind]
            if (missing > 0).any(where=slots > 0):
                victims = np.maximum(victims, -(-missing // held.largest(kind)))
        nodes = np.flatnonzero(slots)
        work.spend(100 + len(nodes) // 5)
        order = np.lexsort((state.fleet.serial[nodes], -youngest_ms[nodes], victims[nodes]))
        return Tier(priority, nodes[order], slots, victims)
