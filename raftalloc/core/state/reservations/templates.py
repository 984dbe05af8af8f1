"""Templates: recurring, conditional and named reservations.

A template holds no capacity. It books ordinary reservations: one for each occurrence of a recurring
series, or one when its condition is met. A named one keeps its template after booking, so that it
can be found and changed by name. See `decide.reservations.templates`.
"""

from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass, field

from raftalloc.core.model.events import ReservationDefined
from raftalloc.core.model.rejections import NO_CAPACITY
from raftalloc.core.model.scheduling.reservation_templates import ON_NAME


@dataclass(slots=True)
class Template:
    """A recurring or named reservation, or a conditional one that is not booked yet.

    Attributes:
        index: The log index of `event`. Redefining a template replaces both.
        check_ms: When to test its condition, retry a booking or expire it; 0 for never.
        through_ms: Start of the latest occurrence that has come near enough to be booked, or 0. Each
            one up to it was tried, and those that failed are in `unbooked`.
        unbooked: The windows that could not be booked: the latest rejection code by occurrence start.
            A conditional reservation's single window has the key 0.
        has_started: Whether the workflow that it waits for has held an allocation.
        is_triggered: Whether its condition has been met.
        schedule: The known starts of a series in ascending order, including those after `through_ms`,
            so that other reservations can avoid them. Empty before rules version 3.
    """

    event: ReservationDefined
    index: int
    check_ms: int = 0
    through_ms: int = 0
    unbooked: dict[int, str] = field(default_factory=dict)
    has_started: bool = False
    is_triggered: bool = False
    schedule: tuple[int, ...] = ()

    def end_ms(self, start_ms: int) -> int:
        """Return an occurrence's end. Daylight saving can bring the next start forward to cut it short."""
        end_ms = start_ms + self.event.duration_ms
        following = bisect_right(self.schedule, start_ms)  # The position of the next start.
        is_scheduled = following > 0 and self.schedule[following - 1] == start_ms
        if is_scheduled and following < len(self.schedule):
            return min(end_ms, self.schedule[following])
        return end_ms

    def first_without_capacity(self) -> int | None:
        """Return the key in `unbooked` of the earliest window rejected for capacity, or None. 0 is a key."""
        return min(
            (key for key, code in self.unbooked.items() if code == NO_CAPACITY), default=None
        )


@dataclass(slots=True)
class WatchedWorkflow:
    """A workflow's live allocations and pending requests, and the templates that wait. Derived."""

    live: int
    pending: int
    template_ids: dict[int, None] = field(default_factory=dict)


class Templates:
    """Templates by ID and by name, and the workflows that they wait for.

    A conditional template waits either for a named trigger (`ON_NAME`) or for the workflow whose ID is
    its `trigger`. `watched` has those workflows by ID and then by tenant, since tenants can use the
    same ID.
    """

    def __init__(self) -> None:
        self.by_id: dict[int, Template] = {}
        self.by_name: dict[str, dict[str, Template]] = {}  # By name, then by quota.
        self.watched: dict[str, dict[str, WatchedWorkflow]] = {}

    def all_watched(self) -> list[tuple[str, str, WatchedWorkflow]]:
        """Return each watched workflow with its ID and tenant."""
        return [
            (workflow_id, tenant, workflow)
            for workflow_id, by_tenant in self.watched.items()
            for tenant, workflow in by_tenant.items()
        ]

    def add(self, template: Template, measure: Callable[[str, str], WatchedWorkflow]) -> None:
        """Add a template. `measure(workflow_id, tenant)` counts the work of a newly watched workflow."""
        event = template.event
        self.by_id[event.reservation_id] = template
        if event.name:
            self.by_name.setdefault(event.name, {})[event.agent_type] = template
        # `ON_NAME` is also the default, so a template without a condition watches nothing.
        if event.trigger_on != ON_NAME and not template.is_triggered:
            by_tenant = self.watched.setdefault(event.trigger, {})
            if event.tenant not in by_tenant:
                by_tenant[event.tenant] = measure(event.trigger, event.tenant)
            by_tenant[event.tenant].template_ids[event.reservation_id] = None

    def trigger(self, template: Template) -> None:
        """Record that a template's condition is met, after which it needs no workflow counts."""
        self._unwatch(template.event)
        template.is_triggered = True

    def remove(self, reservation_id: int) -> None:
        event = self.by_id.pop(reservation_id).event
        self._unwatch(event)
        if event.name:
            del self.by_name[event.name][event.agent_type]
            if not self.by_name[event.name]:
                del self.by_name[event.name]

    def name(self, reservation_id: int) -> str:
        """Return a template's name, or an empty string."""
        template = self.by_id.get(reservation_id)
        return template.event.name if template else ""

    def _unwatch(self, event: ReservationDefined) -> None:
        """Stop a template's wait for a workflow, if any, and forget a workflow that none waits for."""
        by_tenant = self.watched.get(event.trigger, {})
        watched = by_tenant.get(event.tenant)
        if watched is not None:
            watched.template_ids.pop(event.reservation_id, None)
            if not watched.template_ids:
                del by_tenant[event.tenant]
            if not by_tenant:
                del self.watched[event.trigger]
