"""Keep the fast path from overtaking pending requests or missing a chance to start them.

The queue is rarely empty, but most commands do not affect it. The kernel stops only before those
that might, and the slow path decides them. It also stops before a grant that needs a reserved
provider, and before a release that might place a reservation at risk.

    queue_allows_fast_path    whether a run may start at all
    count_before_overtaking   how many commands can run before backfill must plan a start
    build_queue_guard         the conditions that the kernel checks per command

Under fair sharing every grant changes the queue order. However, shares are monotonic in usage at
every level of the quota tree. If A's share after all of a run's grants is below B's after all of
its releases, then A ranks ahead of B throughout the run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from copy import copy
from functools import cached_property
from itertools import tee
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare import drf
from raftalloc.core.fastpath import plan_guard
from raftalloc.core.fastpath.commit import Run
from raftalloc.core.fastpath.kernel_arrays import (
    EMPTY_GUARD,
    NO_PLANNED_NODES,
    PlannedNodes,
    QueueGuard,
)
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import FLEET_AMOUNT_MAX
from raftalloc.core.placement import timeline
from raftalloc.core.placement.at_risk import awaited_rows
from raftalloc.core.scheduler import backfill, ordering
from raftalloc.core.state import queue_buckets
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.queue import OVERDUE
from raftalloc.core.state.root import State
from raftalloc.core.state.shares import ShareCache, compare_share_paths

BUCKETS_MAX: Final = 512
"""Maximum queue buckets blocked on capacity. Every release is checked against each."""
PLANNED_NODES_MAX: Final = 64
"""Maximum nodes with planned starts. Every grant checks each."""


def queue_allows_fast_path(state: State) -> bool:
    """Return whether the queue permits a fast-path run. Call this after `settle`.

    It does not if freed capacity may still admit a request, if a pending request depends on the
    placement of others or holds capacity freed by its victims, or if a release might let one
    request overtake another's planned start.
    """
    queue, plans = state.queue, state.planned_starts
    if len(_planned_rows(state)) > PLANNED_NODES_MAX:
        return False
    if not queue.requests:
        return not plans.by_id
    return not (
        state.freed.any()
        or plans.held
        or queue.buckets.topology_request_count
        or np.count_nonzero(queue.buckets.status == queue_buckets.CAPACITY) > BUCKETS_MAX
        or plan_guard.pending_may_need_planned_quota(state)
        or _pending_fits_planned_capacity(state)
    )


def _pending_fits_planned_capacity(state: State) -> bool:
    """Return whether a pending request would fit on capacity planned for another.

    Any change in shares could then reorder the two. A newly queued request did not fit elsewhere,
    and cannot until something is released.
    """
    if not state.planned_starts.by_id:
        return False
    buckets, fleet, requests = state.queue.buckets, state.fleet, state.queue.requests
    for slot in np.flatnonzero(buckets.unknown()).tolist():
        if not requests[buckets.at(slot).head].queued.terms.is_simple:
            return True  # Its placement spec may let it fit in another way.
    for row in _planned_rows(state):
        if not fleet.is_node[row]:
            found = buckets.unblocked_by_provider(fleet.matrix.capacity[row]) | buckets.unknown()
        else:
            found = buckets.filter_fitting(
                fleet.matrix.free[row],
                (buckets.status == queue_buckets.CAPACITY) | buckets.unknown(),
            )
        if found.any():
            return True
    return False


def _planned_rows(state: State) -> list[int]:
    """Return the rows of nodes and providers with a planned start."""
    if not state.planned_starts.by_id:
        return []
    names = {name: None for each in state.planned_starts.by_id.values() for name in each.amounts}
    return [row for row in map(state.fleet.row, names) if row >= 0]


def unplanned_nodes(state: State) -> Mask:
    """Return a new mask of the nodes that have no planned start."""
    mask = state.fleet.is_node.copy()
    mask[_planned_rows(state)] = False
    return mask


def build_queue_guard(state: State, run: Run) -> QueueGuard:
    """Build the kernel's stop conditions. Requires `queue_allows_fast_path`."""
    if not (state.queue.requests or state.reservations.by_id):
        return EMPTY_GUARD
    buckets, fleet, no_grant = state.queue.buckets, state.fleet, contended_providers(state)
    no_release = awaited_rows(state).copy()
    blocking_quotas = np.zeros(len(state.quotas.parents), np.bool_)
    if not state.queue.requests:
        return EMPTY_GUARD._replace(
            no_grant=no_grant, no_release=no_release, blocking_quotas=blocking_quotas
        )
    for row in fleet.providers():
        no_release[row] |= (
            no_grant[row] or buckets.unblocked_by_provider(fleet.matrix.capacity[row]).any()
        )
    blocking_quotas[buckets.quota_row[buckets.status == queue_buckets.QUOTA]] = True
    blocking_quotas[plan_guard.awaited_quotas(state)] = True
    kinds, needs = buckets.capacity_blocked_demands()
    return QueueGuard(
        no_grant,
        no_release,
        blocking_quotas,
        kinds,
        needs,
        bool(buckets.unknown().any()),
        backfill.lacks_end_times(state),
        bool(state.unplannable),
        _build_planned_nodes(state, run),
    )


def contended_providers(state: State) -> Mask:
    """Return a mask of reserved providers and of providers that share a kind with them.

    The best fit among those depends on time, which the kernel does not model.
    """
    fleet, capacity = state.fleet, state.fleet.matrix.capacity
    no_grant, providers = np.zeros(len(fleet.ids), np.bool_), list(fleet.providers())
    rows = [row for row in _planned_rows(state) if not fleet.is_node[row]]
    rows += [row for row in providers if state.reservations.any_upcoming_on(fleet.ids[row])]
    if rows:
        no_grant[providers] = capacity[providers][:, capacity[rows].any(axis=0)].any(axis=1)
        no_grant[rows] = True
    return no_grant


def _build_planned_nodes(state: State, run: Run) -> PlannedNodes:
    """Compute each planned node's spare capacity at every planned or reserved start time."""
    fleet = state.fleet
    nodes = [row for row in _planned_rows(state) if fleet.is_node[row] and fleet.is_ready[row]]
    if not nodes:
        return NO_PLANNED_NODES
    first_start, starts, spare, spare_devices = [0], [], [], []
    for row in nodes:
        node_plans = state.planned_starts.on_supplier(fleet.ids[row])
        reservation_starts = [
            window.event.start_ms for window in state.reservations.upcoming_on(fleet.ids[row])
        ]
        for start_ms in dict.fromkeys(
            reservation_starts + [plan.event.start_ms for plan in node_plans]
        ):
            free, devices = map(np.copy, timeline.project_row_cached(state, row, start_ms))
            for plan in node_plans:
                if plan.is_active(start_ms):
                    for kind, amount in plan.amounts[fleet.ids[row]].items():
                        free[state.kinds.column(kind)] -= amount
                    for device, units in plan.devices.get(fleet.ids[row], {}).items():
                        devices[device] -= units
            starts.append(start_ms)
            spare.append(free)
            spare_devices.append(devices)
        first_start.append(len(starts))
    return PlannedNodes(
        np.array(nodes),
        ranks_behind_planned(state, run),
        np.zeros(len(nodes), np.bool_),
        np.array(first_start),
        np.array(starts),
        np.zeros(len(starts), np.bool_),
        np.array(spare),
        np.array(spare_devices),
    )


def count_before_overtaking(state: State, run: Run) -> int:
    """Count the commands before the first that might take planned quota or require a new plan."""
    grants = np.flatnonzero(~run.is_release)
    if not state.queue.requests or not len(grants):
        return len(run.is_release)
    order, contested = _OrderBounds(state, run), plan_guard.contested_quotas(state, run)
    keys, firsts = np.unique(run.inputs.quotas * OVERDUE + run.inputs.priority, return_index=True)
    # Heads are listed lazily, because the first one often stops the first grant.
    (heads,) = tee(backfill.unplanned_heads(state), 1)
    for first, key in sorted(zip(firsts.tolist(), keys.tolist(), strict=True)):
        quota, priority = divmod(key, OVERDUE)
        path = dict.fromkeys(state.quotas.chain(quota)).keys()
        if not path.isdisjoint(contested) or any(
            (rows is None or not path.isdisjoint(rows))
            and not order.is_ahead(quota, priority, head)
            for head, rows in work.counted(copy(heads), 5)
        ):
            return int(grants[first])
    return len(run.is_release)


def ranks_behind_planned(state: State, run: Run) -> Mask:
    """Return a mask of grants that certainly rank behind all requests with planned starts."""
    if not state.planned_starts.by_id:
        return np.ones(len(run.inputs.quotas), np.bool_)
    order, requests = _OrderBounds(state, run), state.queue.requests
    holders = [requests[request_id].queued for request_id in state.planned_starts.by_id]
    return ~plan_guard.may_pass_holds(state, run) & _evaluate_per_grant(
        run, lambda quota, priority: all(order.is_behind(quota, priority, each) for each in holders)
    )


def _evaluate_per_grant(run: Run, predicate: Callable[[int, int], bool]) -> Mask:
    """Return a mask over grants, evaluating `predicate` once per (quota, priority)."""
    keys = run.inputs.quotas * OVERDUE + run.inputs.priority
    distinct, indices = np.unique(keys, return_inverse=True)
    found = [predicate(key // OVERDUE, key % OVERDUE) for key in distinct.tolist()]
    return np.array(found, np.bool_)[indices]


class _OrderBounds:
    """Conservative queue order comparisons that hold throughout a run."""

    def __init__(self, state: State, run: Run) -> None:
        self._state, self._run = state, run
        self._kinds = [drf.ANY_KIND]
        if drf.rank_depends_on_kind(state):
            self._kinds = np.unique(run.inputs.kinds).tolist()

    def is_ahead(self, quota: int, priority: int, pending: Queued) -> bool:
        """Return whether any request with this quota and priority certainly outranks `pending`."""
        new_rank, pending_rank = self._classes(priority, pending)
        if pending.behind or new_rank != pending_rank:
            return not pending.behind and new_rank > pending_rank
        if new_rank == OVERDUE or not self._has_monotonic_shares:
            return False
        return all(
            each < 0
            for each in self._compare_shares(
                quota, self._max_usage_state, pending, self._min_usage_state
            )
        )

    def is_behind(self, quota: int, priority: int, pending: Queued) -> bool:
        """Return whether it certainly ranks behind `pending`, which wins ties by arrival."""
        new_rank, pending_rank = self._classes(priority, pending)
        if pending.behind or new_rank != pending_rank:
            return not pending.behind and new_rank < pending_rank
        if new_rank == OVERDUE or not self._state.queue.uses_shares():
            return True
        if self._kinds == [drf.ANY_KIND] and quota == self._state.quotas.row(pending.agent_type):
            return True
        if not self._has_monotonic_shares:
            return False
        return all(
            each >= 0
            for each in self._compare_shares(
                quota, self._min_usage_state, pending, self._max_usage_state
            )
        )

    def _classes(self, priority: int, pending: Queued) -> tuple[int, int]:
        state, waiting = self._state, self._state.queue.requests[pending.request_id]
        classes = ordering.priority_class
        return classes(state, priority, None), classes(state, pending.priority, waiting)

    @cached_property
    def _has_monotonic_shares(self) -> bool:
        """Whether the order uses shares that are monotonic in usage, unlike historical ones."""
        if sum(self._run.inputs.amounts.tolist()) > FLEET_AMOUNT_MAX:
            return False  # The amounts are still unchecked, and their sum could overflow int64.
        queue = self._state.queue
        return (
            queue.uses_shares()
            and not queue.uses_fair_tree()
            and not self._state.quotas.history.enabled
        )

    def _compare_shares(
        self, quota: int, state: State, pending: Queued, other_state: State
    ) -> Iterator[int]:
        """Compare shares for each requested kind; negative if the new request's is lower."""
        pending_rank = drf.share_levels(other_state, ordering.requester_key(self._state, pending))
        name = self._state.quotas.names[quota]
        for kind in self._kinds:
            yield compare_share_paths(drf.share_levels(state, (name, kind)), pending_rank)

    @cached_property
    def _max_usage_state(self) -> State:
        """The state with all of the run's grants charged."""
        inputs = self._run.inputs
        quotas = np.repeat(inputs.quotas, np.diff(inputs.starts)).tolist()
        return _with_usage(
            self._state,
            zip(quotas, inputs.kinds.tolist(), inputs.amounts.tolist(), strict=True),
            +1,
        )

    @cached_property
    def _min_usage_state(self) -> State:
        """The state with all of the run's releases applied."""
        allocations = self._state.allocations
        # Clients may send the same release twice.
        unique_ids = dict.fromkeys(self._run.inputs.allocation_ids.tolist())
        rows = [row for row in map(allocations.row, unique_ids) if row >= 0]
        released = (
            (allocations.get(row, "quota"), kind, amount)
            for row in rows
            for kind, amount, _ in allocations.parts(row)
        )
        return _with_usage(self._state, released, -1)


def _with_usage(state: State, parts: Iterable[tuple[int, int, int]], sign: int) -> State:
    """Return a shallow copy with (quota, kind, amount) parts added or subtracted.

    The copy is valid only for computing shares.
    """
    used: Column = state.quotas.used.copy()
    totals: dict[tuple[int, int], int] = {}
    for quota, kind, amount in parts:
        totals[quota, kind] = totals.get((quota, kind), 0) + amount
    for (quota, kind), amount in totals.items():
        for row in state.quotas.chain(quota):
            used[row, kind] += sign * amount
    hypothetical = copy(state)
    hypothetical.quotas, hypothetical.shares = copy(state.quotas), ShareCache()
    hypothetical.quotas.used = used
    return hypothetical
