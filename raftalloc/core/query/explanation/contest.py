"""A contest is one request and its advised changes, beside what each queue bucket needs."""

from collections.abc import Iterator
from functools import cached_property
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.events import Queued
from raftalloc.core.model.records import Change
from raftalloc.core.placement.demand import Demand
from raftalloc.core.scheduler import feasibility
from raftalloc.core.state.reservations.bookings import peak_amount
from raftalloc.core.state.root import State

FAMILIES_MAX: Final = 64
"""Bucket families whose nodes and providers are checked. The others count as rivals."""

BucketMask = Mask
"""One value for each queue bucket, in the order of `Contest.slots`."""


class Contest:
    """The queue as one request sees it. Arrays have one value for each of `slots`.

    Attributes:
        members: The members that the request needs to start.
        waiting: The waiting members of each bucket, without the request's own.
        needs: The amount for one member of each bucket, by the column of each of the request's kinds.
        is_opaque: The buckets that amounts do not describe: alternatives, gang roles and topology rules.
        all_members: The members of the whole queue, with the request. `all_needs` has their amounts.
    """

    def __init__(
        self, state: State, queued: Queued, demand: Demand, changes: tuple[Change, ...]
    ) -> None:
        self.state = state
        self.queued = queued
        self.demand = demand
        self.changes = changes
        self.members = feasibility.required_members(state, queued)
        self._buckets = buckets = state.queue.buckets
        self.slots = slots = np.flatnonzero(buckets.all_slots())
        work.spend(200 + len(slots) + len(state.queue.requests) // 10)
        waiting = [0] * len(buckets.status)
        for request_id, pending in work.counted(state.queue.requests.items(), 1):
            if request_id != queued.request_id:
                waiting[pending.slot] += pending.remaining
        self.waiting = np.array(waiting, object)[slots]  # Its products may exceed 64 bits.
        totals = demand.totals(self.members)
        self.needs = {
            column: buckets.needs(slots, state.kinds.sums.get(column, [column])).sum(axis=1)
            for column in totals
        }
        self.is_opaque = (buckets.has_alternatives | buckets.has_topology_rules)[slots] > 0
        self.all_members = sum(waiting) + self.members
        self.all_needs: dict[int, int] = {
            column: amount + (self.waiting * self.needs[column]).sum()
            for column, amount in totals.items()
        }

    @cached_property
    def unbooked(self) -> Column:
        """The free matrix, less the peak of the upcoming reservations of the requested kinds."""
        state = self.state
        free = state.fleet.matrix.free
        if not state.reservations.any_upcoming():
            return free
        free = free.copy()
        for name in work.counted(state.reservations.upcoming_suppliers(), 50 * len(self.needs)):
            if (row := state.fleet.row(name)) < 0:
                continue
            booked = state.reservations.bookings.on_row(row)
            is_upcoming = booked.start_ms > 0
            for column in self.needs:
                free[row, column] -= peak_amount(
                    booked.where(is_upcoming & (booked.slot == column))
                )
        return free

    def head(self, position: int) -> Queued:
        return self.state.queue.requests[self._buckets.head.item(self.slots[position])].queued

    def kinds_of(self, scope: int) -> list[int]:
        """Return the columns of all kinds that nodes, or providers, supply."""
        kinds = self.state.kinds
        return [
            each for each in kinds.supplied_columns() if kinds.scope(kinds.names[each]) == scope
        ]

    def needs_any(self, columns: list[int]) -> BucketMask:
        """Select the buckets that may need one of some kinds."""
        parts = [each for column in columns for each in self.state.kinds.sums.get(column, [column])]
        found: BucketMask = self.is_opaque & bool(columns)
        found |= self._buckets.needs(self.slots, parts).any(axis=1)
        return found

    def under_quota(self, row: int) -> BucketMask:
        """Select the buckets that are charged to a quota or to one below it."""
        quotas = self.state.quotas
        numbers, inverse = np.unique(self._buckets.agent_type[self.slots], return_inverse=True)
        names = map(self._buckets.agent_type_name, work.counted(numbers.tolist(), 3))
        is_under = [row in quotas.chain(quotas.charged_row(name)) for name in names]
        return np.array(is_under, np.bool_)[inverse]

    def families(self, among: BucketMask) -> Iterator[tuple[Queued, BucketMask]]:
        """Group buckets by agent type, kinds and choice of suppliers. Yield a request of each group."""
        types = self._buckets.agent_type[self.slots]
        families = self._buckets.shape[self.slots] * (types.max(initial=0) + 1) + types
        among = among & ~self.is_opaque
        positions = np.flatnonzero(among)
        _, first = np.unique(families[positions], return_index=True)
        for position in work.counted(positions[first][:FAMILIES_MAX].tolist(), 50):
            yield self.head(position), among & (families == families[position])
