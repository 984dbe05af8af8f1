"""Reference definitions of what counts towards a share, of nominal precedence and of agents' turns."""

from fractions import Fraction
from typing import TYPE_CHECKING

from raftalloc.core.model import commands
from raftalloc.core.model.events import Queued
from tests.core.oracle.quota_spec import forest_of
from tests.core.oracle.ranking_resources import is_related
from tests.core.oracle.sums import amount_of

if TYPE_CHECKING:
    from tests.core.oracle.reference import World

Holdings = dict[str, Fraction]
SCALE = 1 << 20
"""The resolution at which the used parts of nominal quotas compare."""


def top_quotas(world: World) -> tuple[str, ...]:
    """Return the quotas that do not compete."""
    has_nominal = any(amount for _, amount in world.quotas["default"].allowance.nominal)
    return ("root",) if has_nominal else ("root", "default")


def requests_beside(world: World, new: Queued | None) -> list[Queued]:
    return [each.queued for each in world.waiting.values()] + ([new] if new else [])


def counted(
    world: World, quota: str, held: Holdings, unit: Fraction, new: Queued | None, *, direct: bool
) -> Holdings:
    """Leave out uncontested kinds, undrawn amounts and the nominal. `direct` excludes descendants."""
    competes = quota not in top_quotas(world)
    rival_kinds = _rival_kinds(world, quota, new, direct=direct) if competes else set()
    left = {}
    for kind, amount in held.items():
        if not rival_kinds or kind in rival_kinds or _was_used_by_others(world, quota, kind):
            left[kind] = amount - (0 if direct else unit * _covered(world, quota, kind))
            left[kind] -= unit * _undrawn(world, quota, kind, direct=direct)
    return {kind: amount for kind, amount in left.items() if amount > 0}


def borrowed(world: World, quota: str, kind: str) -> int:
    return world.charged(quota, kind) - _covered(world, quota, kind) - _undrawn(world, quota, kind)


def _undrawn(world: World, quota: str, kind: str, *, direct: bool = False) -> int:
    return sum(
        amount_of(world.undrawn(each).items(), kind)
        for each in world.reservations.values()
        for owner in [each.made.agent_type]
        if each.open and (owner == quota if direct else quota in world.path(owner))
    )


def _rival_kinds(world: World, quota: str, new: Queued | None, *, direct: bool) -> set[str]:
    users = [(name, kind) for _, kind, name, amount in world.charges(None) if name and amount]
    users += [
        (each.agent_type, kind) for each in requests_beside(world, new) for kind, _ in each.demand
    ]
    return {
        kind
        for name, kind in users
        if name not in world.quotas or (name != quota if direct else quota not in world.path(name))
    }


def _was_used_by_others(world: World, quota: str, kind: str) -> bool:
    (everyone, parts), (own, _) = world.past.used_by("root"), world.past.used_by(quota)
    return world.past.is_on() and everyone.get(kind, 0) - own.get(kind, 0) >= parts


def _has_lending(world: World) -> bool:
    specs = (each.allowance for each in world.quotas.values())
    return any(spec.nominal or spec.lending for spec in specs)


def _covered(world: World, quota: str, kind: str) -> int:
    """Return the usage at which a quota begins to borrow."""
    if not _has_lending(world):
        return 0
    forest, names = forest_of(world, kind)
    row = names.index(quota)
    return forest.quota(row) + world.charged(quota, kind) - forest.usage(row)


def nominal_rank(world: World, queued: Queued, new: Queued | None) -> tuple[int, int]:
    """Return minus the depth of the deepest quota whose nominal a request is within, and its used part."""
    if not _has_lending(world):
        return 0, 0
    kinds = [
        kind
        for kind in world.known_kinds()
        if any(dict(each.allowance.nominal).get(kind) for each in world.quotas.values())
    ]
    forests = {kind: forest_of(world, kind) for kind in kinds}
    needs = {kind: _start_needs(queued)[kind] for kind in kinds if kind in _start_needs(queued)}
    if not needs:
        return 0, 0
    short = _short_kind(world, queued, new, kinds)
    path = [name for name in world.chain(queued.agent_type) if name not in top_quotas(world)]
    for steps, quota in enumerate(path):
        nominal = {kind: each.quota(names.index(quota)) for kind, (each, names) in forests.items()}
        load = {kind: each.usage(names.index(quota)) for kind, (each, names) in forests.items()}
        if queued.reservation_id:
            load = {kind: max(load[kind] - _undrawn(world, quota, kind), 0) for kind in load}
        team = [
            _start_needs(each)
            for each in requests_beside(world, new)
            if quota in world.chain(each.agent_type)
        ]
        if nominal.get(short) and all(
            needs[kind] <= nominal[kind]
            and any(load[kind] + each[kind] <= nominal[kind] for each in team if kind in each)
            for kind in needs
            if nominal[kind]
        ):
            return steps - len(path), max(_part(load[kind], nominal[kind]) for kind in kinds)
    return 0, 0


def _short_kind(world: World, queued: Queued, new: Queued | None, with_nominal: list[str]) -> str:
    needs = _start_needs(queued)

    def has_rivals(kind: str) -> bool:
        names = [
            each.agent_type for each in requests_beside(world, new) if kind in dict(each.demand)
        ]
        return len({name if name in world.quotas else "default" for name in names}) > 1

    def plenty(kind: str) -> tuple[int, bool, int]:
        free = max(world.total(kind) - world.charged("root", kind), 0)
        if kind == "gpu" and queued.gpu_models:
            accepted = [model.lower() for model in queued.gpu_models]
            cards = [model for row in world.rows.values() for model in row.event.devices]
            free = min(free, 1000 * sum(model.lower() in accepted for model in cards))
        return free // needs[kind], kind not in with_nominal, -_part(needs[kind], world.total(kind))

    kinds = [kind for kind in world.known_kinds() if kind in needs]
    return min((kind for kind in kinds if kind in with_nominal or has_rivals(kind)), key=plenty)


def _start_needs(queued: Queued) -> dict[str, int]:
    members = (queued.terms.gang_min or queued.count) if queued.gang else 1
    return {kind: amount * members for kind, amount in queued.demand}


def _part(amount: int, whole: int) -> int:
    return min(amount, whole) * SCALE // whole if whole else 0


def takes_turns(world: World) -> bool:
    return world.queue.order not in (commands.FIFO, commands.PRIORITY)


def agent_turn(world: World, queued: Queued) -> tuple[Fraction, int]:
    """Return the dominant part that an agent holds of the kinds that it waits for, and its last token."""
    name = queued.agent_type, queued.agent_id
    others = set(map(_agent, requests_beside(world, world.newcomer))) - {name}
    agents = waiting_agents(world)
    waiting = agents.get(name, [queued])
    served = _last_service(world, name, waiting, is_new=name not in agents)
    if all(agent_type != queued.agent_type for agent_type, _ in others):
        has_any_rivals = len(agents) > len(dict(agents.keys()))
        return Fraction(0), served * has_any_rivals
    grants = _grants(world, name, waiting)
    parts = [Fraction(0)]
    for kind in {kind for each in waiting for kind, _ in each.demand}:
        if amount := sum(dict(grant.demand).get(kind, 0) for grant in grants):
            total = world.total(kind)
            total -= total % (1 << max(total.bit_length() - 8, 0))
            parts.append(Fraction(amount, max(total, amount)))
    return max(parts), served


def _last_service(
    world: World, name: tuple[str, str], requests: list[Queued], *, is_new: bool
) -> int:
    tokens = [grant.token for grant in _grants(world, name, requests)]
    return max(world.served.get(name, 0), (world.token - 1) * is_new, *tokens)


def record_services(world: World, waited: dict[tuple[str, str], list[Queued]]) -> None:
    """Note the tokens of the agents that wait, or did before the latest event. An empty queue forgets."""
    if not (world.waiting and takes_turns(world)):
        world.served.clear()
        return
    for name, requests in (*waited.items(), *waiting_agents(world).items()):
        world.served[name] = _last_service(world, name, requests, is_new=name not in waited)


def waiting_agents(world: World) -> dict[tuple[str, str], list[Queued]]:
    by_agent: dict[tuple[str, str], list[Queued]] = {}
    for queued in requests_beside(world, None):
        by_agent.setdefault(_agent(queued), []).append(queued)
    return by_agent


def _agent(source) -> tuple[str, str]:
    return source.agent_type, source.agent_id


def _grants(world: World, name: tuple[str, str], requests: list[Queued]) -> list:
    own = (live for live in world.live.values() if _agent(live.grant) == name)
    grants = (live.grant for live in own if not world.original_of(live))
    return [grant for grant in grants if any(is_related(world, grant, each) for each in requests)]
