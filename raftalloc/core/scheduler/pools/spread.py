"""Divide pending members among the topology domains of elastic pools, as a spread rule requires."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Hashable
from dataclasses import replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.placement_spec import PlacementSpec, Spread
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import feasible_nodes
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.gang import members_per_node
from raftalloc.core.placement.label_counts import count_by_node
from raftalloc.core.placement.pools import node_templates
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.scheduler.pools.batch import Batch, Shares
from raftalloc.core.scheduler.pools.nodes import NodeCensus
from raftalloc.core.state.fleet.inventory import Mask
from raftalloc.core.state.fleet.matrix import Column
from raftalloc.core.state.root import State


def balancing_rule(state: State, spec: PlacementSpec) -> Spread | None:
    """Return the first hard rule that spreads a request's own members over an attribute."""
    rules = spec.spread if state.rules.adaptive_scaling and not spec.gang_layout else ()
    own = (rule for rule in rules if rule.key and not rule.soft and rule.label in spec.labels)
    return next(own, None)


class DomainBalancer:
    """Fills the emptiest domains first, and counts the members of earlier calls as placed."""

    def __init__(self, state: State, census: NodeCensus) -> None:
        self._state = state
        self._census = census
        self._domains: dict[str, Column] = {}
        self._planned: dict[Hashable, Column] = {}

    def split(self, batch: Batch, rule: Spread) -> Shares:
        """Return each domain's pools, and the members that need their empty nodes.

        An empty pool that has failed the batch gets a share only if the others cannot help.
        """
        census = self._census
        pools = batch.pools
        is_out = census.ranking.failed_ms(pools, batch.since_ms) > 0
        is_out[is_out] = [not census.counts(each).ready for each in pools[is_out].tolist()]
        has_choice = 0 < is_out.sum() < len(pools)
        shares = self._split(replace(batch, pools=pools[~is_out]), rule) if has_choice else ()
        return shares or self._split(batch, rule)

    def _split(self, batch: Batch, rule: Spread) -> Shares:
        demand = batch.demand
        pools = batch.pools
        state = self._state
        census = self._census
        nodes = self._state.fleet.domains(rule.key)
        work.spend(300 + len(nodes) // 4)
        templates = self._template_domains(rule.key)
        size = max(nodes.max(initial=0), templates.max()) + 1
        domains = templates[pools]
        counts, existing, added, coming, planned = np.zeros((5, size), np.int64)
        planned = self._planned.setdefault((rule.key, rule.label, demand.tenant), planned)
        labelled = count_by_node(state, rule.label, demand.tenant)
        np.add.at(counts, nodes[nodes >= 0], labelled[nodes >= 0])
        eligible = eligible_nodes(state, demand) & (nodes >= 0)
        np.add.at(existing, *self._room_on_nodes(demand, nodes, eligible & ~census.is_spare(pools)))
        np.add.at(added, domains, batch.room(state, census.spare(pools)))
        np.add.at(coming, domains, batch.room(state, census.unused(pools)))
        counts += planned
        room = np.maximum(existing + added - planned, 0)
        highest = (counts + room)[np.concatenate([nodes[eligible], domains])].min() + rule.max_skew
        room = np.clip(highest - counts, 0, room)
        members = batch.startable(int(room.sum()))
        # Domain numbers follow the fleet's rows, so ties go by the age of the pools instead.
        ages = np.full(size, len(templates))
        np.minimum.at(ages, domains, pools)
        shares = _level(counts, room, members, existing + coming - planned, ages)
        needs = shares - np.maximum(existing - planned, 0)
        planned += shares
        return tuple(
            (pools[domains == domain], needs.item(domain))
            for domain in work.counted(dict.fromkeys(domains.tolist()), 3)
            if needs[domain] > 0
        )

    def _room_on_nodes(self, demand: Demand, domains: Column, mask: Mask) -> tuple[Column, Column]:
        """Return the domain of each unreserved node in `mask` that has room, and its members."""
        state = self._state
        capacity = FreeCapacity(self._state)
        unspread = replace(demand, spec=replace(demand.spec, spread=()))
        rows = np.flatnonzero(mask & feasible_nodes(state, capacity, unspread))
        if state.reservations.any_upcoming():
            node_ids = work.counted(state.fleet.ids_for_rows(rows.tolist()), 2)
            rows = rows[[not state.reservations.on_supplier(each) for each in node_ids]]
        fitting = members_per_node(state, capacity, demand, rows)
        is_apart = any(each.anti and not each.soft for each in demand.spec.affinity)
        return domains[rows], np.minimum(fitting, 1) if is_apart else fitting

    def _template_domains(self, key: str) -> Column:
        """Number each template's domain like `Fleet.domains`, with new numbers for empty ones."""
        if key not in self._domains:
            fleet = self._state.fleet
            numbers = {}
            nodes = fleet.domains(key)
            values = [each.get(key, "") for each in node_templates(self._state).attributes]
            for unused, value in enumerate(dict.fromkeys(values), nodes.max(initial=0) + 1):
                peers = nodes[
                    fleet.constraint_mask((Constraint(key, IN, (value,)),)) & (nodes >= 0)
                ]
                numbers[value] = peers[0] if len(peers) else unused
            self._domains[key] = np.array([numbers[each] for each in values], np.int64)
        return self._domains[key]


def _level(counts: Column, room: Column, members: int, paid_for: Column, ages: Column) -> Column:
    """Add members to the lowest counts. The last ones go where they need no further order."""

    def up_to(level: int) -> Column:
        added: Column = np.clip(level - counts, 0, room)
        return added

    level = bisect_left(range(counts.max() + members + 1), members, key=lambda n: up_to(n).sum())
    shares = up_to(level - 1)
    tied = np.flatnonzero(up_to(level) > shares)
    tied = tied[np.lexsort((ages[tied], shares[tied] >= paid_for[tied]))]
    shares[tied[: members - shares.sum()]] += 1
    return shares
