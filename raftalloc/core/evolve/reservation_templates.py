"""Apply the events of recurring and conditional reservations, and follow watched workflows."""

from __future__ import annotations

from typing import assert_never

from raftalloc.core.model.commands import CRITICAL
from raftalloc.core.model.events import (
    ReservationChecked,
    ReservationDefined,
    ReservationEnded,
    ReservationMade,
)
from raftalloc.core.model.records import EndedRecord
from raftalloc.core.model.reservation_templates import (
    ON_NAME,
    ON_WORKFLOW_START,
    ReservationNotBooked,
    ReservationTriggered,
    SeriesExtended,
)
from raftalloc.core.placement.label_counts import rows_with_label
from raftalloc.core.state import deadlines
from raftalloc.core.state.reservation_templates import Template
from raftalloc.core.state.root import State

TemplateEvent = ReservationDefined | SeriesExtended | ReservationTriggered | ReservationNotBooked


def apply_template_event(
    state: State, event: TemplateEvent | ReservationChecked | ReservationEnded
) -> None:
    if isinstance(event, ReservationDefined):
        _apply_defined(state, event)
        return
    template = state.templates.by_id[event.reservation_id]
    match event:
        case SeriesExtended():
            template.through_ms = event.through_ms
        case ReservationTriggered():
            state.templates.trigger(template)
        case ReservationNotBooked():
            template.unbooked[event.start_ms] = event.code
        case ReservationChecked():
            _forget_past_occurrences(state, template)
            _schedule_check(state, template, event.next_ms)
        case ReservationEnded():
            state.templates.remove(event.reservation_id)
            state.allocations.tombstones.add(
                EndedRecord(event.reservation_id, event.reason, state.now_ms)
            )
        case _:
            assert_never(event)


def add_template(state: State, template: Template) -> int:
    """Add a new or restored template. Return the allocations of the workflow that it waits for."""
    event = template.event
    is_watching = event.trigger_on != ON_NAME
    live = len(rows_with_label(state, ("workflow", event.trigger))) if is_watching else 0
    state.templates.add(template, live)
    return live


def _apply_defined(state: State, event: ReservationDefined) -> None:
    template = Template(event, state.index)
    state.next_id = max(state.next_id, event.reservation_id + 1)
    _schedule_check(state, template, event.expires_ms)
    if add_template(state, template):
        _mark_started(state, template)


def on_booked(state: State, booking: ReservationMade) -> None:
    """Note that an occurrence is booked. A conditional reservation lives on as its booking."""
    template = state.templates.by_id.get(booking.template_id)
    if template is not None and template.event.cron:
        template.unbooked.pop(booking.end_ms - template.event.duration_ms, None)
    elif template is not None:
        state.templates.remove(booking.template_id)


def on_workflow_changed(state: State, workflow_id: str, allocations: int) -> None:
    """Add to a workflow's live `allocations`, and check the templates that may now fire."""
    watched = state.templates.watched.get(workflow_id)
    if watched is None:
        return
    watched.live += allocations
    for template in map(state.templates.by_id.__getitem__, watched.template_ids):
        if allocations > 0:
            _mark_started(state, template)
        elif template.has_started and not watched.live:
            _check_now(state, template)


def _mark_started(state: State, template: Template) -> None:
    template.has_started = True
    if template.event.trigger_on == ON_WORKFLOW_START:
        _check_now(state, template)


def _forget_past_occurrences(state: State, template: Template) -> None:
    if template.event.cron:
        oldest_ms = state.now_ms - template.event.duration_ms
        template.unbooked = {at: code for at, code in template.unbooked.items() if at > oldest_ms}


def _check_now(state: State, template: Template) -> None:
    _schedule_check(state, template, deadlines.IMMEDIATELY + CRITICAL - template.event.priority)


def _schedule_check(state: State, template: Template, at_ms: int) -> None:
    if at_ms != template.check_ms:
        template.check_ms = at_ms
        state.deadlines.push(at_ms, deadlines.RESERVATION_CHECK, template.event.reservation_id)
