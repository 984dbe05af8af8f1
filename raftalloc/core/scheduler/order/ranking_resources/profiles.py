"""Group requests by what they need of which supplies, and find the tight supplies of all at once."""

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import compress
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare.units import has_own_share
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.placement.demand import Demand, compile_demand
from raftalloc.core.scheduler.order.ranking_resources.supplies import (
    Capacity,
    Cards,
    Headroom,
    Limit,
    Nodes,
    Providers,
    Supply,
    SupplyNeed,
    limited_amounts,
    limits_of,
    takes_whole_cards,
    to_bits,
)
from raftalloc.core.scheduler.roles import role_requests
from raftalloc.core.state.queue.buckets import selector_key
from raftalloc.core.state.quotas.lending import NO_LIMIT
from raftalloc.core.state.root import State

_UNLIMITED: Final = 0
"""The position in `DemandProfiles.times` that stands for a missing supply."""


@dataclass(slots=True, eq=False)
class DemandProfile:
    """Requests with the same needs of the same supplies.

    Attributes:
        number: Its column in `DemandProfiles.parts`. It is never 0.
        supplies: All but the nodes.
        tight: The tight ones among those, while some bucket has this profile.
        fallbacks: The providers and GPUs of its alternatives. It competes for them, but they are never tight.
    """

    number: int
    nodes: Supply | None
    supplies: tuple[Supply, ...]
    fallbacks: tuple[Supply, ...] = ()
    bucket_count: int = 0
    tight: tuple[Supply, ...] = ()

    @property
    def wanted(self) -> tuple[Supply, ...]:
        return self.supplies + self.fallbacks

    @property
    def all_supplies(self) -> tuple[Supply, ...]:
        return (self.nodes, *self.wanted) if self.nodes else self.wanted


class _Team(NamedTuple):
    """The settings of an agent type that decide its supplies."""

    admitted_pools: tuple[str, ...]
    limits: tuple[Limit, ...]


class _Role(NamedTuple):
    """The identical members of a request. Roles with equal selectors have the same suppliers."""

    demand: Demand
    members: int
    selector: Hashable


class DemandProfiles:
    """The profiles that have been seen, and their supplies. Nothing is removed.

    Attributes:
        times: How many times each need fits in its supply.
        parts: Positions in `times`, of shape (1 + supplies, profiles). The first line is for nodes.
        stale: The supplies whose `times` may be outdated.
    """

    def __init__(self, state: State) -> None:
        self.by_number: dict[int, DemandProfile] = {}
        self.times: Column = np.array([np.iinfo(np.int64).max])
        self.parts: Column = np.full((2, 1), _UNLIMITED)
        self.capacities: dict[Hashable, Capacity] = {}
        self.headrooms: dict[int, dict[Limit, Headroom]] = {}  # By quota row.
        self.stale: dict[Supply, None] = {}
        self._by_key: dict[Hashable, DemandProfile | None] = {}
        self._teams: dict[str, _Team] = {}
        self._models = sorted(state.fleet.models)
        self._kind_count = len(state.kinds)
        # `stale` has every supply that a change up to this version has touched since its last count.
        self._matrix_version = state.fleet.matrix.version

    def find(self, state: State, queued: Queued) -> DemandProfile | None:
        """Return the profile of a request's primary demand, or None if it can have no ranking resource."""
        if queued.agent_type not in self._teams:
            self._teams[queued.agent_type] = _describe_team(state, queued.agent_type)
        team = self._teams[queued.agent_type]
        if not _may_have_resource(state, queued, team):
            return None
        terms = queued.terms
        members = (terms.gang_min or queued.count) if queued.gang else 1
        shape = selector_key(queued), terms.gpu_memory_mib, terms.roles, queued.needs_fleet
        key = queued.demand, terms.alternatives, members, shape, team
        if key not in self._by_key:
            self._by_key[key] = self._create(state, queued, members, team)
        return self._by_key[key]

    def size(self) -> int:
        return len(self._by_key) + len(self._teams)

    def follow_settings(self, state: State) -> bool:
        """Follow a change to the fleet or the quotas. Return False if the profiles no longer hold."""
        if self._models != sorted(state.fleet.models) or self._kind_count != len(state.kinds):
            return False
        if any(team != _describe_team(state, name) for name, team in self._teams.items()):
            return False
        for supply in self.capacities.values():
            supply.select(state)
            self.stale[supply] = None
        self.mark_quotas(self.headrooms)
        return True

    # Counting

    def mark_quotas(self, rows: Iterable[int]) -> bool:
        """Note that the usage of some quotas has changed. Return whether any has a headroom."""
        limited = list(filter(self.headrooms.__contains__, rows))
        for row in limited:
            self.stale.update(dict.fromkeys(self.headrooms[row].values()))
        return bool(limited)

    def mark_suppliers(self, state: State) -> None:
        """Note the suppliers whose usage has changed since the last call."""
        matrix = state.fleet.matrix
        if matrix.version != self._matrix_version:
            self._mark_bits(to_bits(matrix.row_versions > self._matrix_version))
            self._matrix_version = matrix.version

    def mark_rows(self, state: State, rows: Iterable[int], change_count: int) -> bool:
        """Do `mark_suppliers` without a scan, if the latest changes were the only ones. Return whether so."""
        if self._matrix_version + change_count != state.fleet.matrix.version:
            return False
        changed = 0
        for row in rows:
            changed |= 1 << row
        self._mark_bits(changed)
        self._matrix_version += change_count
        return True

    def _mark_bits(self, changed: int) -> None:
        work.spend(2 + len(self.capacities) // 5)
        for supply in self.capacities.values():
            if supply.row_bits & changed:
                self.stale[supply] = None
                if type(supply) is Nodes:
                    supply.roomy_bits &= ~changed

    def recount(self, state: State, supplies: Iterable[Supply]) -> None:
        """Bring `times` up to date for some supplies."""
        for supply in supplies:
            if supply in self.stale:
                self.times[supply.positions] = supply.recount(state)
                del self.stale[supply]

    def tight_supplies(self, state: State, profile: DemandProfile) -> tuple[Supply, ...]:
        """Return the tight supplies of one profile, or none if it waits for nodes."""
        self.mark_suppliers(state)
        self.recount(state, profile.all_supplies)
        is_tight = select_tight(self.times[self.parts[:, profile.number]])
        return tuple(compress(profile.supplies, is_tight.tolist()))

    # Creating a profile

    def _create(
        self, state: State, queued: Queued, members: int, team: _Team
    ) -> DemandProfile | None:
        roles = [
            _compile_role(state, role, role.count if queued.terms.roles else members, team)
            for role in work.counted(role_requests(queued), 200)
        ]
        needs = [each for role in roles for each in self._own_needs(state, role)]
        is_draw = queued.reservation_id > 0  # Its reservation decides its nodes and its quota.
        if not is_draw:
            needs += self._limit_needs(state, roles, team)
        if not any(supply.may_rank for supply, _ in needs):
            return None
        largest_role = max(roles, key=lambda role: role.members)
        profile = self._add(None if is_draw else self._node_need(state, largest_role), needs)
        profile.fallbacks = tuple(self._fallbacks(state, queued, team))
        return profile

    def _fallbacks(self, state: State, queued: Queued, team: _Team) -> Iterator[Supply]:
        terms = queued.terms.without_size()
        for each in work.counted(queued.terms.alternatives, 100):
            if all(state.kinds.column(kind) >= 0 for kind, _ in each.demand):
                option = replace(
                    queued, demand=each.demand, gpu_models=each.gpu_models, terms=terms
                )
                needs = self._own_needs(state, _compile_role(state, option, 1, team))
                yield from (supply for supply, _ in needs)

    def _own_needs(self, state: State, role: _Role) -> Iterator[tuple[Supply, SupplyNeed]]:
        demand = role.demand
        if demand.gpu:
            cards = self._capacity(state, Cards, [GPU_COLUMN], role)
            yield cards, SupplyNeed((demand.spec.gpu_memory_mib or demand.gpu,), role.members)
        for kind, amount in demand.provider_parts:
            yield (
                self._capacity(state, Providers, [kind], role),
                SupplyNeed((amount,), role.members),
            )

    def _node_need(self, state: State, role: _Role) -> tuple[Supply, SupplyNeed] | None:
        amounts = {kind: amount for kind, amount in role.demand.node_parts if kind != GPU_COLUMN}
        if not amounts:
            return None
        nodes = self._capacity(state, Nodes, list(amounts), role)
        return nodes, SupplyNeed(tuple(amounts.values()), role.members)

    def _limit_needs(
        self, state: State, roles: list[_Role], team: _Team
    ) -> Iterator[tuple[Supply, SupplyNeed]]:
        totals: Counter[int] = Counter()
        for role in roles:
            for kind, amount in limited_amounts(state, role.demand).items():
                totals[kind] += amount * role.members
        for limit in team.limits:
            if totals[limit.kind]:
                by_limit = self.headrooms.setdefault(limit.row, {})
                if limit not in by_limit:
                    by_limit[limit] = Headroom(limit)
                yield by_limit[limit], SupplyNeed((min(totals[limit.kind], NO_LIMIT),), 1)

    def _capacity(
        self, state: State, supply_type: type[Capacity], kinds: list[int], role: _Role
    ) -> Capacity:
        demand = role.demand
        selector = role.selector
        if supply_type is Providers and not demand.spec.constrains_providers:
            selector = demand.spec.providers, demand.spec.pool, demand.admitted
        key = *kinds, selector
        if key not in self.capacities:
            self.capacities[key] = supply_type(state, kinds, demand)
        return self.capacities[key]

    def _add(
        self, node_need: tuple[Supply, SupplyNeed] | None, needs: list[tuple[Supply, SupplyNeed]]
    ) -> DemandProfile:
        positions = [self._position(*node_need) if node_need else _UNLIMITED]
        positions += [self._position(*each) for each in needs]
        lines, number = self.parts.shape
        parts = np.full((max(lines, len(positions)), number + 1), _UNLIMITED)
        parts[:lines, :number] = self.parts
        parts[: len(positions), number] = positions
        self.parts = parts
        nodes = node_need[0] if node_need else None
        self.by_number[number] = DemandProfile(number, nodes, tuple(supply for supply, _ in needs))
        return self.by_number[number]

    def _position(self, supply: Supply, need: SupplyNeed) -> int:
        if need not in supply.needs:
            supply.add_need(need, len(self.times))
            self.times = np.append(self.times, 0)
            self.stale[supply] = None
        return supply.needs[need]


def select_tight(times: Column) -> Mask:
    """Select the tight supplies other than the nodes: (1 + supplies, ...) -> (supplies, ...)."""
    is_tight: Mask = times[1:] == np.minimum.reduce(times)
    return is_tight


def _describe_team(state: State, agent_type: str) -> _Team:
    chain = work.counted(state.quotas.chain(state.quotas.charged_row(agent_type)), 10)
    limits = tuple(limit for row in chain for limit in limits_of(state, row))
    return _Team(state.admitted_pools(agent_type), limits)


def _may_have_resource(state: State, queued: Queued, team: _Team) -> bool:
    kinds = [state.kinds.column(kind) for kind, _ in queued.mean_demand()]
    if min(kinds, default=-1) < 0 or (queued.reservation_id and not queued.needs_fleet):
        return False
    has_shared_limit = any(limit.is_shared for limit in team.limits)
    return has_shared_limit or any(has_own_share(state, kind) for kind in kinds)


def _compile_role(state: State, role: Queued, members: int, team: _Team) -> _Role:
    """Unlike `compile_request`, leave a request for GPU memory open to every size of card."""
    fields = role.demand, role.gpu_models, role.constraints, role.policy, role.terms
    demand = compile_demand(state, *fields, admitted=team.admitted_pools)
    assert isinstance(demand, Demand), "the kinds are known"
    cards = (takes_whole_cards(demand), role.terms.gpu_memory_mib) if demand.gpu else None
    return _Role(demand, members, (selector_key(role), team.admitted_pools, cards))
