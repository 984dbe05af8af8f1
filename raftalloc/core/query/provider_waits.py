"""Count the requests that wait for each provider, cheaply enough for every scrape of the metrics."""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.quantities import PROVIDER
from raftalloc.core.query.shortages import (
    BUCKETS_MAX,
    Waiters,
    bucket_head,
    count_waiters,
    short_providers,
)
from raftalloc.core.state.queue.buckets import DRAW
from raftalloc.core.state.root import State


def provider_waiters(state: State) -> dict[tuple[int, str], Waiters]:
    """Return the requests by provider row and kind. One that may use several counts for each."""
    if not (state.queue.requests and state.fleet.providers()):
        return {}
    examples = _example_slots(state)[state.queue.columns.fields().slot]
    groups = count_waiters(state, examples, examples >= 0)
    found: dict[tuple[int, str], Waiters] = {}
    for slot in sorted(groups, key=lambda each: groups[each].oldest_ms)[:BUCKETS_MAX]:
        shortages = short_providers(state, bucket_head(state, slot))
        keys = ((row, each.kind) for each in shortages for row in each.supplier_rows.tolist())
        for key in work.counted(dict.fromkeys(keys), 2):
            found[key] = groups[slot].plus(found.get(key, Waiters()))
    return found


def _example_slots(state: State) -> Column:
    """Map each bucket to the first that needs the same from providers, or to -1 if it needs nothing."""
    buckets = state.queue.buckets
    slots = np.flatnonzero(np.bincount(state.queue.columns.fields().slot))
    columns = [column for column, scope in enumerate(state.kinds.scopes) if scope == PROVIDER]
    needs = buckets.needs(slots, columns)
    # Amounts do not describe the needs of alternatives, gang roles and draws.
    is_opaque = (buckets.has_alternatives[slots] > 0) | (buckets.status[slots] == DRAW)
    traits = buckets.selector[slots], buckets.agent_type[slots], buckets.members[slots]
    forms = np.column_stack((needs, *traits, np.where(is_opaque, slots, -1)))
    examples = np.full(len(buckets.status), -1)
    first: dict[bytes, int] = {}
    for position in work.counted(np.flatnonzero(needs.any(axis=1) | is_opaque).tolist(), 1):
        slot = slots.item(position)
        examples[slot] = first.setdefault(forms[position].tobytes(), slot)
    return examples
