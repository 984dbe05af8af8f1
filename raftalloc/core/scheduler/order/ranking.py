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

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare import drf
from raftalloc.core.model.commands import CRITICAL, FIFO, NO_BACKFILL
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import KINDS_MAX
from raftalloc.core.state.queue.buckets import SlotMask
from raftalloc.core.state.queue.pending import OVERDUE, PendingRequest
from raftalloc.core.state.quotas.shares import compare_share_paths
from raftalloc.core.state.root import State

SortKey = tuple[int, int, int]
"""`(-class, share rank, request ID)`. The lowest key is served first."""
RANKS_PER_CLASS = 1 << 32
"""Exceeds every rank within a class, so that one integer can hold both."""
_Urgency = tuple[int, int]
"""`(class, subpriority)`. The highest is served first."""
_SELECTED_MAX = 4
"""Slots that `take_in_order` selects one by one before it sorts the rest."""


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
    mask = np.zeros(len(state.queue.buckets.status), np.bool_)
    mask[slots] = True
    classes = slot_classes(state, request_ids)[slots]
    ranks = np.where(classes < OVERDUE, _ranks_in_class(state, mask, slots), 0)
    return ranks - classes * RANKS_PER_CLASS


def _ranks_in_class(state: State, mask: SlotMask, slots: Column) -> Column:
    """Rank `slots`, all of which `mask` selects, by subpriority and then by share."""
    ranks = _share_ranks(state, mask, slots)
    if not state.queue.has_subpriorities():
        return ranks
    # One step of subpriority outweighs any difference in share.
    step = ranks.max(initial=0) + 1
    keys = ranks - state.queue.buckets.subpriority[slots] * step
    _, dense_ranks = np.unique(keys, return_inverse=True)
    return dense_ranks


def _share_ranks(state: State, mask: SlotMask, slots: Column) -> Column:
    """Return the fair-share rank of each of `slots`, all of which `mask` selects."""
    if not state.queue.uses_shares():
        return np.zeros(len(slots), np.int64)
    # Many slots have the same requester, so rank each distinct requester once.
    numbers = requester_numbers(state, mask)[slots]
    counts = np.bincount(numbers)
    distinct = np.flatnonzero(counts)
    requesters = decode_requesters(state, distinct.tolist())
    by_requester = drf.rank_requesters(state, requesters)
    rank_by_number = np.zeros(len(counts), np.int64)
    rank_by_number[distinct] = [by_requester[requester] for requester in requesters]
    return rank_by_number[numbers]


def slot_classes(state: State, request_ids: Column | None = None) -> Column:
    """Return the class of each slot's head, or of `request_ids`. That of an empty slot is arbitrary."""
    buckets = state.queue.buckets
    levels = buckets.level
    if request_ids is not None and state.rules.bounded_ageing:
        # Only a bucket's head is overdue. The requests behind it keep their own priority class.
        levels = levels * (request_ids == buckets.head)
    return _classes(state, buckets.priority, levels)


def _classes(state: State, priorities: Column, levels: Column) -> Column:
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
    return int(tied[request_ids[tied].argmin()]) if len(tied) else -1


def _top_ranked(state: State, slots: SlotMask, request_ids: Column) -> SlotMask:
    """Narrow a non-empty mask to the slots tied for the best class and share."""
    work.spend(20 + len(slots) // 50)
    if state.queue.settings.order == FIFO:
        return slots
    # Unselected slots get class 0, which is below every priority.
    classes = np.where(slots, slot_classes(state, request_ids), 0)
    highest = classes.item(classes.argmax())
    slots = classes == highest
    if highest < OVERDUE and state.queue.has_subpriorities():
        subpriorities = state.queue.buckets.subpriority
        slots &= subpriorities == subpriorities[slots].max()
    if highest < OVERDUE and state.queue.uses_shares():
        slots = _lowest_share_slots(state, slots)
    return slots


def slots_in_order(state: State, count: int) -> Iterator[int]:
    """Yield at least `count` bucket slots (or all) in order. The state must not change.

    This equals repeated calls to `next_slot`, but sorts tied slots together when there are no
    requeued victims.
    """
    buckets = state.queue.buckets
    arrivals = buckets.head if state.rules.screened_buckets else buckets.candidate
    remaining = buckets.all_slots()
    while count > 0 and np.count_nonzero(remaining):
        if buckets.requeued_count:
            slot = next_slot(state, remaining, arrivals)
            remaining[slot] = False
            count -= 1
            yield slot
            continue
        front = _top_ranked(state, remaining, arrivals)
        remaining = remaining & ~front
        tied = np.flatnonzero(front)
        request_ids = arrivals[tied]
        # Sort only the oldest `count + 1` of the tied slots, since no more are needed.
        if len(tied) > count:
            tied = tied[request_ids <= np.sort(request_ids)[count]]
            request_ids = arrivals[tied]
        yield from tied[request_ids.argsort(kind="stable")].tolist()
        count -= len(tied)


def _lowest_share_slots(state: State, slots: SlotMask) -> SlotMask:
    """Narrow a mask to the slots with the lowest share."""
    requesters = requester_numbers(state, slots)
    counts = np.bincount(requesters[slots])
    numbers = counts.nonzero()[0].tolist()
    if len(numbers) == 1:
        return slots
    by_requester = dict(zip(decode_requesters(state, numbers), numbers, strict=True))
    is_lowest = np.zeros(len(counts), np.bool_)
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
        return [decode_requester(state, number) for number in work.counted(numbers, 5)]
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


def _tiers(state: State) -> Column:
    """Combine class and share rank into one number for each row of `Queue.columns`.

    A lower tier goes first, and arrival orders the requests within a tier.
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
    tiers = _ranks_in_class(state, queue.buckets.occupied(), fields.slot)
    # Arrival alone orders the overdue class.
    tiers[classes == OVERDUE] = 0
    # tier = rank - class * RANKS_PER_CLASS, so `divmod` recovers `(-class, rank)`.
    tiers -= classes * RANKS_PER_CLASS
    requeued = fields.request_id[fields.behind > 0].tolist()
    # A preemptor has a lower ID than its requeued victim, so one ascending pass settles chains.
    for request_id in work.counted(sorted(requeued), 1):
        row = rows[request_id]
        # If the preemptor has left the queue, the victim keeps its own tier.
        preemptor_row = rows.get(fields.behind.item(row), row)
        tiers[row] = max(tiers[row], tiers[preemptor_row])
    return tiers


def sort_keys(state: State) -> dict[int, SortKey]:
    """Return every pending request's sort key. O(pending + types log types)."""
    ids = state.queue.columns.fields().request_id.tolist()
    tiers = _tiers(state).tolist()
    return {
        request_id: (*divmod(tier, RANKS_PER_CLASS), request_id)
        for request_id, tier in work.counted(zip(ids, tiers, strict=True), 1)
    }


def requester_key(state: State, queued: Queued) -> drf.Requester:
    """Return the fair-share key. A pending request always ranks by its primary demand."""
    pending = state.queue.requests.get(queued.request_id)
    demand = pending.queued.demand if pending else queued.demand
    return drf.requester_key(state, queued.agent_type, demand)


def ordered_request_ids(state: State) -> list[int]:
    """Return all pending request IDs in service order. O(n log n)."""
    ids = state.queue.columns.fields().request_id
    return list(ids[np.lexsort((ids, _tiers(state)))].tolist())


def position(state: State, request_id: int) -> int:
    """Return a pending request's 1-based position. Vectorized: every queued response needs it."""
    return 1 + int(np.count_nonzero(ahead_of(state, request_id)))


def ahead_of(state: State, request_id: int) -> Mask:
    """Select the rows of `Queue.columns` that rank before a pending request."""
    columns = state.queue.columns
    tiers = _tiers(state)
    is_earlier = columns.fields().request_id < request_id
    own_tier = int(tiers[columns.rows[request_id]])
    ahead: Mask = (tiers < own_tier) | ((tiers == own_tier) & is_earlier)
    return ahead


def is_ahead(state: State, pending: PendingRequest, queued: Queued) -> bool:
    """Return whether `pending` ranks before `queued`, which may be new or pending."""
    return QueueRank(state, queued).is_behind(pending)


class QueueRank:
    """The rank of a new or pending request. Valid only while the state is unchanged."""

    def __init__(self, state: State, queued: Queued) -> None:
        self._state = state
        self._queued = queued
        self._urgency, self._requester = _effective_rank(state, queued)

    def is_behind(self, pending: PendingRequest) -> bool:
        """Return whether this request ranks after `pending`."""
        state = self._state
        if pending.queued.behind:
            other_urgency, other_requester = _effective_rank(state, pending.queued)
        else:
            other_urgency = _urgency(state, pending.queued)
            other_requester = None  # Computed only if the shares decide.
        if other_urgency != self._urgency:
            return other_urgency > self._urgency
        queue_class, _ = self._urgency
        if queue_class < OVERDUE and state.queue.uses_shares():
            other_requester = other_requester or requester_key(state, pending.queued)
            if other_requester != self._requester:
                order = _compare_shares(state, other_requester, self._requester)
                if order:
                    return order < 0
        return pending.queued.request_id < self._queued.request_id


def _compare_shares(state: State, first: drf.Requester, second: drf.Requester) -> int:
    """Return a negative number if `first` has the lower share, and 0 for a tie."""
    return compare_share_paths(drf.share_levels(state, first), drf.share_levels(state, second))


def _effective_rank(state: State, queued: Queued) -> tuple[_Urgency, drf.Requester]:
    """Return the urgency and fair-share key, or the preemptor's if those rank later."""
    urgency = _urgency(state, queued)
    requester = requester_key(state, queued)
    while preemptor := state.queue.requests.get(queued.behind):
        queued = preemptor.queued
        preemptor_urgency = _urgency(state, queued)
        preemptor_key = requester_key(state, queued)
        # Shares are compared even where they do not order the queue. That is harmless: they select
        # only `requester`, which `QueueRank.is_behind` then ignores.
        has_lower_share = _compare_shares(state, requester, preemptor_key) < 0
        if preemptor_urgency < urgency or (preemptor_urgency == urgency and has_lower_share):
            urgency = preemptor_urgency
            requester = preemptor_key
    return urgency, requester


def _urgency(state: State, queued: Queued) -> _Urgency:
    """Return a request's class and its subpriority."""
    # Look up by ID, because `queued` may be just one alternative of the request.
    pending = state.queue.requests.get(queued.request_id)
    queue_class = priority_class(state, queued.priority, pending)
    subpriority = queued.terms.subpriority
    if subpriority and queue_class < OVERDUE and state.queue.uses_priorities():
        return queue_class, subpriority
    return queue_class, 0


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
