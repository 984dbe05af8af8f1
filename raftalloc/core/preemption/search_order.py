"""List the requests of a bucket that take part in its victim search.

When a crowd times out, each withdrawal gives the bucket a new head, whose search is due at once. So the
cost of listing must not depend on the number of requests that are about to leave.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.events import Queued
from raftalloc.core.state.queue.buckets import QueueBucket
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.root import State

_WALKED_MAX: Final = 16
"""After skipping this many requests, the rest are checked as arrays."""


def outlasts_grace(state: State, queued: Queued) -> bool:
    """Return whether a request would still be waiting when its victims end."""
    return state.grace_end_ms < queued.deadline_ms


def searchers(state: State, bucket: QueueBucket, limit: int) -> Iterator[PendingRequest]:
    """Yield those of a bucket's first `limit` requests that have a claim or outlast the grace period.

    The events of a search do not reorder a bucket, so the caller may emit them while it iterates.
    """
    requests = state.queue.requests
    claims = state.planned_starts.claims
    if bucket.latest_deadline_ms <= state.grace_end_ms and not has_claims(state, bucket):
        return
    for position, request_id in enumerate(work.counted(islice(bucket.in_order(), limit), 3)):
        pending = requests[request_id]
        if request_id in claims or outlasts_grace(state, pending.queued):
            yield pending
        elif position == _WALKED_MAX and not _has_searcher_within(state, bucket, limit):
            return


def has_claims(state: State, bucket: QueueBucket) -> bool:
    """Return whether any request of a bucket has a claim."""
    claims = state.planned_starts.claims
    work.spend(len(claims) // 20)
    return any(map(bucket.requests.__contains__, claims))


def _has_searcher_within(state: State, bucket: QueueBucket, limit: int) -> bool:
    """Return False if none of a bucket's first `limit` requests takes part."""
    if has_claims(state, bucket) or outlasts_grace(state, state.queue.requests[bucket.head].queued):
        return True
    fields = state.queue.columns.fields()
    work.spend(30 + len(fields.slot) // 100)
    is_member = fields.slot == bucket.slot
    (lasting,) = (is_member & (fields.deadline_ms > state.grace_end_ms)).nonzero()
    if not len(lasting):
        bucket.latest_deadline_ms = state.grace_end_ms
        return False
    # Count the requests ahead of the first that lasts. The order is by turn, and then by arrival.
    keys = [*state.queue.turns.table.take(fields.agent, axis=1), fields.request_id]
    ahead_count = 0
    for key in keys:
        lowest = key[lasting].min()
        lasting = lasting[key[lasting] == lowest]
        ahead_count += int(np.count_nonzero(is_member & (key < lowest)))
        is_member &= key == lowest
    return ahead_count < limit
