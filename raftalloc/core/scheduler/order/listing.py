"""Put all pending requests in the queue order."""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.events import Queued
from raftalloc.core.scheduler.order import victims
from raftalloc.core.scheduler.order.classes import aged_classes
from raftalloc.core.scheduler.order.rows import RequestRows, sort_rows
from raftalloc.core.state.root import State


def ordered_request_ids(state: State) -> list[int]:
    """Return all pending request IDs in service order. O(n log n)."""
    return list(classes_in_order(state))


def classes_in_order(state: State) -> dict[int, int]:
    """Return the class of each pending request by its ID, in service order."""
    request_ids = state.queue.columns.fields().request_id
    keys = _request_keys(state)
    order = sort_rows(*keys, request_ids)
    classes = -keys[0]
    return dict(zip(request_ids[order].tolist(), classes[order].tolist(), strict=True))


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


def keys_of(state: State, request_ids: Column) -> list[Column]:
    """Return every key but arrival for some pending requests, the most significant first."""
    rows = np.array(list(map(state.queue.columns.rows.__getitem__, request_ids.tolist())))
    return [key[rows] for key in _request_keys(state)]


def _request_keys(state: State) -> list[Column]:
    """Return every key but arrival, for the rows of `Queue.columns`. The first is the negated class."""
    queue = state.queue
    fields = queue.columns.fields()
    work.spend(50 + len(fields.slot) // 50)
    levels = fields.level
    if state.rules.bounded_ageing:
        levels = levels * (fields.request_id == queue.buckets.head[fields.slot])
    elif queue.settings.ageing_ms:
        # Only heads get `Aged` events. Show the level that each request will have once it is a head.
        levels = np.maximum(levels, (state.now_ms - fields.queued_ms) // queue.settings.ageing_ms)
    classes = aged_classes(state, queue.buckets.priority[fields.slot], levels)
    keys = RequestRows(state, fields.slot, fields.request_id, fields.agent).columns_with_class(
        classes
    )
    return _follow_preemptors(state, keys) if queue.buckets.requeued_count else keys


def _follow_preemptors(state: State, keys: list[Column]) -> list[Column]:
    """Give each requeued victim the keys of its pending preemptor, if that ranks later."""
    queue = state.queue
    fields = queue.columns.fields()
    rows = queue.columns.rows

    def precedes(first: Queued, second: Queued) -> bool:
        first_row, second_row = rows[first.request_id], rows[second.request_id]
        return [key.item(first_row) for key in keys] < [key.item(second_row) for key in keys]

    sources = np.arange(len(fields.slot))
    for request_id in work.counted(fields.request_id[fields.behind > 0].tolist(), 3):
        ranked = victims.ranked_as(state, queue.requests[request_id].queued, precedes)
        sources[rows[request_id]] = rows[ranked.request_id]
    return [key[sources] for key in keys]
