"""Apply the events of recurring and conditional reservations, and follow watched workflows."""

from collections import defaultdict
from collections.abc import Callable, Container, Iterable
from typing import assert_never

from raftalloc.core import work
from raftalloc.core.model.commands import CRITICAL
from raftalloc.core.model.events import (
    REPLACED,
    ReservationChecked,
    ReservationDefined,
    ReservationEnded,
    ReservationMade,
)
from raftalloc.core.model.records import EndedRecord
from raftalloc.core.model.rejections import WINDOW_PAST
from raftalloc.core.model.scheduling.reservation_templates import (
    ON_NAME,
    ON_WORKFLOW_START,
    ReservationNotBooked,
    ReservationTriggered,
    SeriesExtended,
)
from raftalloc.core.placement.label_counts import rows_with_label
from raftalloc.core.state import deadlines
from raftalloc.core.state.deadlines import TimerType
from raftalloc.core.state.quotas.tenancy import in_tenant
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.reservations.templates import Template, WatchedWorkflow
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
            over_ms = state.now_ms - template.event.duration_ms
            template.schedule = tuple(
                each for each in template.schedule + event.schedule if each > over_ms
            )
        case ReservationTriggered():
            state.templates.trigger(template)
        case ReservationNotBooked() if event.code == WINDOW_PAST:
            template.unbooked.pop(event.start_ms, None)
        case ReservationNotBooked():
            template.unbooked[event.start_ms] = event.code
        case ReservationChecked():
            _schedule_check(state, template, event.next_ms)
        case ReservationEnded():
            state.templates.remove(event.reservation_id)
            state.allocations.tombstones.add(
                EndedRecord(event.reservation_id, event.reason, state.now_ms)
            )
        case _:
            assert_never(event)


def add_templates(state: State, templates: Iterable[Template]) -> None:
    """Add new or restored templates, with at most one pass over the queue."""
    measure = _build_measure(state)
    for template in templates:
        state.templates.add(template, measure)


def _build_measure(state: State) -> Callable[[str, str], WatchedWorkflow]:
    """Return a function that counts the work of a workflow within a tenant."""
    pending: defaultdict[str, list[str]] = defaultdict(list)

    def measure(workflow_id: str, tenant: str) -> WatchedWorkflow:
        if not pending:
            for each in work.counted(state.queue.requests.values(), 1):
                pending[each.queued.workflow_id].append(each.queued.agent_type)
        work.spend(10 + state.allocations.table.high_water // 500)
        live = len(rows_with_label(state, ("workflow", workflow_id), tenant))
        types = work.counted(pending[workflow_id], 1)
        return WatchedWorkflow(live, sum(in_tenant(state, tenant, each) for each in types))

    return measure


def recount_tenants(state: State, tenants: Container[str]) -> None:
    """Follow the work of a quota that has joined or left these tenants."""
    measure = _build_measure(state)
    for workflow_id, tenant, watched in work.counted(state.templates.all_watched(), 1):
        if tenant in tenants:
            now = measure(workflow_id, tenant)
            _add_work(state, watched, now.live - watched.live, now.pending - watched.pending)


def _apply_defined(state: State, event: ReservationDefined) -> None:
    if event.reservation_id in state.templates.by_id:
        state.templates.remove(event.reservation_id)
    template = Template(event, state.index)
    state.next_id = max(state.next_id, event.reservation_id + 1)
    _schedule_check(state, template, event.expires_ms)
    add_templates(state, [template])
    if event.trigger_on != ON_NAME and state.templates.watched[event.trigger][event.tenant].live:
        _mark_started(state, template)


def on_booked(state: State, booking: ReservationMade) -> None:
    """Note that an occurrence is booked. An unnamed conditional one lives on as its booking."""
    template = state.templates.by_id.get(booking.template_id)
    if template is not None and template.event.cron:
        for start_ms in work.counted(list(template.unbooked), 1):
            if template.end_ms(start_ms) == booking.end_ms:
                del template.unbooked[start_ms]
    elif template is not None and (template.event.name or not template.event.trigger):
        template.unbooked.clear()
        template.check_ms = 0
    elif template is not None:
        state.templates.remove(booking.template_id)


def on_booking_ended(state: State, reservation: Reservation, reason: str) -> None:
    """Record the end of a conditional or named reservation under the ID that its owner knows."""
    template_id = reservation.event.template_id
    template = state.templates.by_id.get(template_id)
    is_over = reason != REPLACED and reservation.group_id not in state.reservations.groups
    if template is not None and not template.event.cron and is_over:
        state.templates.remove(template_id)
    is_conditional = template_id and template_id not in state.templates.by_id
    if is_conditional and reservation.group_id not in state.reservations.groups:
        state.allocations.tombstones.add(EndedRecord(template_id, reason, state.now_ms))


def on_workflow_changed(
    state: State, workflow_id: str, agent_type: str, *, live: int = 0, pending: int = 0
) -> None:
    """Add to a workflow's allocations or requests, and check the templates that may now fire."""
    for tenant, watched in state.templates.watched.get(workflow_id, {}).items():
        if in_tenant(state, tenant, agent_type):
            _add_work(state, watched, live, pending)


def _add_work(state: State, watched: WatchedWorkflow, live: int, pending: int) -> None:
    is_starting = live > 0 and not watched.live
    watched.live += live
    watched.pending += pending
    if is_starting or not (watched.live or watched.pending):
        for template_id in work.counted(watched.template_ids, 2):
            template = state.templates.by_id[template_id]
            if is_starting:
                _mark_started(state, template)
            elif template.has_started:
                _check_now(state, template)


def _mark_started(state: State, template: Template) -> None:
    template.has_started = True
    if template.event.trigger_on == ON_WORKFLOW_START:
        _check_now(state, template)


def _check_now(state: State, template: Template) -> None:
    _schedule_check(state, template, deadlines.IMMEDIATELY + CRITICAL - template.event.priority)


def _schedule_check(state: State, template: Template, at_ms: int) -> None:
    if at_ms != template.check_ms:
        template.check_ms = at_ms
        state.deadlines.push(at_ms, TimerType.RESERVATION_CHECK, template.event.reservation_id)
