"""Keep new allocations from breaking the topology rules of a request with a plan.

For example, a planned request must not share a rack with the label `app=db`. A request with that
label is kept out of the racks of the planned nodes, unless it ends before the plan starts.

Claims are protected as well as the plans that the caller passes.
"""

from collections.abc import Sequence
from itertools import takewhile

import numpy as np

from raftalloc.core.model.events import Queued
from raftalloc.core.model.scheduling.placement_spec import (
    IMPLIED_LABELS,
    Affinity,
    PlacementSpec,
    Spread,
)
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.quotas.tenancy import current_tenant, in_tenant
from raftalloc.core.state.root import State


def repelling_rules(spec: PlacementSpec) -> list[Spread | Affinity]:
    """Return the hard rules that another allocation with the rule's label can break."""
    rules = spec.spread + tuple(rule for rule in spec.affinity if rule.anti)
    return [rule for rule in rules if not rule.soft]


def _claims_ahead(state: State, queued: Queued) -> list[PlannedStart]:
    """Return the claims that precede the request's own, so that no two block each other.

    A request without a claim gets them all. A claim counts here only with the rule `firm_claims`.
    """
    plans = state.planned_starts
    claims = [
        plans.by_id[request_id] for request_id in plans.claims if state.has_firm_claim(request_id)
    ]
    claims.sort(key=lambda claim: (claim.event.start_ms, claim.event.request_id))
    return list(takewhile(lambda claim: claim.event.request_id != queued.request_id, claims))


def exclude_planned_domains(
    state: State, capacity: FreeCapacity, queued: Queued, plans: Sequence[PlannedStart]
) -> FreeCapacity | None:
    """Return a copy with nothing free where the request would count against a plan's rules.

    Return None if no such rule applies.
    """
    if not (plans or state.planned_starts.claims) or not state.queue.buckets.topology_request_count:
        return None
    # Every allocation carries these labels in addition to its own.
    implied_values = (queued.agent_id, queued.agent_type, queued.workflow_id)
    labels = (*queued.terms.labels, *zip(IMPLIED_LABELS, implied_values, strict=True))
    narrowed: FreeCapacity | None = None
    for plan in (*plans, *_claims_ahead(state, queued)):
        if 0 < queued.duration_ms <= plan.event.start_ms - state.now_ms:
            continue  # It ends before the plan starts.
        owner = state.queue.requests[plan.event.request_id].queued
        tenant = current_tenant(state, owner)
        for rule in repelling_rules(owner.terms):
            # A rule counts only the allocations within its owner's tenant.
            if rule.label in labels and in_tenant(state, tenant, queued.agent_type):
                # A domain number for each fleet row, negative where the attribute is missing.
                domains = state.fleet.domains(rule.key)
                rows = [row for row in map(state.fleet.row, plan.amounts) if row >= 0]
                excluded = np.isin(domains, domains[rows]) & (domains >= 0) & state.fleet.is_node
                narrowed = narrowed or capacity.copy()
                narrowed.free[np.flatnonzero(excluded)] = 0
    return narrowed
