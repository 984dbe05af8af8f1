"""Give the waiting draws that have unreserved kinds their turns in the admission pass.

Nothing records what blocks such a draw. It is tried in every pass while its reserved kinds may fit, and the
fast path is off meanwhile.
"""

from __future__ import annotations

from collections.abc import Generator

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.events import Event
from raftalloc.core.scheduler.reservations.draws import named_draws, sharing, windows
from raftalloc.core.scheduler.reservations.draws.sharing_order import WaitingSharers
from raftalloc.core.state.reservations.table import Group
from raftalloc.core.state.root import State


class FleetTurns:
    """The `admission.DrawTurns` of the present state."""

    def __init__(self, state: State) -> None:
        self._state = state
        self.groups_by_slot: dict[int, list[Group]] = {}
        if state.rules.ordinary_draws and state.queue.buckets.draws:
            self._add_named()
        if state.rules.ordinary_draws and state.reservations.shared:
            self._add_shared()

    @property
    def slots(self) -> list[int]:
        return list(self.groups_by_slot)

    def _add_named(self) -> None:
        state = self._state
        buckets = state.queue.buckets
        for slot in work.counted(np.flatnonzero(buckets.needs_fleet).tolist(), 10):
            queued = state.queue.requests[buckets.at(slot).head].queued
            group = state.reservations.find_group(queued.reservation_id)
            if group and group.first.open:
                reserved = [pair for pair in queued.demand if pair[0] in group.amounts.reserved]
                if group.amounts.may_fit(reserved):
                    self.groups_by_slot[slot] = [group]

    def _add_shared(self) -> None:
        state = self._state
        waiting = WaitingSharers(state)
        groups = windows.shared_groups(state, state.reservations.shared, waiting.types_by_sharer)
        for group in groups:
            for slot in waiting.mixed_within(group, group.amounts.most_remaining()).tolist():
                self.groups_by_slot.setdefault(slot, []).append(group)

    def start(self, slot: int) -> Generator[Event, None, int]:
        """Try to start a bucket's first draw, and return the members started."""
        state = self._state
        for group in self.groups_by_slot[slot]:
            pending = windows.first_for_window(state, group, slot)
            if pending is None or group.first.until_ms <= state.now_ms:
                continue
            if pending.queued.reservation_id:
                return (yield from named_draws.start_pending(state, pending))
            if started := (yield from sharing.start_pending(state, group, pending)):
                return started
        return 0
