"""Put queue buckets in the queue order (`state.queue.order`), for admission and backfill.

A bucket ranks as the request to try next: its head, unless `cursors` has moved on.
Its *own rank* ignores that a requeued victim follows its preemptor (`victims`).
"""

from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare import nominal
from raftalloc.core.fairshare.hierarchy import is_flat
from raftalloc.core.scheduler.order import listing, victims
from raftalloc.core.scheduler.order.classes import aged_classes, slot_classes
from raftalloc.core.scheduler.order.rows import RequestRows, dense_ranks, sort_rows
from raftalloc.core.state.queue.buckets import SlotMask
from raftalloc.core.state.queue.order import KEYS
from raftalloc.core.state.queue.pending import OVERDUE
from raftalloc.core.state.root import State

SELECTED_MAX = 4
"""Slots that `take_in_order` selects one by one before it sorts the rest."""


def take_in_order(state: State, slots: SlotMask) -> Iterator[int]:
    """Yield the selected slots in the order of their candidates, in O(n log n) overall.

    The caller clears each slot that it is given, and may clear others. The order must not change.
    """
    request_ids = state.queue.buckets.candidate
    # The caller stops at its first grant, so selecting a few slots often saves the sort.
    for _ in range(SELECTED_MAX):
        if (slot := best_slot(state, slots, request_ids)) < 0:
            return
        if victims.follows_preemptor(state, request_ids.item(slot)):
            break
        yield slot
    yield from filter(slots.item, sort_slots(state, slots, request_ids).tolist())


def sort_slots(state: State, slots: SlotMask, request_ids: Column) -> Column:
    """Return the selected slots in order. `request_ids` has the request by which each is ranked."""
    (selected,) = slots.nonzero()
    if len(selected) <= 1:
        return selected
    ids = request_ids[selected]
    if state.queue.buckets.requeued_count:
        keys = listing.keys_of(state, ids)
    else:
        classes = slot_classes(state, request_ids)[selected]
        keys = RequestRows(state, selected, ids).columns_with_class(classes)
    return selected[sort_rows(*keys, ids)]


def heads_in_order(state: State, slots: SlotMask) -> Iterator[int]:
    """Yield and clear the selected slots, by the own ranks of their heads. The caller may clear others."""
    while np.count_nonzero(slots):
        ordered = sort_top_class(state, slots, state.queue.buckets.head)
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
    classes = _request_classes(state, slots, request_ids)
    return dense_ranks(*RequestRows(state, slots, request_ids).columns_with_class(classes))


def request_places(state: State, slots: Column, request_ids: Column) -> Column:
    """Number requests by `request_tiers` and then by arrival. One that repeats gets rising numbers."""
    return _places(
        RequestRows(state, slots, request_ids), _request_classes(state, slots, request_ids)
    )


def places_across(state: State, slots: Column, request_ids: Column, split: int) -> Column:
    """Return `request_places` that only compare the requests before index `split` with the rest."""
    classes = _request_classes(state, slots, request_ids)
    rest_by_class = np.bincount(classes[split:], minlength=OVERDUE + 1)
    if not np.count_nonzero(rest_by_class[classes[:split]]):
        return -classes  # The two sides have no class in common, so no share is needed.
    return _places(RequestRows(state, slots, request_ids), classes)


def _places(rows: RequestRows, classes: Column) -> Column:
    places = np.empty(len(classes), np.int64)
    places[sort_rows(*rows.columns_with_class(classes), rows.request_ids)] = np.arange(len(classes))
    return places


def _request_classes(state: State, slots: Column, request_ids: Column) -> Column:
    buckets = state.queue.buckets
    levels = buckets.level[slots]
    if state.queue.turns.waiting and np.count_nonzero(levels):
        levels *= request_ids == buckets.head[slots]
    return aged_classes(state, buckets.priority[slots], levels)


def leads(state: State, slot: int, others: SlotMask) -> bool:
    """Return whether a bucket's head ranks before those of some other buckets, by their own ranks."""
    slots = others.copy()
    slots[slot] = True
    head_ids = state.queue.buckets.head
    top_class, tied = _top_class(state, slots, head_ids)
    return slot in tied.slots and _first_of_class(top_class, tied) == slot


def has_one_rank(state: State) -> bool:
    """Return whether no change of usage can reorder the pending requests, because they share one rank."""
    queue = state.queue
    return (
        len(queue.turns.waiting) <= 1
        and queue.buckets.agent_type_count() <= 1
        and is_flat(state)
        and not nominal.ranks_by_nominal(state)
    )


def best_slot(state: State, slots: SlotMask, request_ids: Column) -> int:
    """Return the first slot by its own rank, or -1."""
    if (count := np.count_nonzero(slots)) <= 1:
        return int(slots.argmax()) if count else -1
    return _first_of_class(*_top_class(state, slots, request_ids))


def _first_of_class(top_class: int, tied: RequestRows) -> int:
    """Return the slot of the first request. Each key only has to break the remaining ties."""
    tied.seeks_first = True
    for key in KEYS:
        if top_class == OVERDUE or len(tied.slots) == 1:
            break
        if (column := key(tied)) is not None:
            tied.keep(column == column[column.argmin()])
    return int(tied.slots[tied.request_ids.argmin()])


def sort_top_class(state: State, slots: SlotMask, request_ids: Column) -> Column:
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
