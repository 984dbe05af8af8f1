"""Split a request for GPU memory into an option for each size of card.

Quota is checked before placement, but the share that holds a size depends on the card. So each share is
checked and placed on its own, like an alternative. The options follow the fleet while the request waits.

Invariant: on every card in an option's `card_range`, its share holds the requested memory.

For example, 10 GB becomes 0.625 of a 16 GB card, and then 0.125 of an 80 GB one. All members of a gang
get the same share, so a gang has a last option: 0.625 of either card.
"""

from collections.abc import Iterable
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.model.commands import BEST_FIT
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.model.resources.card_memory import (
    CARD_MIB_MAX,
    largest_card,
    share_of,
    smallest_card,
)
from raftalloc.core.placement.card_sizes import matching_sizes
from raftalloc.core.placement.demand import Demand, compile_demand
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.state.root import State


def split_by_size(state: State, queued: Queued) -> list[Queued]:
    """Return a request's options, or only itself if its share does not depend on the card."""
    if not queued.terms.has_open_share:
        return [queued]
    return options_for_shares(queued, possible_shares(state, queued))


def options_for_shares(queued: Queued, shares: list[int]) -> list[Queued]:
    options = [with_share(queued, share) for share in shares]
    if queued.gang:
        options += [with_share(queued, share, or_larger=True) for share in shares[:-1]]
    return options


def first_option(state: State, queued: Queued, *, or_larger: bool = False) -> Queued:
    """Return the option for the smallest card that is large enough."""
    return with_share(queued, possible_shares(state, queued)[0], or_larger=or_larger)


def possible_shares(state: State, queued: Queued) -> list[int]:
    """Return `shares_of_cards` for the cards that the request could get."""
    demand = compile_demand(
        state,
        ((GPU, DEVICE_UNITS),),
        queued.gpu_models,
        queued.constraints,
        BEST_FIT,
        queued.terms,
        admitted=state.admitted_pools(queued.agent_type),
    )
    assert isinstance(demand, Demand), "the GPU kind is always known"
    return shares_of_cards(queued.terms.gpu_memory_mib, matching_sizes(state, demand))


def shares_of_cards(mib: int, sizes: Iterable[int]) -> list[int]:
    """Return the distinct shares that hold `mib`, smallest card first, to keep the large ones free.

    If no card is large enough, return a whole one, which then fits nowhere.
    """
    shares = (share_of(mib, size) for size in work.counted(sizes, 1) if size >= mib)
    return sorted(dict.fromkeys(shares), reverse=True) or [DEVICE_UNITS]


def with_share(queued: Queued, share: int, *, or_larger: bool = False) -> Queued:
    """Fix a request's share, on the cards that need just that or, with `or_larger`, at most that."""
    work.spend(30)
    mib = queued.terms.gpu_memory_mib
    largest = CARD_MIB_MAX if or_larger else largest_card(mib, share)
    return replace(
        queued,
        demand=tuple((kind, share if kind == GPU else amount) for kind, amount in queued.demand),
        terms=replace(queued.terms, card_range=(smallest_card(mib, share), largest)),
    )


def as_placed(queued: Queued, placement: Placement) -> Queued:
    """Return the option that a member got. It may later migrate to any card on which its share suffices."""
    if placement.alternative:
        chosen = queued.terms.alternatives[placement.alternative - 1]
        terms = queued.terms.without_size()
        return replace(queued, demand=chosen.demand, gpu_models=chosen.gpu_models, terms=terms)
    if not (queued.terms.gpu_memory_mib and placement.devices):
        return queued
    if queued.terms.card_range:  # A migrating allocation may have been resized, so keep its bound.
        card_range = queued.terms.card_range[0], CARD_MIB_MAX
        return replace(queued, terms=replace(queued.terms, card_range=card_range))
    ((_, share),) = placement.devices
    return with_share(queued, share, or_larger=True)
