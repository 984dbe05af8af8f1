"""Order all nodes by the estimated cost of making room on them, in a few array operations.

There is a tier for each grade among the candidates, lowest first. It lists the nodes on which a
member would fit if every candidate up to that grade ended. Within a tier, nodes are ordered by the
fewest victims that they could need, then by their youngest candidate, then by registration.

The estimates ignore the policy and are optimistic. So a listed node can still fail, but a node that
would work is never missing from the last tier.

For example, a member needs 6 CPUs. One full node has LOW candidates of 4 and 2, and another has a
MEDIUM one of 6. The LOW tier lists only the first. The MEDIUM tier lists the second, which needs one
victim, before the first, which needs at least two because its largest candidate holds 4.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.preemption.eligibility import column, grades
from raftalloc.core.preemption.holdings import Holdings
from raftalloc.core.preemption.trial import Trial

_CHUNK = 256
"""Nodes filtered at a time. A search usually stops after the first few."""
_TIERS_MAX = 16
"""Maximum number of tiers. The last one covers all remaining grades."""
_NO_VICTIMS = 1 << 62
"""Ranks a node without candidates last."""


@dataclass(slots=True)
class Tier:
    """The nodes that victims up to `grade` could free, cheapest first.

    Attributes:
        nodes: Their fleet rows, in that order.
        slots: By fleet row, an upper bound on the members that fit.
        victims: By fleet row, a lower bound on the victims needed to fit one more member than now.
    """

    grade: int
    nodes: Column
    slots: Column
    victims: Column

    def open_nodes(self, allowed: Mask, taken: Column) -> Iterator[int]:
        """Yield the allowed nodes that may fit another member, cheapest first.

        `taken` is the number of members that already count on each node, by fleet row.
        """
        # Drop exhausted nodes from the front, so that later members need not skip them again.
        while len(self.nodes) and self.slots[self.nodes[0]] <= taken[self.nodes[0]]:
            self.nodes = self.nodes[1:]
        for start in range(0, len(self.nodes), _CHUNK):
            nodes = self.nodes[start : start + _CHUNK]
            is_open = allowed[nodes] & (self.slots[nodes] > taken[nodes])
            yield from nodes[is_open].tolist()

    def close(self, node: int) -> None:
        """Exclude a node on which no victims were found."""
        self.slots[node] = 0


def _tier_grades(remaining: Column) -> list[int]:
    """Return the lowest few distinct grades and the highest, without sorting them all."""
    tier_grades: list[int] = []
    while len(remaining):
        is_last_tier = len(tier_grades) == _TIERS_MAX - 1
        grade = int(remaining.max()) if is_last_tier else int(remaining.min())
        tier_grades.append(grade)
        remaining = remaining[remaining > grade]
    return tier_grades or [0]  # Without candidates, one tier still lists the nodes that fit now.


class NodeRanking:
    """The tiers of a trial's candidates, lowest first. At most `members_max` members can fit."""

    def __init__(self, trial: Trial, candidates: Column) -> None:
        self._trial = trial
        candidate_grades = grades(trial.state, candidates)
        *lower_grades, highest_grade = _tier_grades(candidate_grades)
        self.tiers = [
            self._build_tier(grade, candidates[candidate_grades <= grade]) for grade in lower_grades
        ]
        self.tiers.append(self._build_tier(highest_grade, candidates))
        self.members_max = trial.capacity.members_on_nodes(self.tiers[-1].slots)

    def sufficient_domains(self) -> list[int]:
        """Return the topology domains, such as racks, that could each fit all members.

        Those of the lowest tier come first, and then those in which the most members fit now.
        """
        capacity = self._trial.capacity
        ordered = []
        for tier in self.tiers:
            enough = capacity.sum_by_domain(tier.slots) >= self._trial.members
            domains = capacity.domains[tier.nodes]
            domains = domains[enough[domains]]
            most_slots_first = np.argsort(-capacity.domain_slots[domains], kind="stable")
            ordered += domains[most_slots_first].tolist()
        return list(dict.fromkeys(ordered))  # A domain keeps its first position.

    def _build_tier(self, grade: int, rows: Column) -> Tier:
        """Build the tier for `rows`, the candidates up to `grade`."""
        state = self._trial.state
        capacity = self._trial.capacity
        held = capacity.holdings
        gangs = self._trial.gangs
        # The trial's totals cover all of its candidates, so they can be reused unless some are left out.
        if len(rows) < len(held.rows):
            held = Holdings(state, capacity.demand, rows)
        slots = capacity.slots_without(held)
        # The latest grant on each node, or -1 if it has no candidate.
        youngest_ms = held.by_node(np.maximum, column(state, "granted_ms").take(rows), initial=-1)
        # A lower bound on each node's victims is the highest of: one, the smallest group that must end
        # together, and for each kind, the amount missing divided by the largest amount held.
        victims = np.where(youngest_ms >= 0, 1, _NO_VICTIMS)
        if gangs.any():
            victims = held.by_node(np.minimum, gangs.sizes[rows], initial=_NO_VICTIMS)
        for kind, amount in capacity.demand.node_parts:
            # `capacity.slots` fit now, whereas `slots` would fit without `rows`.
            missing = amount * (capacity.slots + 1) - capacity.free.free[:, kind]
            if (missing > 0).any(where=slots > 0):
                victims_for_kind = -(-missing // held.largest(kind))  # Rounded up.
                victims = np.maximum(victims, victims_for_kind)
        nodes = np.flatnonzero(slots)
        work.spend(100 + len(nodes) // 5)
        # `np.lexsort` sorts by its last key first. The serial is the order of registration.
        order = np.lexsort((state.fleet.serial[nodes], -youngest_ms[nodes], victims[nodes]))
        return Tier(grade, nodes[order], slots, victims)
