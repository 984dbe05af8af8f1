"""Derived data that only saves work. `evolve.invalidation` keeps it current.

A restored replica starts with empty caches and retries every pending request. It must decide like one
that never stopped, so a stale entry or a missed wake-up makes replicas diverge.

An *entry* is a log entry. An *admission pass* tries to start the pending requests that some change may
have unblocked. A *plan* is a planned start, which keeps capacity for a pending request. A *bucket* holds
alike pending requests, and records the *blocker* that they wait for. Dictionaries with None values serve
as sets with a deterministic order.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftalloc.core.columnar.columns import Column
from raftalloc.core.state.quotas.shares import ShareCache
from raftalloc.core.state.reservations.spare_capacity import SpareCapacity

if TYPE_CHECKING:
    from raftalloc.core.placement.demand import Demand
    from raftalloc.core.placement.fragmentation import FragmentationModel
    from raftalloc.core.placement.pools import NodeTemplates

RowCache = dict[tuple[int, bool], tuple[Column, Column]]
"""A fleet row's projected (free capacity, free GPU units) at future times.

The key is the time, and whether allocations with a preemption notice count as ended. The projections
for the starts of reservations are kept in `Caches.spare` instead.

Allocation starts and ends update it in place. Other changes to the row, including its reservations
and planned starts, clear it.
"""


@dataclass(slots=True)
class FreedResources:
    """Changes since the last admission pass that may unblock pending requests.

    Attributes:
        everything: Retry all requests. It starts as true, for a restored replica.
        rows: Fleet rows that gained free capacity.
        quotas: Quota rows that gained headroom.
        granted: An allocation started while requests with spread or affinity rules were pending. It
            frees nothing, but changes the counts that those rules test.
        plans: A planned start was dropped or may have lost rank, which can free the quota it kept.
        next_entry: Set `everything` when the next entry begins. See `invalidation.wake_all_soon`.
        is_entry_start: The first admission pass of this entry has yet to finish. A replica restored just
            before the entry retries every request in that pass, so older rules time some retries by it.
        previous_entry_ms: The cluster time before this entry, to tell what the clock alone has changed.
    """

    everything: bool = True
    rows: dict[int, None] = field(default_factory=dict)
    quotas: dict[int, None] = field(default_factory=dict)
    granted: bool = False
    plans: bool = False
    next_entry: bool = False
    is_entry_start: bool = False
    previous_entry_ms: int = 0

    def any(self) -> bool:
        """Return whether an admission pass is needed."""
        return self.everything or self.granted or self.plans or bool(self.rows or self.quotas)

    def retry_unknown_only(self) -> None:
        """Request an admission pass over only the queue buckets that have no recorded blocker."""
        self.clear()
        self.granted = True  # This flag starts a pass without reporting any freed capacity.

    def clear(self) -> None:
        """Forget the changes that a pass has handled. The fields about entries remain."""
        self.everything = self.granted = self.plans = False
        self.rows.clear()
        self.quotas.clear()


@dataclass(slots=True)
class Caches:
    """Results that the scheduler reuses.

    Attributes:
        demands: Compiled demands. The key holds every input.
        member_counts: How many allocations of a demand an empty fleet could hold.
        node_templates: The machines that elastic pools could order.
        fragmentation: The model of the placement policies that avoid stranded capacity.
        timelines: Projected free capacity by fleet row.
        spare: The capacity left at each reservation's start.
        shares: The fair shares of quotas.
        released: The last (key, free capacity, free GPU units) that `placement.timeline` computed for a
            fleet without certain allocations.
        unplannable: IDs of requests that would not fit even after every known end of an allocation.
        new_plans: IDs of requests that got a plan in this entry. The next entry checks those plans again,
            as a restored replica would.
        backfill_key: The queue order for which every request that backfill must not delay had a plan.
        weights_version: The fleet version for which the `best_fit` weights were checked, or -1 to force
            a check.
    """

    demands: dict[Hashable, Demand] = field(default_factory=dict)
    member_counts: dict[Hashable, int] = field(default_factory=dict)
    node_templates: NodeTemplates | None = None
    fragmentation: FragmentationModel | None = None
    timelines: dict[int, RowCache] = field(default_factory=dict)
    spare: SpareCapacity = field(default_factory=SpareCapacity)
    released: tuple[Hashable, Column, Column] | None = None
    shares: ShareCache = field(default_factory=ShareCache)
    unplannable: dict[int, None] = field(default_factory=dict)
    new_plans: dict[int, None] = field(default_factory=dict)
    backfill_key: tuple[object, ...] | None = None
    weights_version: int = 0
