"""Choose victims until a request fits: on nodes, then on providers, then in quotas.

Nodes are tried in order of the highest priority that they would lose, then of the estimated number
of victims. The first few that work are compared as in Kubernetes' pickOneNodeForPreemption, by
`Selection._cost`. No node is left out: the search continues until one works.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.grades import GRADE_MAX
from raftalloc.core.model.placement_spec import GANG_STRICT_PACK, GANG_STRICT_SPREAD
from raftalloc.core.placement.pipeline import choose_node
from raftalloc.core.preemption.capacity import Kinds
from raftalloc.core.preemption.eligibility import Gang, column, grades, holders_of, in_victim_order
from raftalloc.core.preemption.headroom import Deficit
from raftalloc.core.preemption.policy import VictimPolicy
from raftalloc.core.preemption.ranking import NodeRanking
from raftalloc.core.preemption.trial import Trial
from raftalloc.core.preemption.victims import EXACT_MAX, VictimSearch, needs_all
from raftalloc.core.state.fleet.inventory import Mask
from raftalloc.core.state.fleet.matrix import Column

COMPARED_MAX = 16
"""Maximum workable nodes compared, divided among the members and the claims already made."""


class Selection:
    """Adds victims to a trial. `reached_cap` tells whether the hourly cap excluded any."""

    def __init__(
        self, trial: Trial, policy: VictimPolicy, candidates: Column, allowances: dict[int, int]
    ) -> None:
        """`allowances` is the maximum number of victims by interned agent type, if limited."""
        self._state = trial.state
        self._trial = trial
        self._capacity = trial.capacity
        self._policy = policy
        self._candidates = candidates
        self._allowances = allowances
        self._is_candidate = np.zeros(trial.state.allocations.table.high_water, np.bool_)
        self._is_candidate[candidates] = True
        self._refused_gangs: dict[Gang, None] = {}
        self._compared = max(
            1, COMPARED_MAX // (trial.members + len(trial.state.planned_starts.claims))
        )
        self._scarce = self._capacity.short_provider_kinds(trial.members)
        self._scarce += tuple(deficit.kind for deficit in trial.quota.deficits())
        # Under topology rules, the node of each member so far.
        self._placed: list[int] = []
        self._allowance_total = sum(allowances.values())
        self.reached_cap = False

    def run(self) -> bool:
        """Add victims for every blocker, and return whether there were enough."""
        return self._free_nodes() and self._free_providers() and self._free_quota()

    # Nodes

    def _free_nodes(self) -> bool:
        trial = self._trial
        capacity = self._capacity
        if not trial.labels.has_rules and capacity.members_on_nodes() >= trial.members:
            return True
        ranking = NodeRanking(trial, self._candidates)
        fill = self._fill_by_member if trial.labels.has_rules else self._fill
        if capacity.demand.spec.gang_layout != GANG_STRICT_PACK:
            return ranking.members_max >= trial.members and fill(ranking, capacity.nodes)
        for domain in ranking.sufficient_domains():
            if fill(ranking, capacity.nodes & (capacity.domains == domain)):
                return True
            trial.remove(trial.victims)
        return False

    def _fill(self, ranking: NodeRanking, nodes: Mask) -> bool:
        capacity = self._capacity
        while capacity.members_on_nodes() < self._trial.members:
            if capacity.demand.spec.gang_layout == GANG_STRICT_SPREAD:
                nodes = nodes & (capacity.domain_slots[capacity.domains] == 0)
            if self._free_best_node(ranking, nodes, capacity.slots) < 0:
                return False
        return True

    def _fill_by_member(self, ranking: NodeRanking, nodes: Mask) -> bool:
        """Under topology rules, each member's nodes depend on where the earlier ones went."""
        capacity = self._capacity
        labels = self._trial.labels
        taken = np.zeros_like(capacity.slots)
        obstructed = labels.obstructed_nodes(self._candidates)
        self._placed = []
        for _ in range(self._trial.members):
            allowed = nodes & labels.allowed_nodes(self._placed)
            spare = allowed & (capacity.slots > taken)
            node = choose_node(self._state, capacity.free, capacity.demand, spare)
            if node < 0:
                node = self._free_best_node(ranking, allowed, taken)
            if node < 0:
                node = self._free_best_node(ranking, nodes & obstructed & ~allowed, taken)
            if node < 0:
                return False
            self._placed.append(node)
            taken[node] += 1
            if capacity.demand.spec.gang_layout == GANG_STRICT_SPREAD:
                nodes = nodes & (capacity.domains != capacity.domains[node])
        return True

    def _free_best_node(self, ranking: NodeRanking, nodes: Mask, taken: Column) -> int:
        """Make room for a member beyond `taken` on one of `nodes`. Return that node, or -1."""
        for tier in ranking.tiers:
            found: list[tuple[tuple[int, ...], int, dict[int, str]]] = []
            for node in tier.open_nodes(nodes, taken):
                if self._is_cap_used_up():
                    return -1
                if found and self._is_unbeatable(min(found)[0], ranking, tier.victims.item(node)):
                    break
                victims = self._free_node(node, taken.item(node) + 1, tier.priority)
                if not victims:
                    tier.close(node)
                    continue
                if self._compared == 1:
                    return node
                found.append((self._cost(node, victims), node, self._trial.remove(victims)))
                if len(found) == self._compared:
                    break
            if found:
                _, node, best = min(found)
                self._trial.add(best)
                return node
        return -1

    def _is_unbeatable(self, cost: tuple[int, ...], ranking: NodeRanking, victims: int) -> bool:
        """Return whether a cost is below that of every node with at least so many victims."""
        return not self._trial.victims and cost[:2] < (ranking.tiers[0].priority, victims)

    def _free_node(self, node: int, members: int, priority: int) -> list[int]:
        """Add and return minimal victims, up to `priority`, for `members` on a node, if any."""
        trial = self._trial
        labels = self._trial.labels
        chosen = []
        short = partial(self._capacity.short_node_kinds, node, members)
        placed = self._placed

        def is_allowed() -> bool:
            return not labels.has_rules or bool(labels.allowed_nodes(placed)[node])

        if not is_allowed():
            for row in self._ordered(labels.obstacles(node, self._candidates), priority):
                chosen += self._try_add(row, short(), short(), node)
                if is_allowed():
                    break
        chosen += self._add_until(self._node_candidates(node, members, priority), short, node)
        if short() or not is_allowed():
            trial.remove(chosen)
        elif len(chosen) > 1:
            trial.prune(
                [row for row in chosen if not trial.is_needed(row, node, members)],
                lambda row: not short() and (not labels.is_counted(row) or is_allowed()),
            )
        return [row for row in chosen if row in trial.victims]

    def _node_candidates(self, node: int, members: int, priority: int) -> list[int]:
        """Order a node's candidates, with the cheapest sufficient set first if there are few."""
        state = self._state
        capacity = self._capacity
        on_node = np.array(state.allocations.supplier_index.rows(node), np.int64)
        rows = self._ordered(on_node[self._is_candidate[on_node]], priority)
        is_small = self._trial.members <= COMPARED_MAX and 2 <= len(rows) <= EXACT_MAX
        if (
            members > 1
            or not is_small
            or needs_all(state, capacity.free.free[node], capacity.demand, rows)
        ):
            return rows
        work.spend(300)
        alone = [row for row in rows if self._trial.gangs.of(row) is None]
        best = VictimSearch(state, capacity.free, capacity.demand).best({node: alone})
        return list(dict.fromkeys((*(best.victims if best else ()), *rows)))

    def _cost(self, node: int, victims: list[int]) -> tuple[int, ...]:
        """Rank by maximum priority, count, priority sum, latest start, then node registration."""
        priorities = grades(self._state, np.array(victims, np.int64))
        highest = int(priorities.max())
        started_ms = int(column(self._state, "granted_ms")[victims][priorities == highest].min())
        serial = self._state.fleet.serials[node]
        return highest, len(victims), int(priorities.sum()), -started_ms, serial

    # Providers and quotas

    def _free_providers(self) -> bool:
        short = partial(self._capacity.short_provider_kinds, self._trial.members)
        for kind in short():
            self._add_until(self._ordered(holders_of(self._state, self._candidates, kind)), short)
        return not short()

    def _free_quota(self) -> bool:
        while deficits := self._trial.quota.deficits():
            rows = self._ordered(deficits[0].holders(self._state, self._candidates))
            if not self._add_until(rows, partial(self._short_quota_kinds, deficits[0])):
                return False
        return True

    def _short_quota_kinds(self, deficit: Deficit) -> Kinds:
        return tuple(
            each.kind
            for each in self._trial.quota.deficits()
            if (each.quota, each.kind, each.agent) == (deficit.quota, deficit.kind, deficit.agent)
        )

    # Adding victims

    def _ordered(self, rows: Column, priority: int = GRADE_MAX) -> list[int]:
        """Sort the unchosen rows up to `priority`. Within one priority, whole gangs come last."""
        work.spend(50 + len(rows) // 2)
        rows = in_victim_order(self._state, rows[grades(self._state, rows) <= priority])
        if self._trial.gangs.any():
            rows = rows[np.lexsort((self._trial.gangs.sizes[rows], grades(self._state, rows)))]
        return [row for row in rows.tolist() if row not in self._trial.victims]

    def _add_until(self, rows: list[int], short: Callable[[], Kinds], node: int = -1) -> list[int]:
        """Add and return holders of the `short` kinds until there are none. -1 means any kind."""
        chosen: list[int] = []
        kinds = scarce = short()
        for row in work.counted(self._policy.in_order(rows), 20):
            if not kinds or self._is_cap_used_up():
                break
            if -1 in kinds or any(
                kind in kinds for kind, _, _ in self._state.allocations.parts(row)
            ):
                chosen += self._try_add(row, kinds, scarce, node)
                kinds = short()
        return chosen

    def _try_add(self, row: int, short: Kinds, scarce: Kinds, node: int) -> list[int]:
        """Add and return an allocation and those that end with it, if all the rules allow it."""
        trial = self._trial
        gang = self._trial.gangs.of(row)
        if row in trial.victims or gang in self._refused_gangs:
            return []
        rows = trial.ending_with(row)
        quota = self._policy.justify(rows, short + self._scarce, scarce + self._scarce)
        if quota is None or not self._is_candidate[rows].all() or self._exceeds_cap(rows):
            if gang is not None and len(rows) > COMPARED_MAX:
                self._refused_gangs[gang] = None  # Rechecking it on every node would be quadratic.
            return []
        trial.add(dict.fromkeys(rows, quota))
        if trial.labels.is_counted(row):
            placed = self._placed if node < 0 else [*self._placed, node]
            if not trial.labels.keeps_affinity(placed):
                trial.remove(rows)
                return []
        return rows

    def _exceeds_cap(self, rows: list[int]) -> bool:
        name = self._state.allocations.get(rows[0], "agent_type")
        total = self._trial.counts[name] + len(rows)
        exceeds = total > self._allowances.get(name, total)
        self.reached_cap |= exceeds
        return exceeds

    def _is_cap_used_up(self) -> bool:
        used_up = 0 < self._allowance_total <= len(self._trial.victims)
        self.reached_cap |= used_up
        return used_up
