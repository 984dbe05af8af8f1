"""Choose victims until a request fits: on nodes, then on providers, then in quotas.

A `Trial` holds the victims chosen so far, and shows the capacity and quota without them.

Nodes come first, because their victims may free providers and quota too. Room is made for one
member at a time:

1. `ranking` orders the nodes by the highest grade that they would lose, then by the estimated
   number of victims. No node is left out: the search continues until one works.
2. On each node, victims are added until the member fits, and the unneeded ones are spared.
3. The first few nodes that work are compared by `victims.Cost`, and the cheapest keeps its victims.

A gang that must share a domain (strict pack) tries one domain after another. The calls nest like this:

    run
      _free_nodes                   all members
        _fill_slots                 one member after another (`_fill_by_member` under topology rules)
          _free_best_node           steps 1 and 3
            _free_node              step 2: `_add_obstacles`, `_add_until`, `_spare_unneeded`
      _free_providers, _free_quota  whatever is still short, through `_add_until`

Every victim goes through `_try_add`, which applies `policy`, gang minimums and the hourly cap.

For example, a HIGH request needs 4 CPUs, and two nodes of 4 are full. One runs two LOW allocations,
and the other a single MEDIUM one. The two LOW ones are preempted, because the grade counts before
the number of victims. If all three were LOW, the single one would be.

All nodes are ranked by an estimate of their victims. Up to 16 that work are then compared by lowest maximum
priority, fewest victims, lowest priority sum, latest start and registration order. The result is minimal, in
that no victim can be left out, but not always the smallest possible set. For a large gang with spread or
affinity rules, it is minimal for the chosen placement.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.model.scheduling.grades import GRADE_MAX
from raftalloc.core.model.scheduling.placement_spec import GANG_STRICT_PACK, GANG_STRICT_SPREAD
from raftalloc.core.placement.pipeline import choose_node
from raftalloc.core.preemption.capacity import Kinds
from raftalloc.core.preemption.eligibility import Gang, column, grades, holders_of, in_victim_order
from raftalloc.core.preemption.headroom import ALLOCATION_COUNT, Deficit
from raftalloc.core.preemption.policy import VictimPolicy
from raftalloc.core.preemption.ranking import NodeRanking
from raftalloc.core.preemption.trial import Trial
from raftalloc.core.preemption.victims import EXACT_MAX, Cost, VictimSearch, needs_all
from raftalloc.core.quota.model_usage import unreserved_charges

COMPARED_MAX = 16
"""Maximum workable nodes compared per member. More members or claims lower it, to bound the work."""
_EXHAUSTIVE_MEMBERS_MAX: Final = 16
"""A request with more members gets no exhaustive search for the cheapest victims on a node."""
_RECHECKED_GANG_MAX: Final = 16
"""A victim gang with more members is not reconsidered once it has been refused."""


class _NodeOption(NamedTuple):
    """A node on which these victims make room for a member. Options sort cheapest first.

    `victims` is as in `Trial.victims`: the quota reclaimed from, or "", by allocation row.
    """

    cost: Cost
    node: int
    victims: dict[int, str]


class Selection:
    """Adds victims to a trial. `reached_cap` tells whether the hourly cap excluded any."""

    def __init__(
        self, trial: Trial, policy: VictimPolicy, candidates: Column, allowances: dict[int, int]
    ) -> None:
        """`allowances` is what the hourly cap leaves, by agent type's string ID. Empty means no cap."""
        self._state = trial.state
        self._trial = trial
        self._capacity = trial.capacity
        self._policy = policy
        self._candidates = candidates
        self._allowances = allowances
        self._is_candidate = np.zeros(trial.state.allocations.table.high_water, np.bool_)
        self._is_candidate[candidates] = True
        self._refused_gangs: dict[Gang, None] = {}
        claim_count = len(trial.state.planned_starts.claims)
        self._nodes_to_compare = max(1, COMPARED_MAX // (trial.members + claim_count))
        # The kinds that the request lacks whichever node it gets: those of providers and quotas. The
        # policy needs them to judge each victim (`_try_add`).
        self._short_everywhere = self._capacity.short_provider_kinds(trial.members)
        self._short_everywhere += tuple(deficit.kind for deficit in trial.quota.deficits())
        # Under topology rules, the node of each member so far.
        self._placed: list[int] = []
        self._allowance_total = sum(allowances.values())
        self.reached_cap = False

    def run(self) -> bool:
        """Add victims for every blocker, and return whether there were enough.

        After a failure, the trial may still hold victims, which the caller must remove.
        """
        return self._free_nodes() and self._free_providers() and self._free_quota()

    # Nodes

    def _free_nodes(self) -> bool:
        trial = self._trial
        capacity = self._capacity
        # Slots ignore spread and affinity rules, so their count is conclusive only without any.
        if not trial.labels.has_rules and capacity.members_on_nodes() >= trial.members:
            return True
        ranking = NodeRanking(trial, self._candidates)
        fill = self._fill_by_member if trial.labels.has_rules else self._fill_slots
        if capacity.demand.spec.gang_layout != GANG_STRICT_PACK:
            return ranking.members_max >= trial.members and fill(ranking, capacity.nodes)
        # All members must share a domain, so a domain that fails gives its victims back.
        for domain in ranking.sufficient_domains():
            if fill(ranking, capacity.nodes & (capacity.domains == domain)):
                return True
            trial.remove(trial.victims)
        return False

    def _fill_slots(self, ranking: NodeRanking, nodes: Mask) -> bool:
        """Add slots on `nodes` until all members fit, and return whether they do."""
        capacity = self._capacity
        while capacity.members_on_nodes() < self._trial.members:
            if capacity.demand.spec.gang_layout == GANG_STRICT_SPREAD:
                # Each member needs its own domain, so a second slot in a domain would not help.
                in_domain_without_slot = capacity.domain_slots[capacity.domains] == 0
                nodes = nodes & in_domain_without_slot
            # Every existing slot is needed, so all count as taken. New victims update them in place.
            if self._free_best_node(ranking, nodes, taken=capacity.slots) < 0:
                return False
        return True

    def _fill_by_member(self, ranking: NodeRanking, nodes: Mask) -> bool:
        """Like `_fill_slots`, but choose each member's node in turn.

        Under topology rules, the nodes allowed to a member depend on where the earlier ones went.
        """
        capacity = self._capacity
        labels = self._trial.labels
        members_by_node = np.zeros_like(capacity.slots)
        obstructed = labels.obstructed_nodes(self._candidates)
        self._placed = []
        for _ in range(self._trial.members):
            allowed = nodes & labels.allowed_nodes(self._placed)
            # Prefer a node that needs no victim, then one that the rules allow. The last resort is
            # to preempt the allocations for which the rules forbid a node.
            has_free_slot = allowed & (capacity.slots > members_by_node)
            node = choose_node(self._state, capacity.free, capacity.demand, has_free_slot)
            if node < 0:
                node = self._free_best_node(ranking, allowed, members_by_node)
            if node < 0:
                node = self._free_best_node(ranking, nodes & obstructed & ~allowed, members_by_node)
            if node < 0:
                return False
            self._placed.append(node)
            members_by_node[node] += 1
            if capacity.demand.spec.gang_layout == GANG_STRICT_SPREAD:
                nodes = nodes & (capacity.domains != capacity.domains[node])
        return True

    def _free_best_node(self, ranking: NodeRanking, nodes: Mask, taken: Column) -> int:
        """Make room for one more member on one of `nodes`. Return that node, or -1.

        `taken` is the number of members that already count on each node. The first tier of the
        ranking that has a workable node decides.
        """
        for tier in ranking.tiers:
            options: list[_NodeOption] = []
            for node in tier.open_nodes(nodes, taken):
                if self._is_cap_used_up():
                    return -1
                fewest_victims = tier.victims.item(node)
                if options and self._is_unbeatable(min(options).cost, ranking, fewest_victims):
                    break
                victims = self._free_node(node, taken.item(node) + 1, tier.grade)
                if not victims:
                    tier.close(node)
                    continue
                if self._nodes_to_compare == 1:
                    return node  # There is nothing to compare, so its victims stay in the trial.
                cost = self._cost(node, victims)
                # Take the victims back, so that the next node is tried on equal terms.
                removed = self._trial.remove(victims)
                options.append(_NodeOption(cost, node, removed))
                if len(options) == self._nodes_to_compare:
                    break
            if options:
                best = min(options)
                self._trial.add(best.victims)
                return best.node
        return -1

    def _is_unbeatable(self, cost: Cost, ranking: NodeRanking, fewest_victims: int) -> bool:
        """Return whether a cost is below that of every node with at least `fewest_victims`.

        No node can do better than the lowest tier's grade with its fewest victims. A tier is sorted
        by that number, so its remaining nodes then need not be tried.
        """
        if self._trial.victims:  # The ranking's lower bounds assume that there are none yet.
            return False
        lowest_grade = ranking.tiers[0].grade
        return (cost.highest_grade, cost.victim_count) < (lowest_grade, fewest_victims)

    def _free_node(self, node: int, members: int, max_grade: int) -> list[int]:
        """Add and return minimal victims, up to `max_grade`, so that `members` fit on a node.

        If that is impossible, add none.
        """
        trial = self._trial
        short_kinds = partial(self._capacity.short_node_kinds, node, members)
        chosen = self._add_obstacles(node, short_kinds, max_grade)
        candidates = self._node_candidates(node, members, max_grade)
        chosen += self._add_until(candidates, short_kinds, node)
        if short_kinds() or not self._topology_allows(node):
            trial.remove(chosen)
        elif len(chosen) > 1:
            self._spare_unneeded(chosen, node, members)
        return [row for row in chosen if row in trial.victims]

    def _topology_allows(self, node: int) -> bool:
        """Return whether the topology rules allow the next member on a node, without the victims."""
        labels = self._trial.labels
        return not labels.has_rules or bool(labels.allowed_nodes(self._placed)[node])

    def _add_obstacles(
        self, node: int, short_kinds: Callable[[], Kinds], max_grade: int
    ) -> list[int]:
        """Add and return the victims for which the topology rules forbid a node, until they allow it."""
        chosen: list[int] = []
        if self._topology_allows(node):
            return chosen
        obstacles = self._trial.labels.obstacles(node, self._candidates)
        for row in self._ordered(obstacles, max_grade):
            short = short_kinds()
            chosen += self._try_add(row, still_short=short, initially_short=short, node=node)
            if self._topology_allows(node):
                break
        return chosen

    def _spare_unneeded(self, chosen: list[int], node: int, members: int) -> None:
        """Take back those of a node's victims that later ones have made unnecessary."""
        trial = self._trial

        def can_spare(row: int) -> bool:
            """Return whether the node still works, now that `row` is no longer a victim."""
            if self._capacity.short_node_kinds(node, members):
                return False
            return not trial.labels.is_counted(row) or self._topology_allows(node)

        doubtful = [row for row in chosen if not trial.is_needed(row, node, members)]
        trial.prune(doubtful, can_spare)

    def _node_candidates(self, node: int, members: int, max_grade: int) -> list[int]:
        """Order a node's candidates, with the cheapest sufficient set first if there are few."""
        state = self._state
        capacity = self._capacity
        on_node = np.array(state.allocations.supplier_index.rows(node), np.int64)
        rows = self._ordered(on_node[self._is_candidate[on_node]], max_grade)
        is_small = self._trial.members <= _EXHAUSTIVE_MEMBERS_MAX and 2 <= len(rows) <= EXACT_MAX
        if members > 1 or not is_small:  # The exhaustive search makes room for only one member.
            return rows
        # If every candidate is needed, there are no subsets to compare.
        if needs_all(state, capacity.free.free[node], capacity.demand, rows):
            return rows
        work.spend(300)
        # The exhaustive search counts victims singly, so it would underestimate a gang's cost.
        without_gang = [row for row in rows if self._trial.gangs.of(row) is None]
        best = VictimSearch(state, capacity.free, capacity.demand).best({node: without_gang})
        if best is None:
            return rows
        # The other candidates follow, in case the policy refuses one of the best set.
        return [*best.victims, *(row for row in rows if row not in best.victims)]

    def _cost(self, node: int, victims: list[int]) -> Cost:
        """Rank the victims that free a node. Lower is better."""
        victim_grades = grades(self._state, np.array(victims, np.int64))
        highest = int(victim_grades.max())
        granted_ms = column(self._state, "granted_ms")[victims]
        started_ms = int(granted_ms[victim_grades == highest].min())
        serial = self._state.fleet.serials[node]
        return Cost(highest, len(victims), int(victim_grades.sum()), -started_ms, serial)

    # Providers and quotas

    def _free_providers(self) -> bool:
        """Add victims until the providers have enough for all members, and return whether they do."""
        short_kinds = partial(self._capacity.short_provider_kinds, self._trial.members)
        for kind in short_kinds():
            holders = holders_of(self._state, self._candidates, kind)
            self._add_until(self._ordered(holders), short_kinds)
        return not short_kinds()

    def _free_quota(self) -> bool:
        """Add victims for one quota deficit after another, and return whether none remains."""
        while deficits := self._trial.quota.deficits():
            deficit = deficits[0]
            rows = self._ordered(deficit.holders(self._state, self._candidates))
            if not self._add_until(rows, partial(self._short_quota_kinds, deficit)):
                return False
        return True

    def _short_quota_kinds(self, deficit: Deficit) -> Kinds:
        """Return a deficit's kind for as long as that deficit remains, and then `()`.

        Borrowing deficits are rebuilt on each call, so it is recognized by its fields.
        """
        return tuple(
            other.kind
            for other in self._trial.quota.deficits()
            if (other.quota, other.kind, other.agent)
            == (deficit.quota, deficit.kind, deficit.agent)
        )

    # Adding victims

    def _ordered(self, rows: Column, max_grade: int = GRADE_MAX) -> list[int]:
        """Sort the unchosen rows up to `max_grade`. Within a grade, those that end a whole gang come last."""
        work.spend(50 + len(rows) // 2)
        rows = rows[grades(self._state, rows) <= max_grade]
        rows = in_victim_order(self._state, rows)
        if self._trial.gangs.any():
            rows = rows[np.lexsort((self._trial.gangs.sizes[rows], grades(self._state, rows)))]
        return [row for row in rows.tolist() if row not in self._trial.victims]

    def _add_until(
        self, rows: list[int], short_kinds: Callable[[], Kinds], node: int = -1
    ) -> list[int]:
        """Add and return victims from `rows` that hold a short kind, until no kind is short."""
        chosen: list[int] = []
        initially_short = short_kinds()
        still_short = initially_short
        for row in work.counted(self._policy.in_order(rows), 20):
            if not still_short or self._is_cap_used_up():
                break
            if self._frees_any(row, still_short, node):
                chosen += self._try_add(row, still_short, initially_short, node)
                still_short = short_kinds()
        return chosen

    def _frees_any(self, row: int, kinds: Kinds, node: int) -> bool:
        if ALLOCATION_COUNT in kinds:  # Any victim lowers the number of allocations.
            return True
        if node >= 0 and self._trial.keeps_cards(row):
            kinds = tuple(kind for kind in kinds if kind != GPU_COLUMN)
        return any(kind in kinds for kind, _ in unreserved_charges(self._state, row))

    def _try_add(
        self, row: int, still_short: Kinds, initially_short: Kinds, node: int
    ) -> list[int]:
        """Add and return an allocation and those that end with it, if all the rules allow it.

        The kinds `still_short` decide whether this victim helps. Those `initially_short`, when this
        step began, decide whether the request may reclaim as an owner, which earlier victims must not
        change. `node` is the node being freed, or -1.
        """
        trial = self._trial
        gang = self._trial.gangs.of(row)
        if row in trial.victims or gang in self._refused_gangs:
            return []
        rows = trial.ending_with(row)
        # The quota to reclaim from, "" to preempt by priority, or None if the policy refuses.
        reclaimed_from = self._policy.justify(
            rows, still_short + self._short_everywhere, initially_short + self._short_everywhere
        )
        if reclaimed_from is None or not self._is_candidate[rows].all() or self._exceeds_cap(rows):
            if gang is not None and len(rows) > _RECHECKED_GANG_MAX:
                self._refused_gangs[gang] = None  # Rechecking it on every node would be quadratic.
            return []
        trial.add(dict.fromkeys(rows, reclaimed_from))
        # A victim must not be the last affinity target of a member.
        if trial.labels.is_counted(row):
            placed = self._placed if node < 0 else [*self._placed, node]
            if not trial.labels.keeps_affinity(placed):
                trial.remove(rows)
                return []
        return rows

    def _exceeds_cap(self, rows: list[int]) -> bool:
        """Return whether these victims of one request exceed the hourly cap, and record it if so."""
        agent_type = self._state.allocations.get(rows[0], "agent_type")
        if agent_type not in self._allowances:
            return False
        exceeds = self._trial.counts[agent_type] + len(rows) > self._allowances[agent_type]
        self.reached_cap |= exceeds
        return exceeds

    def _is_cap_used_up(self) -> bool:
        """Return whether the victims use up the allowances of all agent types, and record it if so."""
        used_up = 0 < self._allowance_total <= len(self._trial.victims)
        self.reached_cap |= used_up
        return used_up
