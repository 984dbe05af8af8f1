"""Track a request's hard spread and affinity rules as victims are chosen.

The rules count the *carriers* of a label, the allocations that have it, in each domain. So a victim
changes where the request may go:

- Spread and anti-affinity rules *repel*. Preempting a carrier, an *obstacle*, can open its domain.
- Affinity rules *attract*. Preempting a domain's last carrier closes it, and `selection` refuses
  such a victim if a member is to run there.

Like the capacity, the counts start from the state in which all earlier claims have completed: their
victims are gone, and their preemptors are running.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.scheduling.placement_spec import Label
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.label_counts import rows_with_label
from raftalloc.core.placement.topology import eligible_nodes, topology_filters
from raftalloc.core.preemption.capacity import Target, victims_of
from raftalloc.core.preemption.eligibility import column
from raftalloc.core.scheduler.feasibility import effective_spec
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.quotas.tenancy import current_tenant, in_tenant
from raftalloc.core.state.root import State


def affinity_targets(state: State) -> list[int]:
    """Return the carriers that a preemptor's hard affinity rule needs in the domains it claimed.

    They are exempt from other searches, or that preemptor might be unable to start.
    """
    if not state.queue.buckets.topology_request_count:
        return []
    targets: list[int] = []
    for request_id in state.planned_starts.claims:
        queued = state.queue.requests[request_id].queued
        claim = state.planned_starts.by_id[request_id]
        for rule in queued.terms.affinity:
            if rule.anti or rule.soft:
                continue
            work.spend(100)
            # The domain of each fleet row. `claim.amounts` is keyed by node or provider ID.
            domains = state.fleet.domains(rule.key)
            carriers = rows_with_label(state, rule.label, current_tenant(state, queued))
            carrier_domains = domains[column(state, "node")[carriers]]
            claimed_domains = domains[list(map(state.fleet.row, claim.amounts))]
            targets += carriers[np.isin(carrier_domains, claimed_domains)].tolist()
    return targets


def _claims_ahead(state: State, target: Target, claims: list[PlannedStart]) -> list[PlannedStart]:
    """Select, from the claims that are due by a target's start, those that start before it.

    Claims that are due together start in arrival order. That matters only when the request's own
    claim is planned again. A new claim counts them all.
    """
    request_id = target.option.request_id
    if request_id not in state.planned_starts.claims:
        return claims
    turn = target.start_ms, request_id
    return [other for other in claims if (other.event.start_ms, other.event.request_id) < turn]


class LabelTrial:
    """Maintains `FreeCapacity.label_counts` for the labels in a target's hard topology rules."""

    def __init__(self, state: State, target: Target, free: FreeCapacity) -> None:
        self._state = state
        self._demand = target.demand
        self._free = free
        spec = target.demand.spec
        spread = [(rule.key, rule.label) for rule in spec.spread if not rule.soft]
        affinity = [rule for rule in spec.affinity if not rule.soft]
        # Both lists hold `(attribute that defines the domains, label)`.
        self._repelling = spread + [(rule.key, rule.label) for rule in affinity if rule.anti]
        self._attracting = [(rule.key, rule.label) for rule in affinity if not rule.anti]
        # For each label, a mask of the allocation rows that have it.
        self._carriers: dict[Label, Mask] = {}
        if target.demand.node_parts:  # A request that needs no node has no domain.
            for _, label in self._repelling + self._attracting:
                self._count(label, target)
        self.has_rules = bool(self._carriers)

    def _count(self, label: Label, target: Target) -> None:
        """Record a label's carriers, and its count on each node once the earlier claims have completed."""
        state = self._state
        claims = target.earlier_claims(self._state)
        nodes = column(state, "node")
        tenant = target.demand.tenant
        carriers = np.zeros(len(nodes), np.bool_)
        carriers[rows_with_label(state, label, tenant)] = True
        carriers[victims_of(state, claims)] = False
        carriers &= nodes >= 0
        self._carriers[label] = carriers
        counts = np.bincount(nodes[carriers], minlength=len(state.fleet.is_node))
        # Add the preemptors' members, which will carry the label. One without a node has the ID "".
        for claim in work.counted(_claims_ahead(state, target, claims), 10):
            owner = state.queue.requests[claim.event.request_id].queued
            if label in effective_spec(owner).labels and in_tenant(state, tenant, owner.agent_type):
                for node_id in filter(None, claim.event.nodes):
                    counts[state.fleet.row(node_id)] += 1
        self._free.label_counts[label] = counts

    def release(self, victim: int, sign: int) -> None:
        """Remove a victim's labels (`sign` +1) or undo that (-1)."""
        for label, carriers in self._carriers.items():
            if carriers[victim]:
                node = self._state.allocations.get(victim, "node")
                self._free.label_counts[label][node] -= sign

    def is_counted(self, row: int) -> bool:
        """Return whether a rule counts this allocation."""
        return any(carriers[row] for carriers in self._carriers.values())

    def allowed_nodes(self, placed: list[int]) -> Mask:
        """Select the nodes that the rules allow for the next member. `placed` has each earlier one's node."""
        work.spend(200)
        eligible = eligible_nodes(self._state, self._demand)
        allowed = eligible
        # The filters read the request's own members from this field, which is set only for this call.
        self._free.members_by_node = np.bincount(np.array(placed, np.int64), minlength=len(allowed))
        for _, passes in topology_filters(self._state, self._free, self._demand, eligible):
            allowed = allowed & passes
        self._free.members_by_node = None
        return allowed

    def keeps_affinity(self, placed: list[int]) -> bool:
        """Return whether each of these nodes still shares a domain with a carrier, for every affinity rule."""
        for key, label in self._attracting:
            domains = self._state.fleet.domains(key)
            counts = self._free.label_counts[label]
            if label in self._demand.spec.labels and not counts.any():
                continue  # The request has the label itself, and the first carrier may start anywhere.
            domains_with_carrier = domains[counts > 0]
            if not np.isin(domains[placed], domains_with_carrier).all():
                return False
        return True

    def obstacles(self, node: int, rows: Column) -> Column:
        """Select the allocations that count against a node under spread or anti-affinity."""
        is_obstacle = np.zeros(len(rows), np.bool_)
        for key, label in self._repelling:
            domains = self._state.fleet.domains(key)
            shares_domain = domains[column(self._state, "node")[rows]] == domains[node]
            is_obstacle |= self._carriers[label][rows] & shares_domain
        return rows[is_obstacle]

    def obstructed_nodes(self, rows: Column) -> Mask:
        """Select the nodes for which `obstacles` finds any of these allocations."""
        is_obstructed = np.zeros(len(self._state.fleet.is_node), np.bool_)
        for key, label in self._repelling:
            domains = self._state.fleet.domains(key)
            carriers = rows[self._carriers[label][rows]]
            nodes = column(self._state, "node")[carriers]
            is_obstructed |= np.isin(domains, domains[nodes])
        return is_obstructed
