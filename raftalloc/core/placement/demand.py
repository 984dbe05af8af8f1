"""Compile a resource request to the matrix columns used by placement."""

from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.commands import (
    BEST_FIT,
    FGD,
    IN,
    LEAST_WASTE,
    POLICY_NUMBERS,
    SPREAD,
    WORST_FIT,
    Constraint,
)
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE
from raftalloc.core.model.nested import encode_nested
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, NODE, Vector
from raftalloc.core.model.scheduling.placement_spec import NO_PLACEMENT_SPEC, PlacementSpec
from raftalloc.core.quota.request_costs import Candidates, Role
from raftalloc.core.state.fleet.fit import Fit
from raftalloc.core.state.fleet.inventory import Cards
from raftalloc.core.state.root import CACHE_MAX, State

_FRAGMENTATION_POLICIES = (FGD, LEAST_WASTE)
"""Policies that depend on the typical workload (see `fragmentation`)."""


@dataclass(frozen=True)
class Demand:
    """The requirements of one member. Each part is a `(kind column, amount)` pair.

    Attributes:
        resources: The requested amounts by kind name.
        node_parts: The parts that one node must supply together.
        provider_parts: The cluster-wide parts, each of which comes from one provider.
        gpu: Thousandths of a device, or 0 for none. The amount is also among `node_parts`.
        models: The acceptable GPU models, or empty for any.
        policy: The scorer that ranks nodes, unless `spec` combines several.
        spec: The request's other placement terms, such as pool, tolerations and topology rules.
        throttleable: Whether to avoid nodes that are throttled by their load.
        admitted: The pools, among those dedicated to certain quotas, that the member may use.
        tenant: The tenant whose allocations the topology rules count.
        unplaced_parts: Node parts that need only quota, because an external scheduler picks the node.
        model_parts: The GPUs again, under each model kind that they may count against. Only a choice
            of `scheduler.model_choices` has them.
        sum_parts: The amounts again, under the sum kinds that include them.
        roles: If a gang's members differ, every demand and its number of members, starting with
            this one. Otherwise empty.
        node_limits: If not empty, the only fleet rows that members may use, each with its most members.
        size_constraints: The constraints that each of its cards must satisfy too.
        packs_shares: Whether a share of a GPU takes the fullest card even under a policy that spreads.
    """

    resources: Vector
    node_parts: tuple[tuple[int, int], ...]
    provider_parts: tuple[tuple[int, int], ...]
    gpu: int
    models: tuple[str, ...]
    constraints: tuple[Constraint, ...]
    policy: int
    spec: PlacementSpec = NO_PLACEMENT_SPEC
    throttleable: bool = False
    admitted: tuple[str, ...] = ()
    tenant: str = ""
    unplaced_parts: tuple[tuple[int, int], ...] = ()
    model_parts: tuple[tuple[int, int], ...] = ()
    sum_parts: tuple[tuple[int, int], ...] = ()
    roles: tuple[tuple[Demand, int], ...] = ()
    node_limits: tuple[tuple[int, int], ...] = ()
    size_constraints: tuple[Constraint, ...] = ()
    packs_shares: bool = False

    @cached_property
    def cards(self) -> Cards:
        return self.models, self.spec.card_range, self.size_constraints

    @property
    def requested_cards(self) -> Cards:
        """The cards that the request accepts, before an option narrows them to those of one share."""
        return self.models, (), self.size_constraints

    @cached_property
    def fit(self) -> Fit:
        return Fit(
            self.constraints_and_pool,
            self.spec.tolerations,
            self.admitted,
            self.node_parts,
            self.gpu,
            self.cards,
        )

    @cached_property
    def candidates(self) -> Candidates:
        """The suppliers whose prices may apply."""
        roles = tuple(Role(role.requested_parts, role.fit, count) for role, count in self.roles)
        return Candidates(roles=roles) if roles else Candidates(self.fit)

    @cached_property
    def limit_by_node(self) -> dict[int, int]:
        return dict(self.node_limits)

    def node_limit_array(self, rows: int) -> Column:
        """Return `node_limits` with shape `(rows,)`."""
        limits = np.zeros(rows, np.int64)
        limits[list(self.limit_by_node)] = list(self.limit_by_node.values())
        return limits

    def by_role(self, members: int) -> tuple[tuple[Demand, int], ...]:
        """Return `roles`, or this demand for all `members`."""
        return self.roles or ((self, members),)

    def totals(self, members: int) -> dict[int, int]:
        """Return the amounts of all `members` by column."""
        totals: dict[int, int] = {}
        for role, count in self.by_role(members):
            for column, amount in role.parts:
                totals[column] = totals.get(column, 0) + amount * count
        return totals

    @cached_property
    def parts(self) -> tuple[tuple[int, int], ...]:
        """`(column, amount)` for every kind that is charged to quotas."""
        return self.requested_parts + self.model_parts + self.sum_parts

    @property
    def requested_parts(self) -> tuple[tuple[int, int], ...]:
        """The parts other than those of derived kinds."""
        return self.supplied_parts + self.unplaced_parts

    @cached_property
    def supplied_parts(self) -> tuple[tuple[int, int], ...]:
        """The parts that need capacity. The others need only quota."""
        return self.node_parts + self.provider_parts

    @cached_property
    def node_kinds(self) -> Column:
        """The columns of `node_parts`."""
        return np.array([column for column, _ in self.node_parts], np.int64)

    @cached_property
    def node_amounts(self) -> Column:
        """The amounts of `node_parts`."""
        return np.array([amount for _, amount in self.node_parts], np.int64)

    @cached_property
    def is_best_fit(self) -> bool:
        """Whether `best_fit` alone ranks the nodes, regardless of where other allocations are."""
        is_restricted = self.spec.has_topology_rules or self.node_limits
        return self.policy == BEST_FIT and not (self.spec.scorers or is_restricted)

    @property
    def constraints_and_pool(self) -> tuple[Constraint, ...]:
        """The constraints, followed by the pool as a node attribute constraint."""
        if not self.spec.pool:
            return self.constraints
        return (*self.constraints, Constraint(POOL_ATTRIBUTE, IN, (self.spec.pool,)))

    @property
    def scorers(self) -> tuple[tuple[int, int], ...]:
        """`(policy, weight)` pairs from the placement spec, or else the single policy."""
        if not self.spec.scorers:
            return ((self.policy, 1),)
        return tuple((POLICY_NUMBERS[name], weight) for name, weight in self.spec.scorers)

    @property
    def is_fragmentation_aware(self) -> bool:
        """Whether scoring depends on the typical workload."""
        if not self.spec.scorers:
            return self.policy in _FRAGMENTATION_POLICIES
        return any(policy in _FRAGMENTATION_POLICIES for policy, _ in self.scorers)


def spreads_share(state: State, demand: Demand) -> bool:
    """Return whether a member is a share of a GPU that takes the emptiest card.

    In a combination of policies, `spread` and `worst_fit` need over half of the weight.
    """
    if not (state.rules.spread_shares and 0 < demand.gpu < DEVICE_UNITS):
        return False
    if demand.packs_shares or demand.is_fragmentation_aware:
        return False
    spreading = sum(weight for policy, weight in demand.scorers if policy in (SPREAD, WORST_FIT))
    return 2 * spreading > sum(weight for _, weight in demand.scorers)


def compile_demand(
    state: State,
    demand: Vector,
    models: tuple[str, ...],
    constraints: tuple[Constraint, ...],
    policy: int,
    spec: PlacementSpec = NO_PLACEMENT_SPEC,
    *,
    throttleable: bool = False,
    admitted: tuple[str, ...] = (),
    tenant: str = "",
) -> Demand | str:
    """Return the compiled demand (cached), or the name of the first unknown kind."""
    pool = state.pools.by_name.get(spec.pool)
    if pool is not None and pool.policy:  # A pool's policy overrides that of the request.
        policy = pool.policy
        spec = replace(spec, scorers=()) if spec.scorers else spec
    key = (demand, models, constraints, policy, spec, throttleable, admitted, tenant)
    compiled = state.caches.demands.get(key)
    if isinstance(compiled, Demand):
        return compiled
    node_parts: list[tuple[int, int]] = []
    provider_parts: list[tuple[int, int]] = []
    for kind, amount in demand:
        column = state.kinds.column(kind)
        if column < 0:
            return kind
        parts = node_parts if state.kinds.scope(kind) == NODE else provider_parts
        parts.append((column, amount))
    compiled = Demand(
        resources=demand,
        node_parts=tuple(node_parts),
        provider_parts=tuple(provider_parts),
        gpu=dict(demand).get(GPU, 0),
        models=models,
        constraints=constraints,
        policy=policy,
        spec=spec,
        throttleable=throttleable,
        admitted=admitted,
        tenant=tenant,
        sum_parts=tuple(state.kinds.sum_amounts(node_parts + provider_parts).items()),
        size_constraints=state.fleet.size_constraints(constraints),
    )
    # An external scheduler picks the node and its GPUs, so those parts need no capacity here.
    if spec.unplaced:
        compiled = replace(compiled, node_parts=(), gpu=0, unplaced_parts=compiled.node_parts)
    if len(state.caches.demands) >= CACHE_MAX:
        state.caches.demands.clear()
    state.caches.demands[key] = compiled
    if models or constraints or spec is not NO_PLACEMENT_SPEC:
        state.caches.selector_characters += _count_characters(models, constraints, spec)
    return compiled


def _count_characters(
    models: tuple[str, ...], constraints: tuple[Constraint, ...], spec: PlacementSpec
) -> int:
    """Estimate the size of the selectors that a cached demand keeps in memory."""
    values = (value for each in constraints for value in (each.key, *each.values))
    return sum(map(len, models)) + sum(map(len, values)) + len(encode_nested(spec))
