"""Rank queue buckets by fair share.

Shares belong to *requesters*: an agent type, with the request's ranking resources or else its dominant kind.
Many buckets have the same requester, so each distinct requester is ranked once.
"""

from collections import Counter

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare import drf, team_turns
from raftalloc.core.model.events import Queued
from raftalloc.core.scheduler.order.ranking_resources import index as resource_index
from raftalloc.core.state.root import State


def requester_key(state: State, queued: Queued) -> drf.Requester:
    """Return the key of a request's dominant share. A pending one always ranks by its primary demand."""
    pending = state.queue.requests.get(queued.request_id)
    demand = pending.queued.demand if pending else queued.demand
    return drf.requester_key(state, queued.agent_type, demand)


def ranking_key(state: State, queued: Queued, new: Queued | None = None) -> drf.Requester:
    """Return the key by which a request ranks, beside a new one. That may be the request itself."""
    if resource_index.may_exist(state, new):
        index = resource_index.current(state)
        if pending := state.queue.requests.get(queued.request_id):
            awaited = index.of_slot(pending.slot, index.joined_by(state, new) if new else ())
        else:
            awaited = index.of_new(state, queued)
        if awaited:
            return queued.agent_type, awaited
    return requester_key(state, queued)


def share_ranks(state: State, slots: Column) -> Column | None:
    """Return each slot's rank by share and team turn, or None if all have the same requester."""
    requesters, indexes = distinct_requesters(state, slots)
    if len(requesters) <= 1:
        return None
    ranks = drf.dense_ranks(state, requesters)
    if max(ranks) + 1 < len(ranks) and _may_have_turns(state):  # Turns only break ties.
        tied_counts = Counter(ranks)
        keys = [
            (rank, team_turns.turn_of(state, requester) if tied_counts[rank] > 1 else ())
            for rank, requester in zip(ranks, requesters, strict=True)
        ]
        rank_by_key = {key: rank for rank, key in enumerate(sorted(keys))}
        ranks = list(map(rank_by_key.__getitem__, keys))
    by_slot: Column = np.array(ranks)[indexes]
    return by_slot


def lowest_share_ranks(state: State, slots: Column) -> Column | None:
    """Return `share_ranks`, but with 0 for the lowest and 1 for the rest, which saves sorting the shares."""
    requesters, indexes = distinct_requesters(state, slots)
    if len(requesters) <= 1:
        return None
    ranks = np.array(drf.exceed_lowest(state, requesters), np.int64)
    if _may_have_turns(state) and len(tied := np.flatnonzero(ranks == 0)) > 1:
        turns = [team_turns.turn_of(state, requesters[each]) for each in tied.tolist()]
        ranks[tied] = list(map(min(turns).__ne__, turns))
    by_slot: Column = ranks[indexes]
    return by_slot


def _may_have_turns(state: State) -> bool:
    index = resource_index.cached(state)
    return bool(index and index.contest.counted)


def distinct_requesters(state: State, slots: Column) -> tuple[list[drf.Requester], Column]:
    """Return the requesters of some buckets, and each bucket's index among them."""
    bases, basis_numbers = _find_bases(state, slots)
    numbers = state.queue.buckets.agent_type[slots]
    if len(bases) > 1:
        numbers = numbers * len(bases) + basis_numbers
    indexes = np.bincount(numbers)
    (distinct,) = indexes.nonzero()
    indexes[distinct] = np.arange(len(distinct))
    work.spend(10 + len(distinct) + len(indexes) // 500)
    types, basis_numbers = np.divmod(distinct, len(bases))
    names = state.queue.buckets.agent_type_names(types.tolist())
    requesters = list(zip(names, map(bases.__getitem__, basis_numbers.tolist()), strict=True))
    return requesters, indexes[numbers]


def _find_bases(state: State, slots: Column) -> tuple[list[drf.Basis], Column | int]:
    """Return the possible second parts of the requesters, and each bucket's index among them."""
    if resource_index.may_exist(state) and (index := resource_index.current(state)).contest.counted:
        options = index.option_numbers(slots)
        if np.count_nonzero(options) == len(options):
            return [*index.options], options
        kinds, numbers = _find_kinds(state, slots)
        return [*kinds, *index.options], np.where(options, options + len(kinds), numbers)
    return _find_kinds(state, slots)


def _find_kinds(state: State, slots: Column) -> tuple[list[drf.Basis], Column | int]:
    """Return `_find_bases` for buckets without ranking resources."""
    if drf.rank_depends_on_kind(state):
        return [*range(len(state.kinds))], _dominant_kinds(state, slots)
    return [drf.ANY_KIND], 0


def _dominant_kinds(state: State, slots: Column) -> Column:
    """Return the dominant kind of each slot, and cache it in the bucket."""
    buckets = state.queue.buckets
    # The dominant kind depends on the fleet's capacity. A value of -1 means not computed.
    if buckets.dominant_version != state.fleet.version:
        buckets.dominant[:] = -1
        buckets.dominant_version = state.fleet.version
    missing = dict.fromkeys(slots[buckets.dominant[slots] < 0].tolist())
    for slot in work.counted(missing, 10):
        queued = state.queue.requests[buckets.candidate.item(slot)].queued
        _, buckets.dominant[slot] = drf.requester_key(state, queued.agent_type, queued.demand)
    return buckets.dominant[slots]
