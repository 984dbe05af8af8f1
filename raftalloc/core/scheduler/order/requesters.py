"""Rank queue buckets by fair share.

Shares belong to *requesters*: an agent type and, under hierarchical DRF, the request's dominant kind.
Many buckets have the same requester, so each distinct requester is ranked once.
"""

from __future__ import annotations

from itertools import compress

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare import drf
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import KINDS_MAX
from raftalloc.core.state.root import State


def requester_key(state: State, queued: Queued) -> drf.Requester:
    """Return the fair-share key. A pending request always ranks by its primary demand."""
    pending = state.queue.requests.get(queued.request_id)
    demand = pending.queued.demand if pending else queued.demand
    return drf.requester_key(state, queued.agent_type, demand)


def share_ranks(state: State, slots: Column) -> Column | None:
    """Return each slot's rank by share, or None if all have the same requester."""
    numbers = requester_numbers(state, slots)
    distinct = np.bincount(numbers).nonzero()[0].tolist()
    if len(distinct) <= 1:
        return None
    rank_by_number = np.zeros(distinct[-1] + 1, np.int64)
    if drf.has_one_level(state):
        names = state.queue.buckets.agent_type_names(distinct)
        rank_by_number[distinct] = drf.rank_types(state, names)
    else:
        requesters = _decode_requesters(state, distinct)
        by_requester = drf.rank_requesters(state, requesters)
        rank_by_number[distinct] = [by_requester[requester] for requester in requesters]
    return rank_by_number[numbers]


def lowest_share_ranks(state: State, slots: Column) -> Column | None:
    """Return `share_ranks`, but with 1 for every rank above 0, which saves sorting the shares."""
    numbers = requester_numbers(state, slots)
    distinct = np.bincount(numbers).nonzero()[0].tolist()
    if len(distinct) <= 1:
        return None
    rank_by_number = np.ones(distinct[-1] + 1, np.int64)
    if drf.has_one_level(state):
        keys = drf.share_keys(state, state.queue.buckets.agent_type_names(distinct))
        for number in compress(distinct, map(min(keys).__eq__, keys)):
            rank_by_number[number] = 0
    else:
        by_requester = dict(zip(_decode_requesters(state, distinct), distinct, strict=True))
        for requester in drf.lowest_share_requesters(state, by_requester):
            rank_by_number[by_requester[requester]] = 0
    return rank_by_number[numbers]


def requester_numbers(state: State, slots: Column) -> Column:
    """Encode the requester of each slot as a number."""
    type_numbers = state.queue.buckets.agent_type[slots]
    if not drf.rank_depends_on_kind(state):
        return type_numbers
    return type_numbers * KINDS_MAX + _dominant_kinds(state, slots)


def decode_requester(state: State, number: int) -> drf.Requester:
    """Return the key that one of `requester_numbers` stands for."""
    if not drf.rank_depends_on_kind(state):
        return state.queue.buckets.agent_type_name(number), drf.ANY_KIND
    return state.queue.buckets.agent_type_name(number // KINDS_MAX), number % KINDS_MAX


def _decode_requesters(state: State, numbers: list[int]) -> list[drf.Requester]:
    """Return `decode_requester` for each number."""
    work.spend(5 * len(numbers))
    if drf.rank_depends_on_kind(state):
        types = state.queue.buckets.agent_type_names([number // KINDS_MAX for number in numbers])
        return list(zip(types, [number % KINDS_MAX for number in numbers], strict=True))
    names = map(state.queue.buckets.agent_type_name, numbers)
    return [(name, drf.ANY_KIND) for name in names]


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
