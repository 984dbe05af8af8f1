"""Recurring and conditional reservations, which book ordinary ones later."""

from __future__ import annotations

from dataclasses import dataclass, field

from raftalloc.core.model.events import ReservationDefined
from raftalloc.core.model.reservation_templates import ON_NAME


@dataclass(slots=True)
class Template:
    """A recurring reservation, or a conditional one that is not booked yet.

    Attributes:
        check_ms: When to test its condition, retry a booking or expire it; 0 for never.
        through_ms: Start of the latest occurrence that has come into range.
        unbooked: The latest rejection code by occurrence start, or under 0 for a trigger.
        has_started: Whether the workflow that it waits for has held an allocation.
        is_triggered: Whether its condition has been met.
    """

    event: ReservationDefined
    index: int
    check_ms: int = 0
    through_ms: int = 0
    unbooked: dict[int, str] = field(default_factory=dict)
    has_started: bool = False
    is_triggered: bool = False


@dataclass(slots=True)
class WatchedWorkflow:
    """The templates that wait for a workflow, and its number of live allocations. Derived."""

    live: int
    template_ids: dict[int, None] = field(default_factory=dict)


class Templates:
    """Templates by ID, and the workflows that they wait for."""

    def __init__(self) -> None:
        self.by_id: dict[int, Template] = {}
        self.watched: dict[str, WatchedWorkflow] = {}

    def add(self, template: Template, live: int) -> None:
        """Add a template. `live` counts the allocations of the workflow that it waits for."""
        event = template.event
        self.by_id[event.reservation_id] = template
        if event.trigger_on != ON_NAME and not template.is_triggered:
            watched = self.watched.setdefault(event.trigger, WatchedWorkflow(live))
            watched.template_ids[event.reservation_id] = None

    def trigger(self, template: Template) -> None:
        self._unwatch(template.event)
        template.is_triggered = True

    def remove(self, reservation_id: int) -> None:
        self._unwatch(self.by_id.pop(reservation_id).event)

    def _unwatch(self, event: ReservationDefined) -> None:
        watched = self.watched.get(event.trigger)
        if watched is not None:
            watched.template_ids.pop(event.reservation_id, None)
            if not watched.template_ids:
                del self.watched[event.trigger]
