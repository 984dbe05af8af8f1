"""Put queue buckets in the queue order (`state.queue.order`), for admission and backfill.

A bucket ranks as the request to try next: its head, unless `cursors` has moved on.

A requeued victim never ranks ahead of its pending preemptor (`Queued.behind`), or it would take
back the capacity that it has just freed.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare import nominal
from raftalloc.core.fairshare.hierarchy import is_flat
from raftalloc.core.scheduler.order.classes import aged_classes, slot_classes
from raftalloc.core.scheduler.order.pairs import is_ahead
from raftalloc.core.scheduler.order.rows import RequestRows, dense_ranks, sort_rows
from raftalloc.core.state.queue.buckets import SlotMask
from raftalloc.core.state.queue.order import KEYS
from raftalloc.core.state.queue.pending import OVERDUE
from raftalloc.core.state.root import State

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
    for slot in list(_sorted_slots(state, slots.copy(), request_ids)):
        # The sort ignores that a victim follows its preemptor. At a victim, `next_slot` therefore chooses,
        # and may choose other slots first. The caller clears each, so the victim's turn comes eventually.
        while slots[slot]:
            if _follows_preemptor(state, request_ids.item(slot)):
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


def heads_in_order(state: State, slots: SlotMask) -> Iterator[int]:
    """Yield and clear the selected slots, by the own ranks of their heads. The caller may clear others."""
    while np.count_nonzero(slots):
        ordered = _sort_top_class(state, slots, state.queue.buckets.head)
        while len(ordered):
            slots[ordered[0]] = False
            yield ordered.item(0)
            work.spend(len(ordered) // 200)
            ordered = ordered[slots[ordered]]


def request_tiers(state: State, slots: Column, request_ids: Column) -> Column:
    """Rank one request in each of `slots`, which may repeat. The lowest tier goes first, then the oldest.

    Tiers compare only with each other, and ignore that a victim follows its preemptor. Unless agents
    take turns, every request gets the tier of its bucket's head.
    """
    buckets = state.queue.buckets
    levels = buckets.level[slots]
    if state.queue.turns.waiting:
        levels *= request_ids == buckets.head[slots]
    classes = aged_classes(state, buckets.priority[slots], levels)
    return dense_ranks(*RequestRows(state, slots, request_ids).columns_with_class(classes))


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


def _follows_preemptor(state: State, request_id: int) -> bool:
    """Return whether a request is a requeued victim whose preemptor is still pending."""
    requests = state.queue.requests
    return requests[request_id].queued.behind in requests


def _best_slot(state: State, slots: SlotMask, request_ids: Column) -> int:
    """Return the first slot by its own rank, or -1. Each key only has to break the remaining ties."""
    if (count := np.count_nonzero(slots)) <= 1:
        return int(slots.argmax()) if count else -1
    top_class, tied = _top_class(state, slots, request_ids)
    tied.seeks_first = True
    for key in KEYS:
        if top_class == OVERDUE or len(tied.slots) == 1:
            break
        if (column := key(tied)) is not None:
            tied.keep(column == column[column.argmin()])
    return int(tied.slots[tied.request_ids.argmin()])


def _sorted_slots(state: State, slots: SlotMask, request_ids: Column) -> Iterator[int]:
    """Yield and clear the selected slots, by their own ranks. Each class is sorted once it is reached."""
    while np.count_nonzero(slots):
        ordered = _sort_top_class(state, slots, request_ids)
        slots[ordered] = False
        yield from ordered.tolist()


def _sort_top_class(state: State, slots: SlotMask, request_ids: Column) -> Column:
    """Return the slots of the best class in a non-empty mask, in order."""
    top_class, rows = _top_class(state, slots, request_ids)
    if len(rows.slots) == 1:
        return rows.slots
    columns = rows.columns() if top_class < OVERDUE else []
    return rows.slots[sort_rows(*columns, rows.request_ids)]


def _top_class(state: State, slots: SlotMask, request_ids: Column) -> tuple[int, RequestRows]:
    """Return the best class in a non-empty mask, and its requests."""
    work.spend(20 + len(slots) // 50)
    # Unselected slots get class 0, which is below every priority.
    classes = slot_classes(state, request_ids) * slots
    top_class = classes.item(classes.argmax())
    (selected,) = (classes == top_class).nonzero()
    return top_class, RequestRows(state, selected, request_ids[selected])
