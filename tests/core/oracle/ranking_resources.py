"""Reference definition of ranking resources and of the shares of them, with sets and no cache."""

from dataclasses import replace
from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

from raftalloc.core.model.events import READY, Granted, Queued
from raftalloc.core.model.quotas.quota_spec import NO_COUNT_LIMIT
from tests.core.oracle.constraints import holds
from tests.core.oracle.quota_spec import forest_of
from tests.core.oracle.sums import amount_of

if TYPE_CHECKING:
    from tests.core.oracle.reference import World

COUNT = ""


class Supply(NamedTuple):
    """A kind on some providers or `(node, device)` pairs, or under the limit of `quota`."""

    kind: str
    places: frozenset
    quota: str = ""
    limit: int = 0

    def overlaps(self, other):
        return self.kind == other.kind and bool(self.places & other.places)


def resources_of(world: World, queued: Queued) -> list[Supply]:
    own = _supplies(world, queued)
    if not (tight := _tight(world, queued, own)):
        return []
    needs = [(each.queued, _supplies(world, each.queued)) for each in world.waiting.values()]
    merged = _merge(supply for each in needs for supply in _tight(world, *each))
    parts = {
        supply
        for each in needs
        for supply in _tight(world, *each)
        if len({other.agent_type for other, needed in needs if supply in needed}) > 1
    }
    if world.newcomer:
        needs.append((world.newcomer, _supplies(world, world.newcomer)))
    contested = [
        resource
        for resource in merged
        if len({each.agent_type for each, needed in needs if any(map(resource.overlaps, needed))})
        > 1
    ]
    for supplies in tight, own:
        found = [
            supply._replace(limit=total(world, each)) if supply in parts else each
            for supply in supplies
            for each in filter(supply.overlaps, contested)
        ]
        if found:
            return [each for each in found if not each.quota] or found
    return []


def held(world: World, resource: Supply, quota: str, *, direct: bool) -> int:
    grants = (live.grant for live in world.live.values() if not world.original_of(live))
    return sum(
        _amount_in(world, resource, grant)
        for grant in grants
        if quota in world.chain(world.charged_to(grant))[: 1 if direct else None]
    )


def total(world: World, resource: Supply) -> int:
    if resource.quota or resource.limit:  # A part of a ranking resource has the whole's total.
        return resource.limit
    if resource.kind == "gpu":
        return 1000 * len(resource.places)
    return sum(world.rows[each].capacity[resource.kind] for each in resource.places)


def teams_of(world: World, agent_type: str) -> list[tuple[str, bool]]:
    if agent_type not in world.quotas:
        return []
    teams = [(name, False) for name in reversed(world.ranking_path(agent_type))]
    return [*teams, (agent_type, True)] if world.members(agent_type) else teams


def team_turn(world: World, resource: Supply, agent_type: str) -> tuple[int, ...]:
    """Return the token of the last grant of a ranking resource from the queue, at each level that had one."""
    last_tokens = {
        team: grant.token
        for teams, grant in world.team_services
        if _amount_in(world, resource, replace(grant, devices=grant.devices[:1]))
        for team in teams
    }
    forest, names = forest_of(world, resource.kind)
    for row, name in enumerate(names):
        if forest.usage(row) < forest.quota(row):  # A team within its nominal goes first.
            last_tokens[name, False] = -1
    return (*takewhile(bool, map(last_tokens.get, teams_of(world, agent_type))), 0)


def is_related(world: World, grant: Granted, queued: Queued) -> bool:
    """Return whether an allocation counts for the turn of an agent that has this request."""
    kinds = [kind for kind, _ in queued.demand if kind == "gpu" or world.is_cluster_wide(kind)]
    on_nodes = [f"resource:{kind}:" for kind, _ in queued.demand if kind not in kinds]
    if queued.blocker in on_nodes and "gpu" not in kinds:
        return True
    for (kind, _), supplier in zip(grant.demand, grant.suppliers, strict=True):
        row = world.rows[supplier]
        if kind in kinds and kind == "gpu":
            accepted = _accepted_cards(row, queued)
            if not queued.gpu_models or any(int(device) in accepted for device, _ in grant.devices):
                return True
        elif kind in kinds and _matches(row, queued):
            return True
    return not kinds


def _amount_in(world: World, resource: Supply, grant: Granted) -> int:
    kind = resource.kind
    if kind == COUNT:
        return 1
    if resource.quota or total(world, resource._replace(limit=0)) == world.total(kind):
        return amount_of(grant.demand, kind)
    if kind == "gpu":
        return sum(n for card, n in grant.devices if (grant.node_id, int(card)) in resource.places)
    parts = zip(grant.demand, grant.suppliers, strict=True)
    return sum(n for (each, n), supplier in parts if each == kind and supplier in resource.places)


def _merge(supplies) -> list[Supply]:
    merged: list[Supply] = []
    for supply in supplies:
        places = supply.places.union(*(each.places for each in merged if each.overlaps(supply)))
        merged = [each for each in merged if not each.overlaps(supply)]
        merged.append(supply._replace(places=places))
    return merged


def _tight(world: World, queued: Queued, supplies: dict[Supply, int]) -> list[Supply]:
    fewest = min(supplies.values(), default=0)
    parts = [
        each for each in queued.demand if each[0] != "gpu" and not world.is_cluster_wide(each[0])
    ]
    if fewest and parts and not queued.reservation_id:
        nodes = [each for each in _nodes(world, queued) if world.rows[each].state == READY]
        fits = [min(max(world.free(each, kind), 0) // n for kind, n in parts) for each in nodes]
        if sum(fits) // _members(queued) < fewest:
            return []
    return [supply for supply, times in supplies.items() if times == fewest]


def _supplies(world: World, queued: Queued) -> dict[Supply, int]:
    """Return how many times a request fits in each supply but its nodes."""
    if queued.reservation_id and not queued.needs_fleet:
        return {}
    fits = {}
    for kind, amount in queued.demand:
        if kind == "gpu":
            cards = {
                each: _accepted_cards(world.rows[each], queued) for each in _nodes(world, queued)
            }
            places = {(each, card) for each in cards for card in cards[each]}
            free = {each: _free_units(world, each, cards[each], amount) for each in cards}
        elif world.is_cluster_wide(kind):
            rows = world.rows.items()
            places = {
                each for each, row in rows if row.capacity.get(kind) and _matches(row, queued)
            }
            free = {each: max(world.free(each, kind), 0) for each in places}
        else:
            continue
        ready = (each for each in free if world.rows[each].state == READY)
        fits[Supply(kind, frozenset(places))] = sum(free[each] // amount for each in ready)
    amounts = {kind: n for kind in world.known_kinds() if (n := amount_of(queued.demand, kind))}
    amounts[COUNT] = 1
    for quota in () if queued.reservation_id else world.chain(queued.agent_type):
        for rule, kind, limit, taken in _limits(world, quota, amounts):
            supply = Supply(kind, frozenset({(quota, rule)}), quota, limit)
            fits[supply] = max(limit - taken, 0) // amounts[kind]
    return {supply: count // _members(queued) for supply, count in fits.items()}


def _limits(world: World, quota: str, kinds):
    spec = world.quotas[quota].allowance
    if spec.soft:
        return
    for kind, limit in world.limits_of(quota).items():
        if kind in kinds:
            yield "limit", kind, limit, world.charged(quota, kind)
    if spec.allocations_max != NO_COUNT_LIMIT:
        count = held(world, Supply(COUNT, frozenset()), quota, direct=False)
        yield "count", COUNT, spec.allocations_max, count
    borrowing = [(kind, 0) for kind, _ in spec.nominal] if quota == "root" else spec.borrowing
    for kind, amount in borrowing:
        if kind in kinds:
            forest, names = forest_of(world, kind)
            row = names.index(quota)
            yield "borrowing", kind, forest.quota(row) + amount, forest.usage(row)


def _members(queued: Queued) -> int:
    return (queued.terms.gang_min or queued.count) if queued.gang else 1


def _nodes(world: World, queued: Queued) -> list[str]:
    return [
        node_id
        for node_id, row in world.rows.items()
        if not row.event.provider and _matches(row, queued)
        if "gpu" not in dict(queued.demand) or _accepted_cards(row, queued)
    ]


def _matches(row, queued: Queued) -> bool:
    if row.event.provider and not queued.terms.constrains_providers:
        return True
    attributes = dict(row.event.attributes)
    return all(holds(attributes.get(each.key), each) for each in queued.constraints)


def _accepted_cards(row, queued: Queued) -> list[int]:
    models = [model.lower() for model in queued.gpu_models]
    cards = enumerate(row.event.devices)
    return [card for card, model in cards if not models or model.lower() in models]


def _free_units(world: World, node_id: str, cards: list[int], amount: int) -> int:
    free = world.devices_free(node_id)
    return sum(free[card] for card in cards if free[card] >= (1000 if amount >= 1000 else 0))
