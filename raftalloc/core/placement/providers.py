"""Apply a request's own choice of providers, by name or by attributes.

Names bind only the kinds that the named providers offer. A request for `db_connections` and
`api_quota` that names the database `pg` takes its connections from `pg`, and its rate from any provider.

Constraints bind every kind, but select providers only if the request has no node resources.
"""

from collections.abc import Iterable, Sequence

from raftalloc.core.model import rejections
from raftalloc.core.model.quantities import NODE, Vector
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.placement.demand import Demand
from raftalloc.core.state.root import State


def chosen_providers(state: State, demand: Demand, column: int) -> Sequence[int]:
    """Return the provider rows that a demand's names and constraints allow for a kind."""
    fleet = state.fleet
    rows = fleet.providers()
    if names := demand.spec.providers:
        named = [row for row in rows if fleet.ids[row] in names]
        # A removed provider may have offered this kind, and no other one may stand in for it.
        if len(named) < len(names) or fleet.matrix.capacity[named, column].any():
            rows = named
    if demand.spec.constrains_providers:
        matches = fleet.constraint_mask(demand.constraints)
        rows = [row for row in rows if matches[row]]
    return rows


def constraints_select_providers(state: State, demands: Iterable[Vector]) -> bool:
    """Return whether the constraints of a request with these demands apply to providers."""
    scopes = [state.kinds.scope(kind) for demand in demands for kind, _ in demand]
    return state.rules.provider_choice and bool(scopes) and NODE not in scopes


def all_demands(demand: Vector, spec: PlacementSpec) -> list[Vector]:
    """Return a request's primary demand, and those of its alternatives and roles."""
    alternatives = [alternative.demand for alternative in spec.alternatives]
    roles = [role.demand for role in spec.roles]
    return [demand, *alternatives, *roles]


def check_named_providers(state: State, demand: Vector, spec: PlacementSpec) -> Rejection | None:
    """Reject a name that would have no effect, as it is no provider of a requested kind."""
    requested = [kind for each in all_demands(demand, spec) for kind, _ in each]
    for name in spec.providers:
        found = state.fleet.find(name)
        if not (found and found.provider and any(kind in requested for kind, _ in found.capacity)):
            return Rejection(rejections.UNSATISFIABLE, "terms.providers", name)
    return None
