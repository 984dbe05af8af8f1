"""Tell in a few comparisons that a release helps no queue bucket, so that it needs no admission pass.

This bounds the wake-ups in `candidates`, from a summary that lasts until some bucket's blocker changes.
"""

from functools import cached_property

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.state.queue.buckets import CAPACITY, PROVIDER, QUOTA_KEPT, UNKNOWN, QueueBuckets
from raftalloc.core.state.root import State

_KIND_SETS_MAX = 8
"""If more sets of kinds wait for capacity, the admission pass compares them faster."""


class Blockers:
    """A summary of the recorded blockers."""

    def __init__(self, buckets: QueueBuckets) -> None:
        work.spend(5 + len(buckets.status) // 200)
        self.buckets = buckets
        self._version = buckets.blocker_version
        self.counts: list[int] = np.bincount(buckets.status, minlength=QUOTA_KEPT + 1).tolist()

    def describes(self, buckets: QueueBuckets) -> bool:
        return buckets is self.buckets and buckets.blocker_version == self._version

    @cached_property
    def quota_rows(self) -> dict[int, None]:
        """The quotas that block some bucket."""
        rows = self.buckets.quota_row
        work.spend(5 + len(rows) // 50)
        return dict.fromkeys(rows[rows >= 0].tolist())

    @cached_property
    def least_needs(self) -> list[list[tuple[int, int]]]:
        """For each set of kinds that waits for capacity, the least that a bucket needs of a node, by column."""
        buckets = self.buckets
        (slots,) = (buckets.status == CAPACITY).nonzero()
        work.spend(10 + len(slots) // 20)
        kind_sets = buckets.kind_set[slots]
        distinct = dict.fromkeys(kind_sets.tolist())
        if len(distinct) > _KIND_SETS_MAX:
            return [[]]
        kinds = buckets.node_kinds()
        least_needs = []
        for kind_set in distinct:
            needs = buckets.node_needs_of(slots[kind_sets == kind_set], kinds)
            least = np.minimum.reduce(needs, axis=1).tolist()
            least_needs.append([pair for pair in zip(kinds, least, strict=True) if pair[1]])
        return least_needs

    @cached_property
    def least_provider_needs(self) -> list[tuple[int, int]]:
        """For each kind that a bucket may lack of providers, the least that one needs, by column."""
        needs = self.buckets.provider_needs(self._lacking_room)
        work.spend(10 + needs.size // 200)
        columns = needs.any(axis=0).nonzero()[0].tolist()
        return [(each, int(needs[needs[:, each] > 0, each].min())) for each in columns]

    @cached_property
    def awaits_with_alternatives(self) -> bool:
        return bool(np.count_nonzero(self.buckets.has_alternatives[self._lacking_room]))

    @cached_property
    def _lacking_room(self) -> Column:
        status = self.buckets.status
        work.spend(5 + len(status) // 200)
        rows: Column = ((status == PROVIDER) | (status == CAPACITY)).nonzero()[0]
        return rows


def may_wake_bucket(state: State) -> bool:
    """Return False if no bucket that `Candidates` would select can start. Requires the rule `total_order`."""
    freed = state.freed
    if freed.everything:
        return True
    blockers = current_blockers(state)
    if blockers.counts[UNKNOWN] or (freed.plans and blockers.counts[QUOTA_KEPT]):
        return True
    for row in work.counted(freed.rows, 2):
        if _may_serve(state, blockers, row):
            return True
    return not blockers.quota_rows.keys().isdisjoint(freed.quotas)


def current_blockers(state: State) -> Blockers:
    buckets = state.queue.buckets
    known = state.caches.blockers
    if not (isinstance(known, Blockers) and known.describes(buckets)):
        known = state.caches.blockers = Blockers(buckets)
    return known


def _may_serve(state: State, blockers: Blockers, row: int) -> bool:
    """Return whether a freed node or provider may have what some bucket lacks."""
    matrix = state.fleet.matrix
    if not state.fleet.is_node.item(row):
        if blockers.awaits_with_alternatives:  # The recorded needs do not cover those.
            woken = blockers.buckets.unblocked_by_provider(matrix.capacity[row])
            return bool(np.count_nonzero(woken))
        needs = blockers.least_provider_needs
        return any(matrix.free.item(row, column) >= amount for column, amount in needs)
    for needs in blockers.least_needs if blockers.counts[CAPACITY] else ():
        for column, amount in needs:
            if matrix.free.item(row, column) < amount:
                break
        else:
            return True
    return False
