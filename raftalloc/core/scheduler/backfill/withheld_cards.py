"""Keep a plan for a short time after a GPU that it counted on was withheld.

A holder that is stopped properly leaves its card by the next report. Without its plan, the request
would meanwhile lose its other resources to the work behind it, or preempt again.
"""

from dataclasses import replace
from typing import Final

from raftalloc.core.model.events import Promised
from raftalloc.core.model.fleet.cards import WithheldCard
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.placement.own_cards import own_units
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State

REPORT_WAIT_MS: Final = 14_000
"""Longer than the time between two reports, and shorter than that between two searches for victims."""


def postpone(state: State, planned: PlannedStart) -> Promised | None:
    """Return a plan that starts when its withheld GPUs should have been reported, unless it already does."""
    event = planned.event
    start_ms = _reported_by_ms(state, planned)
    if start_ms <= max(event.start_ms, state.now_ms):
        return None
    end_ms = event.end_ms + start_ms - event.start_ms if event.end_ms else 0
    return replace(event, start_ms=start_ms, end_ms=end_ms)


def awaited_units(state: State, planned: PlannedStart, node_id: str) -> dict[int, int]:
    """Return the withheld units, by device, on which a postponed plan still counts."""
    if planned.event.start_ms != _reported_by_ms(state, planned):
        return {}
    return {card.device: card.units for card in _planned_cards(state, planned, node_id)}


def awaits_former_holder(state: State, planned: PlannedStart, spec: PlacementSpec) -> bool:
    """Return whether a plan needs units that the requesting process itself keeps withheld."""
    return any(
        planned.devices.get(state.fleet.ids[row], {}).get(device, 0) > DEVICE_UNITS - units
        for (row, device), units in own_units(state, spec).items()
    )


def _reported_by_ms(state: State, planned: PlannedStart) -> int:
    times = (
        card.since_ms + REPORT_WAIT_MS
        for node_id in (planned.devices if state.fleet.card_watches else ())
        for card in _planned_cards(state, planned, node_id)
    )
    return max(times, default=0)


def _planned_cards(state: State, planned: PlannedStart, node_id: str) -> list[WithheldCard]:
    cards = state.fleet.withheld_cards(state.fleet.row(node_id))
    return [card for card in cards if card.device in planned.devices.get(node_id, ())]
