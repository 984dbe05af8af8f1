"""Order pending requests by the configured queue policy.

    fifo                      arrival (request ID)
    priority                  class, then arrival
    fair_share                hierarchical DRF share, then arrival
    priority_with_fairshare   class, then DRF share, then arrival (the default)
    fair_tree                 historical usage, then arrival
    priority_with_fair_tree   class, then historical usage, then arrival

A request's class starts at its priority, or at `CRITICAL` under `fair_share` and `fair_tree`. An
`Aged` event lifts a starved request to `OVERDUE`, one above `CRITICAL` (`ageing`).
Overdue requests are ordered by arrival alone. `fifo` is implemented by starting every request in the class
`OVERDUE`. Protection from starvation needs more than that class: see `is_overdue`.

Where priorities count, a higher subpriority goes first within a class, before shares do.

With the rule `contested_shares`, each share above stands for three keys: whether the request is within a
nominal quota (`fairshare.nominal`), the share itself, and its agent's turn (`fairshare.agents`).

Only a bucket's head gets `Aged` events. A bucket's arrival is that of the request to try next: the
head, unless `cursors` has moved on. Shares belong to *requesters*: an agent type and, under
hierarchical DRF, the request's dominant kind.

A requeued victim never ranks ahead of its pending preemptor (`Queued.behind`), or it would take
back the capacity that it has just freed.

The order is computed in three forms, and a change to the policy must update all of them:

    of buckets, for admission and backfill   `next_slot`, `take_in_order`, `slots_in_order`
    of all requests, for queries             `sort_keys`, `ordered_request_ids`, `position`
    of two requests                          `QueueRank`, `is_ahead`

Without the rule `bounded_ageing`, every request rises one class per `ageing_ms` waited, and the forms
differ for a request behind its bucket's head. The first and last give it the head's level. Queries give
it the level that its own wait has earned, which it will have once it is the head.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import compress

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare import agents, counting, drf, nominal
from raftalloc.core.fairshare.hierarchy import is_flat
from raftalloc.core.model.commands import CRITICAL, FIFO, NO_BACKFILL
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import KINDS_MAX
from raftalloc.core.state.queue.agent_turns import AgentTurn
from raftalloc.core.state.queue.buckets import SlotMask
from raftalloc.core.state.queue.pending import OVERDUE, PendingRequest
from raftalloc.core.state.quotas.shares import compare_share_paths
from raftalloc.core.state.root import State

SortKey = tuple[int, int, int]
"""`(-class, rank within the class, request ID)`. The lowest key is served first."""
RANKS_PER_CLASS = 1 << 32
"""Exceeds every rank within a class, so that one integer can hold both."""
_Urgency = tuple[int, int, int]
"""`(class, subpriority, -nominal rank)`. The highest is served first."""
_SELECTED_MAX = 4
"""Slots that `take_in_order` selects one by one before it sorts the rest."""
_SORTED_CLASS_MAX = 1_000
"""In a class of more buckets, `slots_in_order` selects those of the best share instead of sorting all."""


def next_slot(state: State, slots: SlotMask, request_ids: Column) -> int:
    """Return the slot to serve next, or -1. O(buckets + agent types in the top class).

    `request_ids` has the request by which each bucket is ranked.
    """
    requests = state.queue.requests
    slot = _best_slot(state, slots, request_ids)
    while slot >= 0 and _follows_preemptor(state, request_ids.item(slot)):
        # A requeued victim follows its preemptor, regardless of its own class and share.
        rest = slots.copy()
        rest[slot] = False
        other = _best_slot(state, rest, request_ids)
        if other < 0:
            break
        victim = requests[request_ids.item(slot)].queued
        if not is_ahead(state, requests[request_ids.item(other)], victim):
            break
        slots = rest
        slot = other
    return slot


def has_one_rank(state: State) -> bool:
    """Return whether no change of usage can reorder the pending requests, because they share one rank."""
    queue = state.queue
    return (
        len(queue.turns.waiting) <= 1
        and queue.buckets.agent_type_count() <= 1
        and is_flat(state)
        and not nominal.ranks_by_nominal(state)
    )


def depends_on_blocked_slots(state: State) -> bool:
    """Return whether leaving blocked buckets out of a mask can reorder the rest.

    `next_slot` compares a victim that follows its preemptor only with the next best bucket, which may
    be another such victim. For example, three buckets rank V1, V2, R by their own class and share. V1
    and V2 are victims, and following their preemptors would give R, V1, V2. With all three, V1 is compared
    only with V2, and goes first. With V2 left out, V1 is compared with R, and R goes first.
    """
    if state.queue.buckets.requeued_count < 2:
        return False
    fields = state.queue.columns.fields()
    work.spend(20 + len(fields.slot) // 50)
    follows_preemptor = (fields.behind > 0) & np.isin(fields.behind, fields.request_id)
    victim_slots = fields.slot[follows_preemptor]
    spans_several_buckets = (victim_slots != victim_slots[:1]).any()
    return bool(spans_several_buckets)


def take_in_order(state: State, slots: SlotMask) -> Iterator[int]:
    """Yield `next_slot` until the mask is empty, in O(n log n) overall.

    The caller clears each slot that it is given, and may clear others. The order must not change.
    """
    request_ids = state.queue.buckets.candidate
    # The caller stops at its first grant, so selecting a few slots often saves the sort.
    for _ in range(_SELECTED_MAX):
        if (slot := next_slot(state, slots, request_ids)) < 0:
            return
        yield slot
    for slot in _sorted_slots(state, slots):
        # The sort ignores that a victim follows its preemptor. At a victim, `next_slot` therefore chooses,
        # and may choose other slots first. The caller clears each, so the victim's turn comes eventually.
        while slots[slot]:
            if _follows_preemptor(state, request_ids.item(slot)):
                yield next_slot(state, slots, request_ids)
            else:
                yield slot


def _sorted_slots(state: State, slots: SlotMask) -> list[int]:
    """Sort the selected slots by class, rank within the class, and arrival."""
    selected = np.flatnonzero(slots)
    work.spend(len(selected))
    request_ids = state.queue.buckets.candidate
    order = np.lexsort((request_ids[selected], slot_tiers(state, selected, request_ids)))
    return list(selected[order].tolist())


def slot_tiers(state: State, slots: Column, request_ids: Column | None = None) -> Column:
    """Combine class and rank within it into one number per slot. The lowest goes first, then the oldest.

    The numbers compare only with each other, and ignore that a victim follows its preemptor.
    """
    ranked_ids = state.queue.buckets.head if request_ids is None else request_ids
    return _combine_tiers(state, slots, slot_classes(state, request_ids)[slots], ranked_ids[slots])


def request_tiers(state: State, slots: Column, request_ids: Column) -> Column:
    """Return `slot_tiers` for one request in each of `slots`, which may repeat.

    Unless agents take turns, every request gets the tier of its bucket's head.
    """
    buckets = state.queue.buckets
    levels = buckets.level[slots]
    if state.queue.turns.waiting:
        levels *= request_ids == buckets.head[slots]
    return _combine_tiers(
        state, slots, _classes(state, buckets.priority[slots], levels), request_ids
    )


def _combine_tiers(state: State, slots: Column, classes: Column, request_ids: Column) -> Column:
    mask = np.zeros(len(state.queue.buckets.status), np.bool_)
    mask[slots] = True
    ranks = _ranks_in_class(state, mask, slots)
    if len(state.queue.turns.waiting) > 1 and len(slots):
        ranks = refine_by_turn(state, ranks, _agent_numbers(state, slots, request_ids))
    return np.where(classes < OVERDUE, ranks, 0) - classes * RANKS_PER_CLASS


def _agent_numbers(state: State, slots: Column, request_ids: Column) -> Column:
    """Return the agent number of one request in each of `slots`."""
    queue = state.queue
    numbers = queue.buckets.agent[slots]
    for index in (request_ids != queue.buckets.head[slots]).nonzero()[0].tolist():
        numbers[index] = queue.requests[request_ids.item(index)].agent_number
    return numbers


def refine_by_turn(state: State, ranks: Column, numbers: Column) -> Column:
    """Break the ties among non-negative ranks by the turns of these agent numbers."""
    agent_by_rank = np.zeros(ranks.max() + 1, np.int64)
    agent_by_rank[ranks] = numbers
    if (agent_by_rank[ranks] == numbers).all():
        return ranks  # No two agents are tied, which saves the sort.
    return _dense_ranks(ranks, *state.queue.turns.table.take(numbers, axis=1))


def _dense_ranks(*keys: Column) -> Column:
    """Rank rows from 0 by several keys, the most significant first. Equal rows get equal ranks."""
    work.spend(10 + len(keys[0]) // 10)
    order = np.lexsort(keys[::-1])
    is_step = np.zeros(len(order), np.bool_)
    for key in keys:
        in_order = key[order]
        is_step[1:] |= in_order[1:] != in_order[:-1]
    ranks = np.empty(len(order), np.int64)
    ranks[order] = is_step.cumsum()
    return ranks


def _ranks_in_class(state: State, mask: SlotMask, slots: Column) -> Column:
    """Rank `slots`, all of which `mask` selects, by subpriority, nominal quota and share."""
    keys = [_share_ranks(state, mask, slots)]
    if nominal.ranks_by_nominal(state) and (by_nominal := nominal.slot_ranks(state)[slots]).any():
        keys.insert(0, by_nominal)
    if state.queue.has_subpriorities():
        keys.insert(0, -state.queue.buckets.subpriority[slots])
    return _dense_ranks(*keys) if len(keys) > 1 else keys[0]


def _share_ranks(state: State, mask: SlotMask, slots: Column) -> Column:
    """Return the fair-share rank of each of `slots`, all of which `mask` selects."""
    if not state.queue.uses_shares():
        return np.zeros(len(slots), np.int64)
    # Many slots have the same requester, so rank each distinct requester once.
    numbers = requester_numbers(state, mask)[slots]
    counts = np.bincount(numbers)
    (distinct,) = counts.nonzero()
    rank_by_number = np.zeros(len(counts), np.int64)
    if len(distinct) > 1 and drf.has_one_level(state):
        names = state.queue.buckets.agent_type_names(distinct.tolist())
        rank_by_number[distinct] = drf.rank_types(state, names)
    elif len(distinct) > 1:
        requesters = decode_requesters(state, distinct.tolist())
        by_requester = drf.rank_requesters(state, requesters)
        rank_by_number[distinct] = [by_requester[requester] for requester in requesters]
    return rank_by_number[numbers]


def slot_classes(state: State, request_ids: Column | None = None) -> Column:
    """Return the class of each slot's head, or of `request_ids`. That of an empty slot is arbitrary."""
    buckets = state.queue.buckets
    levels = buckets.level
    if request_ids is not None and state.rules.bounded_ageing and np.count_nonzero(levels):
        # Only a bucket's head is overdue. The requests behind it keep their own priority class.
        levels = levels * (request_ids == buckets.head)
    return _classes(state, buckets.priority, levels)


def _classes(state: State, priorities: Column, levels: Column) -> Column:
    if state.queue.uses_priorities() and not np.count_nonzero(levels):
        return priorities.copy()
    base = priorities if state.queue.uses_priorities() else state.queue.base_class(CRITICAL)
    return np.minimum(base + levels, OVERDUE)


def _current_request(state: State, slot: int) -> PendingRequest:
    return state.queue.requests[int(state.queue.buckets.candidate[slot])]


def _follows_preemptor(state: State, request_id: int) -> bool:
    """Return whether a request is a requeued victim whose preemptor is still pending."""
    requests = state.queue.requests
    return requests[request_id].queued.behind in requests


def _best_slot(state: State, slots: SlotMask, request_ids: Column) -> int:
    (tied,) = slots.nonzero()
    if len(tied) > 1:
        (tied,) = _top_ranked(state, slots, request_ids).nonzero()
    if len(tied) > 1 and (turns := _differing_turns(state, tied, request_ids)) is not None:
        held, served = turns
        is_least = held == held.min()
        tied = tied[is_least & (served == served[is_least].min())]
    return int(tied[request_ids[tied].argmin()]) if len(tied) else -1


def _differing_turns(state: State, slots: Column, request_ids: Column) -> Column | None:
    """Return the (2, slots) turns of the buckets' agents, or None if there is only one agent."""
    if len(state.queue.turns.waiting) < 2:
        return None
    numbers = _agent_numbers(state, slots, request_ids[slots])
    if not np.count_nonzero(numbers != numbers[0]):
        return None
    return state.queue.turns.table.take(numbers, axis=1)


def _top_ranked(state: State, slots: SlotMask, request_ids: Column) -> SlotMask:
    """Narrow a non-empty mask to the slots tied for the best class and share."""
    work.spend(20 + len(slots) // 50)
    if state.queue.settings.order == FIFO:
        return slots
    highest, slots = _top_class(state, slots, request_ids)
    if highest < OVERDUE and state.queue.has_subpriorities():
        subpriorities = state.queue.buckets.subpriority
        slots &= subpriorities == subpriorities[slots].max()
    if highest < OVERDUE and nominal.ranks_by_nominal(state):
        by_nominal = nominal.slot_ranks(state)[:-1]
        slots &= by_nominal == by_nominal[slots].min()
    if highest < OVERDUE and state.queue.uses_shares():
        slots = _lowest_share_slots(state, slots)
    return slots


def _top_class(state: State, slots: SlotMask, request_ids: Column) -> tuple[int, SlotMask]:
    """Return the best class in a non-empty mask, and its slots."""
    # Unselected slots get class 0, which is below every priority.
    classes = slot_classes(state, request_ids) * slots
    highest = classes.item(classes.argmax())
    return highest, classes == highest


def _sort_top_class(state: State, slots: SlotMask, request_ids: Column) -> Column | None:
    """Return the slots of the best class in order, or None if selecting them share by share is cheaper."""
    if not state.queue.uses_shares():
        return None
    highest, front = _top_class(state, slots, request_ids)
    (tied,) = front.nonzero()
    if highest == OVERDUE or len(tied) > _SORTED_CLASS_MAX:
        return None
    work.spend(20 + len(slots) // 50 + len(tied) // 10)
    if len(tied) == 1:
        return tied
    turns = _differing_turns(state, tied, request_ids)
    keys = _ranks_in_class(state, front, tied), *(() if turns is None else turns), request_ids[tied]
    ordered: Column = tied[np.lexsort(keys[::-1])]
    return ordered


def slots_in_order(state: State, count: int) -> Iterator[int]:
    """Yield at least `count` bucket slots (or all) in order. The state must not change.

    This equals repeated calls to `next_slot`, but sorts tied slots together when there are no
    requeued victims.
    """
    buckets = state.queue.buckets
    arrivals = buckets.head if state.rules.screened_buckets else buckets.candidate
    remaining = buckets.plannable_slots()
    while count > 0 and np.count_nonzero(remaining):
        if buckets.requeued_count:
            slot = next_slot(state, remaining, arrivals)
            remaining[slot] = False
            count -= 1
            yield slot
            continue
        if (ordered := _sort_top_class(state, remaining, arrivals)) is not None:
            yield from ordered[:count].tolist()
            remaining[ordered] = False
            count -= len(ordered)
            continue
        front = _top_ranked(state, remaining, arrivals)
        remaining = remaining & ~front
        tied = np.flatnonzero(front)
        request_ids = arrivals[tied]
        turns = _differing_turns(state, tied, arrivals) if len(tied) > 1 else None
        if turns is not None:  # The turns come before arrival.
            request_ids = _dense_ranks(*turns, request_ids)
        # Sort only the first `count + 1` of the tied slots, since no more are needed.
        if len(tied) > count:
            is_needed = request_ids <= np.sort(request_ids)[count]
            tied, request_ids = tied[is_needed], request_ids[is_needed]
        yield from tied[request_ids.argsort(kind="stable")].tolist()
        count -= len(tied)


def heads_in_order(state: State, slots: SlotMask) -> Iterator[int]:
    """Yield and clear the selected slots, by the own ranks of their heads. The caller may clear others."""
    head_ids = state.queue.buckets.head
    while np.count_nonzero(slots):
        ordered = _sort_top_class(state, slots, head_ids)
        if ordered is None:
            (tied,) = _top_class(state, slots, head_ids)[1].nonzero()
            work.spend(20 + len(tied) // 5)
            ordered = tied[np.lexsort((head_ids[tied], slot_tiers(state, tied)))]
        while len(ordered):
            slots[ordered[0]] = False
            yield ordered.item(0)
            work.spend(len(ordered) // 200)
            ordered = ordered[slots[ordered]]


def _lowest_share_slots(state: State, slots: SlotMask) -> SlotMask:
    """Narrow a mask to the slots with the lowest share."""
    requesters = requester_numbers(state, slots)
    counts = np.bincount(requesters[slots])
    numbers = counts.nonzero()[0].tolist()
    if len(numbers) == 1:
        return slots
    is_lowest = np.zeros(len(counts), np.bool_)
    if drf.has_one_level(state):
        keys = drf.share_keys(state, state.queue.buckets.agent_type_names(numbers))
        for number in compress(numbers, map(min(keys).__eq__, keys)):
            is_lowest[number] = True
    else:
        by_requester = dict(zip(decode_requesters(state, numbers), numbers, strict=True))
        for requester in drf.lowest_share_requesters(state, by_requester):
            is_lowest[by_requester[requester]] = True
    # The numbers outside the mask may be out of range.
    selected: SlotMask = slots & is_lowest.take(requesters, mode="clip")
    return selected


def requester_numbers(state: State, slots: SlotMask) -> Column:
    """Encode each slot's fair-share key as a number. Only those in the mask are valid."""
    buckets = state.queue.buckets
    if not drf.rank_depends_on_kind(state):
        return buckets.agent_type
    _cache_dominant_kinds(state, slots)
    return buckets.agent_type * KINDS_MAX + buckets.dominant


def decode_requester(state: State, number: int) -> drf.Requester:
    """Return the key that one of `requester_numbers` stands for."""
    if not drf.rank_depends_on_kind(state):
        return state.queue.buckets.agent_type_name(number), drf.ANY_KIND
    return state.queue.buckets.agent_type_name(number // KINDS_MAX), number % KINDS_MAX


def decode_requesters(state: State, numbers: list[int]) -> list[drf.Requester]:
    """Return `decode_requester` for each number."""
    work.spend(5 * len(numbers))
    if drf.rank_depends_on_kind(state):
        types = state.queue.buckets.agent_type_names([number // KINDS_MAX for number in numbers])
        return list(zip(types, [number % KINDS_MAX for number in numbers], strict=True))
    names = map(state.queue.buckets.agent_type_name, numbers)
    return [(name, drf.ANY_KIND) for name in names]


def _cache_dominant_kinds(state: State, slots: SlotMask) -> None:
    """Fill in the cached dominant kind of these slots."""
    buckets = state.queue.buckets
    # The dominant kind depends on the fleet's capacity. A value of -1 means not computed.
    if buckets.dominant_version != state.fleet.version:
        buckets.dominant[:] = -1
        buckets.dominant_version = state.fleet.version
    for slot in work.counted(np.flatnonzero(slots & (buckets.dominant < 0)).tolist(), 10):
        queued = _current_request(state, slot).queued
        _, buckets.dominant[slot] = drf.requester_key(state, queued.agent_type, queued.demand)


def _request_keys(state: State) -> list[Column]:
    """Return the sort keys of each row of `Queue.columns`, the most significant first, except arrival.

    The first is a tier, which combines class and share rank. The agent's turn follows if it can matter.
    """
    queue = state.queue
    fields = state.queue.columns.fields()
    rows = state.queue.columns.rows
    work.spend(50 + len(rows) // 50)
    levels = fields.level
    if state.rules.bounded_ageing:
        levels = levels * (fields.request_id == queue.buckets.head[fields.slot])
    elif queue.settings.ageing_ms:
        # Only heads get `Aged` events, so derive each request's level from its own wait.
        levels = np.maximum(levels, (state.now_ms - fields.queued_ms) // queue.settings.ageing_ms)
    classes = _classes(state, queue.buckets.priority[fields.slot], levels)
    occupied = queue.buckets.occupied()
    by_slot = np.zeros(len(occupied), np.int64)
    by_slot[occupied] = _ranks_in_class(state, occupied, occupied.nonzero()[0])
    tiers = by_slot[fields.slot]
    # Arrival alone orders the overdue class.
    tiers[classes == OVERDUE] = 0
    # tier = rank - class * RANKS_PER_CLASS, so `divmod` recovers `(-class, rank)`.
    tiers -= classes * RANKS_PER_CLASS
    keys = [tiers]
    if len(queue.turns.waiting) > 1:
        parts = [part for part in queue.turns.table if np.count_nonzero(part)]
        numbers = fields.agent * (classes < OVERDUE) if parts else fields.agent
        keys += [part.take(numbers) for part in parts]
    requeued = fields.request_id[fields.behind > 0].tolist() if queue.buckets.requeued_count else []
    # A preemptor has a lower ID than its requeued victim, so one ascending pass settles chains.
    for request_id in work.counted(sorted(requeued), 1):
        row = rows[request_id]
        # If the preemptor has left the queue, the victim keeps its own tier.
        preemptor_row = rows.get(fields.behind.item(row), row)
        if [key.item(row) for key in keys] < [key.item(preemptor_row) for key in keys]:
            for key in keys:
                key[row] = key[preemptor_row]
    return keys


def sort_keys(state: State) -> dict[int, SortKey]:
    """Return every pending request's sort key. O(pending + types log types)."""
    ids = state.queue.columns.fields().request_id.tolist()
    keys = _request_keys(state)
    classes = (keys[0] // RANKS_PER_CLASS).tolist()
    rows = zip(classes, _dense_ranks(*keys).tolist(), ids, strict=True)
    return {row[2]: row for row in work.counted(rows, 1)}


def requester_key(state: State, queued: Queued) -> drf.Requester:
    """Return the fair-share key. A pending request always ranks by its primary demand."""
    pending = state.queue.requests.get(queued.request_id)
    demand = pending.queued.demand if pending else queued.demand
    return drf.requester_key(state, queued.agent_type, demand)


def ordered_request_ids(state: State) -> list[int]:
    """Return all pending request IDs in service order. O(n log n)."""
    ids = state.queue.columns.fields().request_id
    return list(ids[np.lexsort((ids, *_request_keys(state)[::-1]))].tolist())


def position(state: State, request_id: int) -> int:
    """Return a pending request's 1-based position. Vectorized: every queued response needs it."""
    return 1 + int(np.count_nonzero(ahead_of(state, request_id)))


def ahead_of(state: State, request_id: int) -> Mask:
    """Select the rows of `Queue.columns` that rank before a pending request."""
    columns = state.queue.columns
    ahead: Mask = columns.fields().request_id < request_id
    for key in reversed(_request_keys(state)):
        own = key.item(columns.rows[request_id])
        ahead = (key < own) | ((key == own) & ahead)
    return ahead


def is_ahead(state: State, pending: PendingRequest, queued: Queued) -> bool:
    """Return whether `pending` ranks before `queued`, which may be new or pending."""
    return QueueRank(state, queued).is_behind(pending)


class QueueRank:
    """The rank of a new or pending request. Valid only while the state is unchanged.

    A new request ranks as if it were pending, since it can make a kind contested.
    """

    def __init__(self, state: State, queued: Queued) -> None:
        is_new = queued.request_id not in state.queue.requests
        if queued.reservation_id and not is_new:  # Its fleet part has another agent type.
            queued = state.queue.requests[queued.request_id].queued
        self._nominal_ranks = None
        if nominal.ranks_by_nominal(state):
            self._nominal_ranks = nominal.slot_ranks(state, queued if is_new else None)
        if is_new and state.queue.uses_shares():
            state = counting.of(state).assuming_request(state, queued)
        self._state = state
        self._queued = queued
        self._turns: dict[tuple[int, bool], AgentTurn] = {}
        self._urgency, self._ranked = self._effective_rank(queued)

    def has_best_class(self) -> bool:
        """Return whether every bucket is of a lower class, which is cheaper to learn than their order."""
        classes = slot_classes(self._state)
        return bool(classes.item(classes.argmax()) < self._urgency[0])

    def is_behind(self, pending: PendingRequest) -> bool:
        """Return whether this request ranks after `pending`."""
        other_urgency, other = self._effective_rank(pending.queued)
        if other_urgency != self._urgency:
            return other_urgency > self._urgency
        order = self._compare_within_urgency(other, self._ranked, self._urgency)
        return order < 0 if order else pending.queued.request_id < self._queued.request_id

    def _compare_within_urgency(self, first: Queued, second: Queued, urgency: _Urgency) -> int:
        """Return a negative number if `first` has the lower share or turn, and 0 for a tie."""
        state = self._state
        if urgency[0] == OVERDUE or not state.queue.uses_shares():
            return 0
        keys = requester_key(state, first), requester_key(state, second)
        if keys[0] != keys[1]:
            shares = drf.share_levels(state, keys[0]), drf.share_levels(state, keys[1])
            if order := compare_share_paths(*shares):
                return order
        if not state.queue.turns.waiting:
            return 0
        is_in_type = first.agent_type == second.agent_type
        first_turn, second_turn = self._turn(first, is_in_type), self._turn(second, is_in_type)
        return (first_turn > second_turn) - (first_turn < second_turn)

    def _turn(self, queued: Queued, is_in_type: bool) -> AgentTurn:
        key = queued.request_id, is_in_type
        if key not in self._turns:  # That of a new agent costs a search.
            self._turns[key] = agents.turn_of(self._state, queued, is_in_type=is_in_type)
        return self._turns[key]

    def _effective_rank(self, queued: Queued) -> tuple[_Urgency, Queued]:
        """Return a request's urgency and itself, or those of a pending preemptor that ranks later."""
        urgency = self._urgency_of(queued)
        ranked = queued
        while preemptor := self._state.queue.requests.get(queued.behind):
            queued = preemptor.queued
            other = self._urgency_of(queued)
            if other < urgency or (
                other == urgency and self._compare_within_urgency(ranked, queued, urgency) < 0
            ):
                urgency = other
                ranked = queued
        return urgency, ranked

    def _urgency_of(self, queued: Queued) -> _Urgency:
        state = self._state
        # Look up by ID, because `queued` may be just one alternative of the request.
        pending = state.queue.requests.get(queued.request_id)
        queue_class = priority_class(state, queued.priority, pending)
        if queue_class == OVERDUE:
            return queue_class, 0, 0
        subpriority = queued.terms.subpriority
        if subpriority and not state.queue.uses_priorities():
            subpriority = 0
        if self._nominal_ranks is None:
            return queue_class, subpriority, 0
        return queue_class, subpriority, -self._nominal_ranks.item(pending.slot if pending else -1)


def priority_class(state: State, priority: int, pending: PendingRequest | None) -> int:
    """Return the class for a priority, including ageing if the request is pending."""
    level = state.queue.buckets.level.item(pending.slot) if pending is not None else 0
    if level and pending and state.rules.bounded_ageing and not state.queue.is_head(pending.queued):
        level = 0
    return min(state.queue.base_class(priority) + level, OVERDUE)


def is_overdue(state: State, pending: PendingRequest) -> bool:
    """Return whether a request is protected from starvation. That needs the rule `overdue_holds`.

    FIFO puts every request in the overdue class, so it must also have waited one interval.
    """
    return (
        state.rules.overdue_holds
        and 0 < state.queue.settings.ageing_ms <= state.now_ms - pending.queued_ms
        and priority_class(state, pending.queued.priority, pending) == OVERDUE
    )


def may_hold(state: State, pending: PendingRequest) -> bool:
    """Return whether a request's plan may wait for any allocations that have no end time."""
    return state.queue.settings.backfill == NO_BACKFILL or is_overdue(state, pending)


def outranks_wait(state: State, queued: Queued, priority: int) -> bool:
    """Return whether a request goes before a waiting migration or reservation of this priority.

    Ageing counts only at equal priority, where an overdue request goes first.
    """
    pending = state.queue.requests.get(queued.request_id)
    if pending is not None and queued.priority == priority:
        return is_overdue(state, pending)
    return queued.priority > priority
