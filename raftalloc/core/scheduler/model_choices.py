"""Split a request for GPUs into choices, each of which accepts only models that quotas treat alike.

Quota is checked before placement, but a request counts against the model that it gets. So each
choice is checked and placed on its own, like an alternative. Kueue tries its flavors in the same way.

Invariant: whichever of its models a choice is placed on, it takes no more than its `model_parts`.

For example, a fleet has A100, H100 and T4 cards, and a quota limits `gpu:a100` and `gpu:h100`. A request
for any GPU becomes one for a T4, then one for an A100, and then one for an H100. A request for several
cards has a last choice that mixes all three, and needs both limits to cover all of its cards.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.quota.model_usage import limited_models
from raftalloc.core.state.root import State

Models = tuple[str, ...]
Groups = dict[tuple[int, ...], Models]
"""Acceptable models, by the limited model columns that they count against."""


def known_models(state: State) -> list[str]:
    """Return the GPU models of nodes and pool templates, sorted."""
    templates = [model for pool in state.pools.by_name.values() for model in pool.devices]
    templates += [model for observed in state.pools.machines.values() for model in observed.devices]
    return sorted(dict.fromkeys((*state.fleet.models, *templates)))


def _possible_models(state: State, accepted: Models, *, unplaced: bool) -> list[str]:
    """Return the known models, and for an unplaced request also the others that it accepts.

    An unplaced request needs no node to start: an autoscaler may add the first one of its model later.
    """
    known = known_models(state)
    if not unplaced:
        return known
    absent = [
        model
        for model in work.counted(accepted, len(known))
        if not known or not state.fleet.is_model_among(model, tuple(known))
    ]
    return sorted(dict.fromkeys((*known, *absent)))


def group_models(
    state: State, limited: Sequence[int], accepted: Models, *, unplaced: bool = False
) -> Groups:
    """Group the `accepted` models that a request could get. Unlimited ones come first."""
    groups: Groups = {}
    for model in work.counted(_possible_models(state, accepted, unplaced=unplaced), 5):
        if state.fleet.is_model_among(model, accepted):
            key = tuple(each for each in state.kinds.model_columns(model) if each in limited)
            groups[key] = (*groups.get(key, ()), model)
    return dict(sorted(groups.items()))


def model_choices(
    state: State, agent_type: str, accepted: Models, *, may_mix: bool, unplaced: bool = False
) -> list[Models]:
    """Return the models of each choice, or nothing if no acceptable model is limited."""
    limited = limited_models(state, agent_type)
    groups = group_models(state, limited, accepted, unplaced=unplaced) if limited else {}
    if not any(groups):
        return []
    return [*groups.values(), *[_all_models(groups)] * (may_mix and len(groups) > 1)]


def _all_models(groups: Groups) -> Models:
    return tuple(sorted(model for models in groups.values() for model in models))


def split_by_model(state: State, option: Queued, demand: Demand) -> list[tuple[Queued, Demand]]:
    """Return the choices of one option of a request, or nothing if it needs none."""
    if not state.kinds.models:
        return []
    if demand.roles:
        return _split_roles(state, option, demand)
    gpu = dict(demand.resources).get(GPU, 0)
    if not gpu:
        return []
    unplaced = option.terms.unplaced
    may_mix = option.gang or gpu > DEVICE_UNITS or unplaced
    choices = model_choices(
        state, option.agent_type, demand.models, may_mix=may_mix, unplaced=unplaced
    )
    if unplaced:
        choices.reverse()  # Leave an external scheduler as many models as quotas allow.
    return [(replace(option, gpu_models=each), narrow(state, demand, each)) for each in choices]


def _split_roles(state: State, gang: Queued, demand: Demand) -> list[tuple[Queued, Demand]]:
    """Give all roles the same group in turn. A role that does not accept it keeps all of its models."""
    limited = limited_models(state, gang.agent_type)
    groups_by_role = [
        group_models(state, limited, role.models, unplaced=gang.terms.unplaced)
        if GPU in dict(role.resources)
        else {}
        for role, _ in demand.roles
    ]
    keys = sorted(dict.fromkeys(key for groups in groups_by_role for key in groups))
    if not any(keys):
        return []
    mixed = tuple(
        _all_models(groups) or role.models
        for groups, (role, _) in zip(groups_by_role, demand.roles, strict=True)
    )
    alike = (
        tuple(groups.get(key, rest) for groups, rest in zip(groups_by_role, mixed, strict=True))
        for key in keys
    )
    return [_narrow_roles(state, gang, demand, each) for each in dict.fromkeys((*alike, mixed))]


def _narrow_roles(
    state: State, gang: Queued, demand: Demand, models_by_role: tuple[Models, ...]
) -> tuple[Queued, Demand]:
    first, *others = models_by_role
    roles = tuple(
        replace(role, gpu_models=models)
        for role, models in zip(gang.terms.roles, others, strict=True)
    )
    demands = tuple(
        (narrow(state, role, models), count)
        for (role, count), models in zip(demand.roles, models_by_role, strict=True)
    )
    narrowed = replace(gang, gpu_models=first, terms=replace(gang.terms, roles=roles))
    return narrowed, replace(demands[0][0], roles=demands)


def narrow(state: State, demand: Demand, models: Models) -> Demand:
    """Restrict a demand to some models, and charge its GPUs to each of them."""
    gpu = dict(demand.resources).get(GPU, 0)
    columns = state.kinds.model_columns(*models) if gpu else ()
    return replace(demand, models=models, model_parts=tuple((column, gpu) for column in columns))


def placed_models(state: State, placements: Iterable[Placement]) -> Counter[int]:
    """Return the amounts by model column of the cards in some placements."""
    amounts = Counter[int]()
    for placement in work.counted(placements, 5) if state.kinds.models else ():
        if placement.devices:
            amounts.update(state.models_of_cards(placement.node, dict(placement.devices)))
    return amounts
