"""Order all nodes by the estimated cost of making room on them, in a few array operations."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from raftalloc.core import work
from raftalloc.core.preemption.eligibility import column
from raftalloc.core.preemption.trial import Trial
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.matrix import Column

_CHUNK = 256


@dataclass(slots=True)
class Tier:
    """The nodes that victims up to `priority` could free, and at most how many members each fits."""

    priority: int
    nodes: Column
    slots: Column

    def open_nodes(self, allowed: Mask, taken: Column) -> Iterator[int]:
        """Yield the allowed nodes that may fit more than `taken` members, cheapest first."""
        while len(self.nodes) and self.slots[self.nodes[0]] <= taken[self.nodes[0]]:
            self.nodes = self.nodes[1:]
        for start in range(0, len(self.nodes), _CHUNK):
            nodes = self.nodes[start : start + _CHUNK]
            yield from nodes[allowed[nodes] & (self.slots[nodes] > taken[nodes])].tolist()

    def close(self, node: int) -> None:
        self.slots[node] = 0


class NodeRanking:
    """One tier per candidate priority, lowest first. At most `members_max` members can fit."""

    def __init__(self, trial: Trial, candidates: Column) -> None:
        self._trial = trial
        priorities = column(trial.state, "priority")[candidates]
        self.tiers = [
            self._build_tier(priority, candidates[priorities <= priority])
            for priority in np.flatnonzero(np.bincount(priorities)).tolist() or [0]
        ]
        self.members_max = trial.capacity.members_on_nodes(self.tiers[-1].slots)

    def sufficient_domains(self) -> list[int]:
        """Return the domains that could fit all members, by lowest tier, then most free room."""
        capacity, found = self._trial.capacity, []
        for tier in self.tiers:
            enough = capacity.sum_by_domain(tier.slots) >= self._trial.members
            domains = capacity.domains[tier.nodes]
            domains = domains[enough[domains]]
            found += domains[np.argsort(-capacity.domain_slots[domains], kind="stable")].tolist()
        return list(dict.fromkeys(found))

    def _build_tier(self, priority: int, rows: Column) -> Tier:
        state, capacity = self._trial.state, self._trial.capacity
        slots = capacity.slots_without(rows)
        hosts = column(state, "node")
        rows = rows[(hosts[rows] >= 0) & (slots[hosts[rows]] > 0)]
        work.spend(100 + len(rows) // 5)
        youngest_ms = np.zeros_like(slots)
        np.maximum.at(youngest_ms, hosts[rows], column(state, "granted_ms")[rows])
        # A lower bound on each node's victims: its smallest gang, or enough of its largest holder.
        victims = np.full_like(slots, len(hosts))
        np.minimum.at(victims, hosts[rows], self._trial.gangs.sizes[rows])
        _, kinds, amounts, suppliers, _ = state.allocations.all_parts(rows)
        for kind, amount in capacity.demand.node_parts:
            largest = np.ones_like(slots)
            np.maximum.at(largest, suppliers[kinds == kind], amounts[kinds == kind])
            missing = amount * (capacity.slots + 1) - capacity.free.free[:, kind]
            victims = np.maximum(victims, -(-missing // largest))
        nodes = np.flatnonzero(slots)
        order = np.lexsort((state.fleet.serial[nodes], -youngest_ms[nodes], victims[nodes]))
        return Tier(priority, nodes[order], slots)
