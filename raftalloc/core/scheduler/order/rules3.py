"""Age the new head of a bucket without the rule `bounded_ageing`."""

from collections.abc import Iterator

from raftalloc.core.model.events import (
    Aged,
)
from raftalloc.core.state.queue.buckets import QueueBucket
from raftalloc.core.state.root import State


def age_head(state: State, bucket: QueueBucket) -> Iterator[Aged]:
    """Raise a bucket's new first request to the priority level that its wait has earned.

    Its ageing timer would fire only after later requests had overtaken it.
    """
    head = state.queue.requests[bucket.head]
    level = state.queue.level_at(head, state.now_ms)
    if level > head.level:
        yield Aged(bucket.head, level)
