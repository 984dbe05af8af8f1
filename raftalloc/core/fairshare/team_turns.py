"""Let teams with equal shares of a ranking resource take turns, departments first (the rule `team_turns`).

Holdings cannot divide a single slot, since all are equal whenever it is free. The team that got some of
the resource least recently then goes first, however many agents and requests the others have.
A team within its nominal quota has a share of 0, and needs no turn.
"""

from collections.abc import Iterator

from raftalloc.core import work
from raftalloc.core.fairshare.drf import Requester
from raftalloc.core.fairshare.hierarchy import is_group, ranking_path
from raftalloc.core.fairshare.ranking_resources import ALLOCATION_COUNT, RankingResource
from raftalloc.core.model.events import Granted
from raftalloc.core.model.quantities import GPU, GPU_COLUMN
from raftalloc.core.state.queue.team_services import Source, Team
from raftalloc.core.state.root import State

TeamTurn = tuple[int, ...]
"""The last service at each level of the tree, down to the first 0, which stands for none. The lowest goes first."""
UNSERVED: TeamTurn = (0,)
_WITHIN_NOMINAL = -1


def record_service(state: State, grant: Granted) -> None:
    """Record a grant from the queue."""
    sources = [Source(GPU, grant.node_id, int(device)) for device, _ in grant.devices[:1]]
    for (kind, _), supplier in zip(grant.demand, grant.suppliers, strict=True):
        sources.append(Source(kind, "" if supplier == grant.node_id else supplier))
    for team in _teams(state, grant.agent_type):
        state.queue.team_services.record(team, sources, grant.token)
    state.caches.shares.team_turns.clear()


def forget_services(state: State) -> None:
    state.queue.team_services.by_team.clear()
    state.caches.shares.team_turns.clear()


def turn_of(state: State, requester: Requester) -> TeamTurn:
    """Return a requester's turn. Without a ranking resource, it ties with a team that has had none."""
    agent_type, basis = requester
    if isinstance(basis, int):
        return UNSERVED
    # Beside nominal quotas, a turn also depends on usage.
    known = {} if state.quotas.lending.active else state.caches.shares.team_turns
    if requester not in known:
        work.spend(10)
        teams = _teams(state, agent_type)
        known[requester] = max(tuple(_last_services(state, teams, each)) for each in basis)
    return known[requester]


def _teams(state: State, agent_type: str) -> list[Team]:
    """Return the quotas that rank an agent type, from the top down."""
    row = state.quotas.row(agent_type)
    teams = [(state.quotas.names[each], False) for each in ranking_path(state, row)][::-1]
    return [*teams, (agent_type, True)] if is_group(state, row) else teams


def _last_services(state: State, teams: list[Team], resource: RankingResource) -> Iterator[int]:
    for team in teams:
        if _has_unused_nominal(state, team, resource.units.kind):
            yield _WITHIN_NOMINAL
        elif token := _last_service(state, team, resource):
            yield token
        else:
            break
    yield 0


def _has_unused_nominal(state: State, team: Team, kind: int) -> bool:
    name, is_direct = team
    lending = state.quotas.lending
    if is_direct or kind == ALLOCATION_COUNT or not lending.active:
        return False
    row = state.quotas.row(name)
    return bool(lending.load[row, kind] < lending.quota[row, kind])


def _last_service(state: State, team: Team, resource: RankingResource) -> int:
    tokens = state.queue.team_services.by_team.get(team, {})
    for source in reversed(tokens):
        if _is_part_of(state, source, resource):
            return tokens[source]
    return 0


def _is_part_of(state: State, source: Source, resource: RankingResource) -> bool:
    kinds = state.kinds
    kind, places = resource.units
    column = kinds.column(source.kind)
    if places is None and kind not in kinds.models:
        return kind in (column, kinds.sum_of.get(column), ALLOCATION_COUNT)
    row = state.fleet.row(source.supplier)
    if row < 0:
        return False
    if places is None:
        return column == GPU_COLUMN and kind in state.models_of_cards(row, {source.device: 1})
    if kind == column == GPU_COLUMN:
        return source.device < places.shape[1] and bool(places[row, source.device])
    return kind == column and bool(places[row])
