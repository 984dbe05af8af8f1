"""Compile a resource request to the matrix columns used by placement."""

from __future__ import annotations

from dataclasses import dataclass

from raftalloc.core.model.commands import FGD, IN, LEAST_WASTE, POLICY_NUMBERS, Constraint
from raftalloc.core.model.placement_spec import NO_TERMS, Terms
from raftalloc.core.model.quantities import GPU, NODE, Vector, scope_of
from raftalloc.core.state.root import CACHE_MAX, State

_MINDING = (FGD, LEAST_WASTE)
"""Policies that depend on the typical workload."""


@dataclass(frozen=True, slots=True)
class Ask:
    """The requirements of one member, split into node and provider resources.

    `gpu` is in thousandths of a device, or 0 for none.
    """

    demand: Vector
    node_parts: tuple[tuple[int, int], ...]
    provider_parts: tuple[tuple[int, int], ...]
    gpu: int
    models: tuple[str, ...]
    constraints: tuple[Constraint, ...]
    policy: int
    terms: Terms = NO_TERMS

    @property
    def parts(self) -> tuple[tuple[int, int], ...]:
        """`(column, amount)` for every requested kind."""
        return self.node_parts + self.provider_parts

    @property
    def constraints_and_pool(self) -> tuple[Constraint, ...]:
        """The constraints, followed by the pool as a node attribute constraint."""
        if not self.terms.pool:
            return self.constraints
        return (*self.constraints, Constraint("pool", IN, (self.terms.pool,)))

    @property
    def scorers(self) -> tuple[tuple[int, int], ...]:
        """`(policy, weight)` pairs from the placement spec, or else the single policy."""
        if not self.terms.scorers:
            return ((self.policy, 1),)
        return tuple((POLICY_NUMBERS[name], weight) for name, weight in self.terms.scorers)

    @property
    def minds_fragments(self) -> bool:
        """Whether scoring depends on the typical workload."""
        if not self.terms.scorers:
            return self.policy in _MINDING
        return any(policy in _MINDING for policy, _ in self.scorers)


def compile_ask(
    state: State,
    demand: Vector,
    models: tuple[str, ...],
    constraints: tuple[Constraint, ...],
    policy: int,
    terms: Terms = NO_TERMS,
) -> Ask | str:
    """Return the compiled demand (cached), or the name of the first unknown kind."""
    key = (demand, models, constraints, policy, terms)
    ask = state.asks.get(key)
    if ask is not None:
        assert isinstance(ask, Ask), "the demand cache contains an unexpected type"
        return ask
    node_parts: list[tuple[int, int]] = []
    provider_parts: list[tuple[int, int]] = []
    for kind, amount in demand:
        column = state.kinds.column(kind)
        if column < 0:
            return kind
        parts = node_parts if scope_of(kind) == NODE else provider_parts
        parts.append((column, amount))
    gpu = dict(demand).get(GPU, 0)
    node, provider = tuple(node_parts), tuple(provider_parts)
    ask = Ask(demand, node, provider, gpu, models, constraints, policy, terms)
    if len(state.asks) >= CACHE_MAX:
        state.asks.clear()
    state.asks[key] = ask
    return ask
