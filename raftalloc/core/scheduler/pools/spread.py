"""Divide pending members among the topology domains of elastic pools, as a spread rule requires.

A domain's *count* is the number of allocations in it that have the rule's label.

Members go to the domains with the fewest, as in water-filling. A domain that runs out of room caps
the others at its own count plus the rule's `max_skew`. Nodes ordered beyond that would stay empty.

For example, zones A and B run 3 and 1 members, and 4 more are pending. A gets 1 and B gets 3. If B
has room for only 1 and `max_skew` is 1, then B gets 1 and A none.

A pool is identified by the index of its node template. Older pools have lower indexes. Room comes
from:

    occupied nodes   eligible existing nodes that are not spare
    spare nodes      the empty nodes that a pool has, expects or may still order
    unused nodes     the spare nodes that need no new order
"""

from bisect import bisect_left
from collections.abc import Hashable
from dataclasses import replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec, Spread
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import feasible_nodes
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.gang import members_per_node
from raftalloc.core.placement.label_counts import count_by_node
from raftalloc.core.placement.pools import node_templates
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.scheduler.pools.batch import Batch, Shares
from raftalloc.core.scheduler.pools.nodes import NodeCensus
from raftalloc.core.state.root import State


def balancing_rule(state: State, spec: PlacementSpec) -> Spread | None:
    """Return the first hard rule that spreads a request's own members over an attribute.

    Return None for a gang with a layout, and without the rule `spread_scaling`.
    """
    rules = spec.spread if state.rules.spread_scaling and not spec.gang_layout else ()
    # An empty key spreads over single nodes. A rule counts the members only if they have its label.
    own = (rule for rule in rules if rule.key and not rule.soft and rule.label in spec.labels)
    return next(own, None)


class DomainBalancer:
    """Fills the emptiest domains first, and counts the members of earlier calls as placed."""

    def __init__(self, state: State, census: NodeCensus) -> None:
        self._state = state
        self._census = census
        # The cache of `_template_domains`, by attribute key.
        self._domains: dict[str, Column] = {}
        # Members that earlier calls gave to each domain, by (attribute key, label, tenant).
        self._planned: dict[Hashable, Column] = {}

    def split(self, batch: Batch, rule: Spread) -> Shares:
        """Return each domain's pools, and the members that need their empty nodes.

        A pool that has no ready node, and whose order failed while the batch waited, gets a share
        only if the others cannot help.
        """
        census = self._census
        pools = batch.pools
        has_failed = census.ranking.failed_ms(pools, batch.since_ms) > 0
        is_avoided = has_failed.copy()
        is_avoided[has_failed] = [
            not census.counts(index).ready for index in pools[has_failed].tolist()
        ]
        if 0 < is_avoided.sum() < len(pools):
            shares = self._split(replace(batch, pools=pools[~is_avoided]), rule)
            if shares:
                return shares
        return self._split(batch, rule)

    def _split(self, batch: Batch, rule: Spread) -> Shares:
        """Divide a batch among all of its pools. The arrays of counts are indexed by domain."""
        demand = batch.demand
        pools = batch.pools
        state = self._state
        census = self._census
        node_domains = state.fleet.domains(rule.key)
        work.spend(300 + len(node_domains) // 4)
        template_domains = self._template_domains(rule.key)
        pool_domains = template_domains[pools]
        domain_count = max(node_domains.max(initial=0), template_domains.max()) + 1

        def by_domain(domains: Column, amounts: Column) -> Column:
            totals: Column = np.zeros(domain_count, np.int64)
            np.add.at(totals, domains, amounts)
            return totals

        # Count the members that run in each domain, or that earlier batches have put there.
        key = rule.key, rule.label, demand.tenant
        planned = self._planned.setdefault(key, np.zeros(domain_count, np.int64))
        has_domain = node_domains >= 0
        labelled = count_by_node(state, rule.label, demand.tenant)
        counts = by_domain(node_domains[has_domain], labelled[has_domain]) + planned

        # Count the further members that fit in each domain. `on_unused` is part of `on_spare`.
        eligible = eligible_nodes(state, demand) & has_domain
        occupied = eligible & ~census.is_spare(pools)
        on_occupied = by_domain(*self._room_on_nodes(demand, node_domains, occupied))
        on_spare = by_domain(pool_domains, batch.room(state, census.spare(pools)))
        on_unused = by_domain(pool_domains, batch.room(state, census.unused(pools)))
        room = np.maximum(on_occupied + on_spare - planned, 0)

        # Only domains with an eligible node or one of the pools count towards the skew.
        compared = np.concatenate([node_domains[eligible], pool_domains])
        allowed = _room_within_skew(counts, room, compared, rule.max_skew)

        members = batch.startable(int(allowed.sum()))
        oldest_pools = _oldest_pools(pools, template_domains, int(domain_count))
        room_without_order = on_occupied + on_unused - planned
        shares = _water_fill(counts, allowed, members, room_without_order, oldest_pools)
        # Occupied nodes fill up first, and only the rest of a share concerns the pools.
        on_empty_nodes = shares - np.maximum(on_occupied - planned, 0)
        planned += shares
        return tuple(
            (pools[pool_domains == domain], on_empty_nodes.item(domain))
            for domain in work.counted(dict.fromkeys(pool_domains.tolist()), 3)
            if on_empty_nodes[domain] > 0
        )

    def _room_on_nodes(self, demand: Demand, domains: Column, mask: Mask) -> tuple[Column, Column]:
        """Return two parallel arrays for the unreserved nodes in `mask`: domain, and members that fit."""
        state = self._state
        capacity = FreeCapacity(self._state)
        # Leave out the spread rules: the caller applies the skew limit to whole domains.
        unspread = replace(demand, spec=replace(demand.spec, spread=()))
        rows = np.flatnonzero(mask & feasible_nodes(state, capacity, unspread))
        if state.reservations.any_upcoming():
            node_ids = work.counted(state.fleet.ids_for_rows(rows.tolist()), 2)
            rows = rows[[not state.reservations.on_supplier(node_id) for node_id in node_ids]]
        fitting = members_per_node(state, capacity, demand, rows)
        # Hard anti-affinity is taken to allow one member per node.
        is_apart = any(rule.anti and not rule.soft for rule in demand.spec.affinity)
        return domains[rows], np.minimum(fitting, 1) if is_apart else fitting

    def _template_domains(self, key: str) -> Column:
        """Number each template's domain like `Fleet.domains`, with new numbers for those without nodes."""
        if key not in self._domains:
            fleet = self._state.fleet
            numbers = {}
            node_domains = fleet.domains(key)
            templates = node_templates(self._state)
            values = [attributes.get(key, "") for attributes in templates.attributes]
            for new_number, value in enumerate(
                dict.fromkeys(values), int(node_domains.max(initial=0)) + 1
            ):
                has_value = fleet.constraint_mask((Constraint(key, IN, (value,)),))
                peers = node_domains[has_value & (node_domains >= 0)]
                numbers[value] = peers[0] if len(peers) else new_number
            self._domains[key] = np.array([numbers[value] for value in values], np.int64)
        return self._domains[key]


def _room_within_skew(counts: Column, room: Column, compared: Column, max_skew: int) -> Column:
    """Cap each domain's room. Of the `compared` domains, the one that is full first sets the cap."""
    highest_count = (counts + room)[compared].min() + max_skew
    allowed: Column = np.clip(highest_count - counts, 0, room)
    return allowed


def _oldest_pools(pools: Column, template_domains: Column, domain_count: int) -> Column:
    """Return the oldest of `pools` in each domain, or an index beyond all templates if it has none.

    Domain numbers follow the fleet's rows, so ties go by the age of the pools instead.
    """
    oldest: Column = np.full(domain_count, len(template_domains))
    np.minimum.at(oldest, template_domains[pools], pools)
    return oldest


def _water_fill(
    counts: Column, room: Column, members: int, room_without_order: Column, oldest_pools: Column
) -> Column:
    """Return how many members each domain gets if the lowest counts are raised first.

    All domains are raised to one count, as far as their room allows. Ties go to a domain that can
    take another member without ordering a node, and then to the oldest pool.
    """

    def up_to(level: int) -> Column:
        added: Column = np.clip(level - counts, 0, room)
        return added

    # Find the lowest level that takes all members. Fill to just below it, and deal out the rest.
    levels = range(counts.max() + members + 1)
    level = bisect_left(levels, members, key=lambda level: int(up_to(level).sum()))
    shares = up_to(level - 1)
    tied = np.flatnonzero(up_to(level) > shares)
    needs_order = shares[tied] >= room_without_order[tied]
    tied = tied[np.lexsort((oldest_pools[tied], needs_order))]
    left = members - shares.sum()
    shares[tied[:left]] += 1
    return shares
