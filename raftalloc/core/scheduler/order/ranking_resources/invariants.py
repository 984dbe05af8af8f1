"""Check the cached ranking resources against ones that are computed afresh."""

from collections.abc import Iterator
from copy import copy
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.scheduler.order.ranking_resources import index as resource_index
from raftalloc.core.state.quotas.shares import ShareCache
from raftalloc.core.state.root import State


def check_ranking_resources(state: State) -> Iterator[str]:
    if not (resource_index.cached(state) and resource_index.may_exist(state)):
        return
    kept = resource_index.current(state)
    restored = copy(state)
    restored.caches = replace(state.caches, shares=ShareCache(), ranking_resources=None)
    fresh = resource_index.current(restored)
    for bucket in work.counted(state.queue.buckets.by_key.values(), 20):
        row = state.quotas.charged_row(state.queue.requests[bucket.head].queued.agent_type)
        kept_shares, fresh_shares = (
            sorted((each.units.kind, each.share(state, row)) for each in index.of_slot(bucket.slot))
            for index in (kept, fresh)
        )
        if kept_shares != fresh_shares:
            yield f"request {bucket.head} has stale ranking resources"
