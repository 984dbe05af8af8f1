"""Recurring and conditional reservations, which book ordinary ones later."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from raftalloc.core.model.events import ReservationDefined
from raftalloc.core.model.reservation_templates import ON_NAME


@dataclass(slots=True)
class Template:
    """A recurring reservation, or a conditional one that is not booked yet.

    Attributes:
        check_ms: When to test its condition, retry a booking or expire it; 0 for never.
        through_ms: Start of the latest occurrence that has come into range.
        unbooked: The latest rejection code by occurrence start. A conditional one has the key 0.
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
    """A workflow's live allocations and pending requests, and the templates that wait. Derived."""

    live: int
    pending: int
    template_ids: dict[int, None] = field(default_factory=dict)


class Templates:
    """Templates by ID, and the workflows that they wait for."""

    def __init__(self) -> None:
        self.by_id: dict[int, Template] = {}
        self.watched: dict[str, WatchedWorkflow] = {}

    def add(self, template: Template, measure: Callable[[str], WatchedWorkflow]) -> None:
        """Add a template. `measure` counts the work of a workflow that is not watched yet."""
        event = template.event
        self.by_id[event.reservation_id] = template
        if event.trigger_on != ON_NAME and not template.is_triggered:
            if event.trigger not in self.watched:
                self.watched[event.trigger] = measure(event.trigger)
            self.watched[event.trigger].template_ids[event.reservation_id] = None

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
