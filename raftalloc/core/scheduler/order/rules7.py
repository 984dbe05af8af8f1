"""Order queue buckets without the rule `total_order`: a requeued victim is compared only with the next one."""

from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.scheduler.order.pairs import is_ahead
from raftalloc.core.scheduler.order.ranking import SELECTED_MAX, best_slot, sort_top_class
from raftalloc.core.scheduler.order.victims import follows_preemptor
from raftalloc.core.state.queue.buckets import SlotMask
from raftalloc.core.state.root import State


def next_slot(state: State, slots: SlotMask, request_ids: Column) -> int:
    """Return the slot to serve next, or -1. O(buckets + agent types in the top class).

    `request_ids` has the request by which each bucket is ranked.
    """
    requests = state.queue.requests
    slot = best_slot(state, slots, request_ids)
    while slot >= 0 and follows_preemptor(state, request_ids.item(slot)):
        # A requeued victim follows its preemptor, regardless of its own class and share.
        rest = slots.copy()
        rest[slot] = False
        other = best_slot(state, rest, request_ids)
        if other < 0:
            break
        victim = requests[request_ids.item(slot)].queued
        if not is_ahead(state, requests[request_ids.item(other)], victim):
            break
        slots = rest
        slot = other
    return slot


def take_in_order(state: State, slots: SlotMask) -> Iterator[int]:
    """Yield `next_slot` until the mask is empty, in O(n log n) overall.

    The caller clears each slot that it is given, and may clear others. The order must not change.
    """
    request_ids = state.queue.buckets.candidate
    # The caller stops at its first grant, so selecting a few slots often saves the sort.
    for _ in range(SELECTED_MAX):
        if (slot := next_slot(state, slots, request_ids)) < 0:
            return
        yield slot
    for slot in list(_sorted_slots(state, slots.copy(), request_ids)):
        # The sort ignores that a victim follows its preemptor. At a victim, `next_slot` therefore chooses,
        # and may choose other slots first. The caller clears each, so the victim's turn comes eventually.
        while slots[slot]:
            if follows_preemptor(state, request_ids.item(slot)):
                yield next_slot(state, slots, request_ids)
            else:
                yield slot


def slots_in_order(state: State) -> Iterator[int]:
    """Yield the slots that can get plans, as repeated calls to `next_slot` would. The state must not change."""
    buckets = state.queue.buckets
    request_ids = buckets.head if state.rules.screened_buckets else buckets.candidate
    remaining = buckets.plannable_slots()
    if not buckets.requeued_count:
        yield from _sorted_slots(state, remaining, request_ids)
        return
    while (slot := next_slot(state, remaining, request_ids)) >= 0:
        remaining[slot] = False
        yield slot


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


def _sorted_slots(state: State, slots: SlotMask, request_ids: Column) -> Iterator[int]:
    """Yield and clear the selected slots, by their own ranks. Each class is sorted once it is reached."""
    while np.count_nonzero(slots):
        ordered = sort_top_class(state, slots, request_ids)
        slots[ordered] = False
        yield from ordered.tolist()
