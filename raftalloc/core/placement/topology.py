"""Topology spread, affinity and anti-affinity rules.

The semantics follow Kubernetes' PodTopologySpread and InterPodAffinity. A domain is the nodes that
share an attribute value. Counts include live allocations and tentatively placed members. A domain's
skew is its count, including the new member, minus the lowest count of any eligible domain.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from raftalloc.core.model.placement_spec import IMPLIED_LABELS, Affinity, Label, Spread, Terms
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.free_capacity import Room
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.root import State


def topology_filters(
    state: State, room: Room, ask: Ask, eligible: Mask
) -> Iterator[tuple[str, Mask]]:
    """Yield the name and `(rows,)` mask of passing nodes for each hard rule."""
    for spread in ask.terms.spread:
        if not spread.soft:
            yield f"spread.{spread.key}", _within_skew(state, room, ask, spread, eligible)
    for affinity in ask.terms.affinity:
        if not affinity.soft:
            name = "anti_affinity" if affinity.anti else "affinity"
            yield f"{name}.{affinity.key}", _stands_well(state, room, ask, affinity)


def displeasure(state: State, room: Room, ask: Ask, rows: Column) -> Column | None:
    """Count violated soft rules and soft taints as `(rows,)`, or return None if none apply."""
    soft_rules = any(rule.soft for rule in ask.terms.spread + ask.terms.affinity)
    if not soft_rules and not state.fleet.is_tainted(soft=True):
        return None
    broken: Column = state.fleet.taints_minded(ask.terms.tolerations, soft=True)[rows]
    if not soft_rules:
        return broken if broken.any() else None
    eligible = standing(state, ask)
    for spread in ask.terms.spread:
        if spread.soft:
            broken += ~_within_skew(state, room, ask, spread, eligible)[rows]
    for affinity in ask.terms.affinity:
        if affinity.soft:
            broken += ~_stands_well(state, room, ask, affinity)[rows]
    return broken


def standing(state: State, ask: Ask) -> Mask:
    """Return a `(rows,)` mask by node state, attributes and taints, ignoring capacity."""
    return state.fleet.standing_mask(ask.constraints_and_pool, ask.terms.tolerations)


def unknown_attributes(state: State, terms: Terms) -> tuple[str, ...]:
    """Return the attributes that a hard rule requires but no node has."""
    keys = [rule.key for rule in terms.spread if not rule.soft]
    keys += [rule.key for rule in terms.affinity if not (rule.soft or rule.anti)]
    named = (key for key in dict.fromkeys(keys) if key)
    return tuple(key for key in named if state.fleet.domains(key).max(initial=-1) < 0)


def is_alone(state: State, terms: Terms) -> bool:
    """Return whether a hard affinity matches no allocation, which no fleet change can fix."""
    return any(
        not rule.anti
        and not rule.soft
        and rule.label not in terms.labels
        and not len(_rows_with(state, rule.label))
        for rule in terms.affinity
    )


def _within_skew(state: State, room: Room, ask: Ask, spread: Spread, eligible: Mask) -> Mask:
    domains = state.fleet.domains(spread.key)
    there = np.unique(domains[eligible & (domains >= 0)])
    if not len(there):
        return np.zeros(len(domains), np.bool_)
    counts = _counts(state, room, ask, spread.label, domains)
    own = spread.label in ask.terms.labels
    least = int(counts[there].min())
    within: Mask = (domains >= 0) & (counts[domains] + own - least <= spread.max_skew)
    return within


def _stands_well(state: State, room: Room, ask: Ask, affinity: Affinity) -> Mask:
    domains = state.fleet.domains(affinity.key)
    counts = _counts(state, room, ask, affinity.label, domains)
    inside: Mask = domains >= 0
    if not len(counts):
        return ~inside if affinity.anti else inside
    if affinity.anti:
        away: Mask = ~inside | (counts[domains] == 0)
        return away
    if not counts.any() and affinity.label in ask.terms.labels:
        return inside
    met: Mask = inside & (counts[domains] > 0)
    return met


def _counts(state: State, room: Room, ask: Ask, label: Label, domains: Column) -> Column:
    """Count the allocations with a label in each domain, shape `(domains,)`."""
    nodes = state.leases.table.columns["node"][_rows_with(state, label)]
    if label in ask.terms.labels and room.nodes:
        nodes = np.concatenate([nodes, np.array(room.nodes, np.int64)])
    found = domains[nodes[nodes >= 0]]
    counts: Column = np.bincount(found[found >= 0], minlength=int(domains.max(initial=-1)) + 1)
    return counts


def _rows_with(state: State, label: Label) -> Column:
    """Return the allocation rows with a label. O(live allocations) for implied labels."""
    key, value = label
    if key not in IMPLIED_LABELS:
        return np.array(state.labelled.rows(label), np.int64)
    table = state.leases.table
    number = state.names.find(value)
    named = table.columns[key][: table.high] == number
    live: Column = np.flatnonzero(named & (table.columns["kind_count"][: table.high] > 0))
    return live
