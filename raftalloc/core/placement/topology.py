"""Topology spread, affinity and anti-affinity rules.

The semantics follow Kubernetes' PodTopologySpread and InterPodAffinity. Counts include live
allocations and tentatively placed members. A domain's skew is its count, including the new member,
minus the lowest count of any eligible domain.

A hard rule filters nodes. A soft rule only ranks them: `pipeline` prefers the fewest violations.

For example, three zones have 2, 1 and 1 allocations with a label. Another one would give the first
zone a skew of 2 and either other zone a skew of 1, so `max_skew=1` rules out the first.

A rule's `key` is the attribute that defines its domains, and its `label` selects the allocations to
count. `domains` is each row's domain number, or -1 if it lacks the attribute. `counts[domains]` then
reads the last domain for such a row, so each use masks those rows separately.
"""

from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.scheduling.placement_spec import (
    Affinity,
    Label,
    PlacementSpec,
    Spread,
)
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.label_counts import count_by_node, rows_with_label
from raftalloc.core.placement.pools import awaits_new_domain, node_templates
from raftalloc.core.state.root import State


def topology_filters(
    state: State, capacity: FreeCapacity, demand: Demand, eligible: Mask
) -> Iterator[tuple[str, Mask]]:
    """Yield the name and `(rows,)` mask of passing nodes for each hard rule."""
    for spread in demand.spec.spread:
        if not spread.soft:
            yield f"spread.{spread.key}", _within_skew(state, capacity, demand, spread, eligible)
    for affinity in demand.spec.affinity:
        if not affinity.soft:
            name = "anti_affinity" if affinity.anti else "affinity"
            yield f"{name}.{affinity.key}", _satisfies_affinity(state, capacity, demand, affinity)


def count_soft_violations(
    state: State, capacity: FreeCapacity, demand: Demand, rows: Column
) -> Column | None:
    """Count violated soft rules and soft taints as `(rows,)`, or return None if none apply."""
    soft_rules = any(rule.soft for rule in demand.spec.spread + demand.spec.affinity)
    if not soft_rules and not state.fleet.has_taints(soft=True):
        return None
    soft_taints = state.fleet.count_untolerated_taints(demand.spec.tolerations, soft=True)
    violations: Column = soft_taints[rows]
    if not soft_rules:
        return violations if violations.any() else None
    eligible = eligible_nodes(state, demand)
    for spread in demand.spec.spread:
        if spread.soft:
            violations += ~_within_skew(state, capacity, demand, spread, eligible)[rows]
    for affinity in demand.spec.affinity:
        if affinity.soft:
            violations += ~_satisfies_affinity(state, capacity, demand, affinity)[rows]
    return violations


def eligible_nodes(state: State, demand: Demand) -> Mask:
    """Return a `(rows,)` mask by node state, pool, attributes and taints, ignoring capacity."""
    mask = state.fleet.eligible_mask(
        demand.constraints_and_pool, demand.spec.tolerations, demand.admitted
    )
    return mask & (demand.node_limit_array(len(mask)) > 0) if demand.node_limits else mask


def unknown_attributes(state: State, spec: PlacementSpec) -> tuple[str, ...]:
    """Return the attributes that a hard rule requires but no node or node template has."""
    keys = [rule.key for rule in spec.spread if not rule.soft]
    keys += [rule.key for rule in spec.affinity if not (rule.soft or rule.anti)]
    named = (key for key in dict.fromkeys(keys) if key)  # An empty key stands for the node itself.
    absent = [key for key in named if state.fleet.domains(key).max(initial=-1) < 0]
    templates = node_templates(state).attributes if absent else []
    return tuple(key for key in absent if not any(key in attributes for attributes in templates))


def lacks_affinity_target(state: State, demand: Demand) -> bool:
    """Return whether a hard affinity matches no allocation, which no fleet change can fix.

    A request that carries the label itself is exempt, because it can be the first of its group.
    """
    return any(
        not rule.anti
        and not rule.soft
        and rule.label not in demand.spec.labels
        and not len(rows_with_label(state, rule.label, demand.tenant))
        for rule in demand.spec.affinity
    )


def _within_skew(
    state: State, capacity: FreeCapacity, demand: Demand, spread: Spread, eligible: Mask
) -> Mask:
    """Return a `(rows,)` mask of the nodes on which one more member keeps within `max_skew`."""
    domains = state.fleet.domains(spread.key)
    eligible_domains = domains[eligible & (domains >= 0)]
    if not len(eligible_domains):
        return np.zeros(len(domains), np.bool_)
    counts = _domain_counts(state, capacity, demand, spread.label, domains)
    # The new member counts only if it carries the label itself.
    added = 1 if spread.label in demand.spec.labels else 0
    min_count = int(counts[eligible_domains].min())
    if min_count and awaits_new_domain(state, demand, spread.key):
        # Count the empty domain that an ordered node will open. Otherwise the domain whose machine boots
        # first would take every member.
        min_count = 0
    skew = counts[domains] + added - min_count
    within: Mask = (domains >= 0) & (skew <= spread.max_skew)
    return within


def _satisfies_affinity(
    state: State, capacity: FreeCapacity, demand: Demand, affinity: Affinity
) -> Mask:
    """Return a `(rows,)` mask of the nodes that satisfy an affinity or anti-affinity rule."""
    domains = state.fleet.domains(affinity.key)
    counts = _domain_counts(state, capacity, demand, affinity.label, domains)
    has_domain: Mask = domains >= 0
    if not len(counts):  # No node has the attribute: all pass anti-affinity, and none affinity.
        return ~has_domain if affinity.anti else has_domain
    if affinity.anti:
        no_match: Mask = ~has_domain | (counts[domains] == 0)
        return no_match
    if not counts.any() and affinity.label in demand.spec.labels:
        return has_domain  # The first of a group that must stay together can start in any domain.
    has_match: Mask = has_domain & (counts[domains] > 0)
    return has_match


def _domain_counts(
    state: State, capacity: FreeCapacity, demand: Demand, label: Label, domains: Column
) -> Column:
    """Count the allocations with a label in each domain, shape `(domains,)`."""
    work.spend(50 + len(domains) // 64)
    # Preemption and backfill supply the counts of a future fleet in place of the live ones.
    by_node = capacity.label_counts.get(label)
    if by_node is None:
        by_node = count_by_node(state, label, demand.tenant)
    # The members placed tentatively belong to this request, so they carry its labels.
    if label in demand.spec.labels and capacity.members_by_node is not None:
        by_node = by_node + capacity.members_by_node
    # The extra last element collects the nodes without a domain, whose number is -1.
    counts = np.zeros(int(domains.max(initial=-1)) + 2, np.int64)
    np.add.at(counts, domains, by_node)
    return counts[:-1]
