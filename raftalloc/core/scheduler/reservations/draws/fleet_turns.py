"""Give the waiting draws that have unreserved kinds their turns in the admission pass.

Nothing records what blocks such a draw. It is tried in every pass while its reserved kinds may fit, and the
fast path is off meanwhile. A draw is not tried if a smaller one ahead of it has just failed.
"""

from collections.abc import Generator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.events import Event, Queued
from raftalloc.core.model.quantities import NODE
from raftalloc.core.scheduler.reservations.draws import (
    draw_rules,
    named_draws,
    overruns,
    sharing,
    windows,
)
from raftalloc.core.scheduler.reservations.draws.sharing_order import WaitingSharers
from raftalloc.core.state.reservations.table import Group
from raftalloc.core.state.root import State


class FleetTurns:
    """The `admission.DrawTurns` of the present state."""

    def __init__(self, state: State) -> None:
        self._state = state
        self.groups_by_slot: dict[int, list[Group]] = {}
        self._failed: dict[tuple[Group, int], list[Queued]] = {}  # By group and bucket family.
        if not draw_rules.of(state).HAS_FLEET_PARTS:
            return
        if state.queue.buckets.draws:
            self._add_named()
        if state.reservations.shared:
            self._add_shared()

    @property
    def slots(self) -> list[int]:
        """The buckets whose unreserved kinds may be free."""
        slots_by_group: dict[Group, list[int]] = {}
        for slot, groups in work.counted(self.groups_by_slot.items(), 1):
            for group in groups:
                slots_by_group.setdefault(group, []).append(slot)
        return [
            slot
            for group, slots in slots_by_group.items()
            for slot in _may_have_room(self._state, group, np.array(slots)).tolist()
        ]

    def _add_named(self) -> None:
        state = self._state
        buckets = state.queue.buckets
        drawable: dict[Group, dict[str, int]] = {}
        for slot in work.counted(np.flatnonzero(buckets.needs_fleet).tolist(), 10):
            queued = state.queue.requests[buckets.at(slot).head].queued
            group = state.reservations.find_group(queued.reservation_id)
            if group and group.first.open:
                if group not in drawable:
                    drawable[group] = overruns.most_drawable(state, group)
                most = drawable[group]
                if all(amount <= most[kind] for kind, amount in queued.demand if kind in most):
                    self.groups_by_slot[slot] = [group]

    def _add_shared(self) -> None:
        state = self._state
        waiting = WaitingSharers(state)
        groups = windows.shared_groups(state, state.reservations.shared, waiting.types_by_sharer)
        for group in groups:
            for slot in waiting.mixed_within(group, overruns.most_drawable(state, group)).tolist():
                self.groups_by_slot.setdefault(slot, []).append(group)

    def start(self, slot: int) -> Generator[Event, None, int]:
        """Try to start a bucket's first draw, and return the members started."""
        state = self._state
        for group in self.groups_by_slot[slot]:
            pending = windows.first_for_window(state, group, slot)
            if pending is None or group.first.until_ms <= state.now_ms:
                continue
            queued = pending.queued
            failed = self._failed.setdefault((group, state.queue.buckets.family.item(slot)), [])
            has_plan = queued.request_id in state.planned_starts.by_id
            if not has_plan and any(_covers(queued, each) for each in work.counted(failed, 1)):
                continue
            if queued.reservation_id:
                started = yield from named_draws.start_pending(state, pending)
            else:
                started = yield from sharing.start_pending(state, group, pending)
            if started:
                return started
            failed.append(queued)
        return 0


def _covers(queued: Queued, other: Queued) -> bool:
    """Return whether a request needs at least as much as another of its family, for at least as long."""
    amounts = dict(queued.demand)
    return (
        (queued.count, queued.agent_id) == (other.count, other.agent_id)
        and (queued.duration_ms == other.duration_ms or 0 < other.duration_ms < queued.duration_ms)
        and amounts.keys() == dict(other.demand).keys()
        and all(amount <= amounts[kind] for kind, amount in other.demand)
    )


def _may_have_room(state: State, group: Group, slots: Column) -> Column:
    """Return the buckets whose unreserved amounts are each free on some row that they could use."""
    buckets, fleet, names = state.queue.buckets, state.fleet, state.kinds.names
    work.spend(60 + len(group.by_id) + len(fleet.is_node) // 20 + len(slots) // 4)
    needs = buckets.needs(slots, list(range(len(names))))
    is_reserved = np.array([kind in group.amounts.reserved for kind in names])
    is_on_node = np.array([state.kinds.scope(kind) == NODE for kind in names])
    is_near = ~fleet.is_node
    node_ids = (each.event.node_id for each in group.by_id.values())
    is_near[[fleet.row(node_id) for node_id in node_ids if node_id]] = True
    free = fleet.matrix.free[:, : len(names)]
    # A named draw is not tied to the reserved nodes, because of its fallback.
    is_tied = needs[:, is_reserved & is_on_node].any(axis=1) & (buckets.needs_fleet[slots] == 0)
    most_free = np.where(
        is_tied[:, None], free[is_near].max(axis=0, initial=0), free.max(axis=0, initial=0)
    )
    fits = ((needs <= most_free) | is_reserved).all(axis=1)
    fitting: Column = slots[fits | (buckets.has_alternatives[slots] > 0)]
    return fitting
