"""Define, extend, trigger and retry recurring and conditional reservations.

Both are templates: they hold no capacity, and book ordinary reservations when their time comes.

- A recurring one is a series of occurrences. The leader computes their start times and sends
  them in `ExtendSeries`.
- A conditional one is booked once, when its trigger fires or its workflow starts or ends.

A window that cannot be booked is recorded in `Template.unbooked` under its *window key*: the start of
its occurrence, or `_CONDITIONAL_KEY`. It is retried on a timer.

The first window that lacks only capacity also has a capacity wait, whose hold keeps freed capacity
from lower priorities. The wait ends once the window is booked or over (see
`scheduler.capacity_waits.waits`).
"""

from collections.abc import Generator
from dataclasses import fields, replace
from functools import partial
from typing import Any, Final

from raftalloc.core import work
from raftalloc.core.access.scope import Scope
from raftalloc.core.decide.allocations import Decision
from raftalloc.core.decide.reservations import moving_aside
from raftalloc.core.decide.reservations.guarantees import retry_delay_ms
from raftalloc.core.decide.reservations.lifecycle import admit, book, build_planner
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Origin, Reserve
from raftalloc.core.model.events import (
    EXPIRED,
    Event,
    ReservationChecked,
    ReservationDefined,
    ReservationEnded,
)
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.scheduling.reservation_templates import (
    ON_NAME,
    ON_WORKFLOW_START,
    TEMPLATES_MAX,
    ExtendSeries,
    FireTrigger,
    ReservationNotBooked,
    ReservationTriggered,
    SeriesExtended,
)
from raftalloc.core.model.scheduling.waits import CapacityAwaited
from raftalloc.core.scheduler.capacity_waits import wait_turns, waits
from raftalloc.core.scheduler.grants import check_agent_type
from raftalloc.core.scheduler.reservations.booking.search import Plan, Planner
from raftalloc.core.state.quotas.tenancy import check_not_deleted, tenant_of
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.reservations.definitions import count_limited, is_limited
from raftalloc.core.state.reservations.templates import Template
from raftalloc.core.state.root import State

Events = Generator[Event]

_CONDITIONAL_KEY: Final = 0
"""The window key of a conditional reservation, whose only window has no fixed start."""

# The fields that a `Reserve` command and the event that stores it have in common.
_COMMON_FIELDS: Final = tuple(
    field.name for field in fields(Reserve) if hasattr(ReservationDefined, field.name)
)


def _common_values(record: Reserve | ReservationDefined) -> dict[str, Any]:
    return {name: getattr(record, name) for name in _COMMON_FIELDS}


def to_command(event: ReservationDefined) -> Reserve:
    """Return the request that a template stands for."""
    return Reserve(**_common_values(event))


def define_template(state: State, command: Reserve, origin: Origin) -> Decision:
    """Create a recurring or conditional reservation, unless it could never be booked."""
    rejection = check_template_limit(state, command)
    rejection = rejection or check_definition(state, command, origin.principal)
    if rejection:
        return rejection
    defined = build_defined_event(state, command, state.next_id, origin.principal)
    yield defined
    return Outcome(DONE, defined.reservation_id, 1)


def check_template_limit(
    state: State, command: Reserve, replaced: ReservationDefined | None = None
) -> Rejection | None:
    """Reject a definition that needs a place of its own while all `TEMPLATES_MAX` are taken."""
    if not is_limited(state, command) or (replaced and is_limited(state, replaced)):
        return None
    if len(state.templates.by_id) < TEMPLATES_MAX or count_limited(state) < TEMPLATES_MAX:
        return None
    subject = "recurring and conditional reservations"
    limit = (("limit", TEMPLATES_MAX),)
    return Rejection(rejections.LIMIT_REACHED, "workflow_id", subject, limit)


def check_definition(state: State, command: Reserve, principal: str) -> Rejection | None:
    """Return a rejection if no window could ever be booked."""
    if rejection := check_not_deleted(state, principal, command.agent_type):
        return rejection
    planner = build_planner(state, command, principal)
    if isinstance(planner, Rejection):
        return planner
    return (
        check_agent_type(state, command.agent_type)
        or planner.check_satisfiable()
        or planner.check_quota_limits()
    )


def build_defined_event(
    state: State, command: Reserve, reservation_id: int, principal: str
) -> ReservationDefined:
    """Build the event that stores a template."""
    # Only a named reservation needs these two fields stored: `named` compares them with a later
    # definition to detect a change. The expiry itself is in `expires_ms`.
    recorded = command if command.name else replace(command, earliest=False, wait_ms=0)
    return ReservationDefined(
        reservation_id=reservation_id,
        principal=principal,
        expires_ms=state.now_ms + command.wait_ms if command.trigger else 0,
        tenant=tenant_of(state, principal, command.agent_type),
        **_common_values(recorded),
    )


def extend_series(state: State, command: ExtendSeries) -> Decision:
    """Book the occurrences that are new. A repeat, or one for a cancelled series, does nothing.

    - `command.starts` are the occurrences that are near enough to be booked now.
    - `command.schedule` looks further ahead. It is only stored, so that other bookings can leave room.
    - `template.through_ms` is the latest of the `starts` handled so far, whether or not it was booked.
    """
    template = state.templates.by_id.get(command.reservation_id)
    if template is None or not template.event.cron:
        return Outcome(DONE)
    # `defined_index` is 0 for a series that cannot be redefined.
    if command.defined_index not in (0, template.index):
        return Outcome(DONE)  # The schedule has changed since the leader read it.
    new_starts = _distinct_after(command.starts, template.through_ms)
    if new_starts:
        new_schedule = _distinct_after(command.schedule, max(template.schedule, default=0))
        yield SeriesExtended(command.reservation_id, new_starts[-1], tuple(new_schedule))
        yield from _book_occurrences(state, template, new_starts)
        yield from _update_wait(state, template)
        # An extension must not postpone a retry that is already scheduled.
        yield from _set_timer(state, template, latest_ms=template.check_ms)
    return Outcome(DONE, command.reservation_id, len(new_starts))


def _distinct_after(times_ms: tuple[int, ...], after_ms: int) -> list[int]:
    return sorted(dict.fromkeys(at_ms for at_ms in times_ms if at_ms > after_ms))


def fire_trigger(state: State, command: FireTrigger, origin: Origin) -> Decision:
    """Fire every reservation that waits for a name, highest priority first.

    If `command.quotas` is set, only the reservations within those quota subtrees fire.
    """
    waiting = [
        template
        for template in work.counted(state.templates.by_id.values(), 1)
        if (template.event.trigger, template.event.trigger_on) == (command.name, ON_NAME)
        and not template.is_triggered
        and (not command.quotas or Scope(command.quotas).covers(state, template.event.agent_type))
    ]
    if not waiting:
        return Rejection(rejections.UNKNOWN_TRIGGER, "name", command.name)
    waiting.sort(key=lambda template: -template.event.priority)
    for template in waiting:
        yield _build_triggered_event(template, origin.principal)
        yield from check_template(state, template)
    return Outcome(DONE, waiting[0].event.reservation_id, len(waiting))


def check_template(state: State, template: Template) -> Events:
    """Retry unbooked occurrences, or test, book or expire a conditional reservation."""
    event = template.event
    if event.cron:
        yield from _book_occurrences(state, template, sorted(template.unbooked))
    else:
        yield from _check_conditional(state, template)
    if _needs_more_checks(state, event):
        yield from _update_wait(state, template)
        yield from _set_timer(state, template)


def _check_conditional(state: State, template: Template) -> Events:
    """Expire a conditional reservation, or else test its condition and book it once triggered."""
    event = template.event
    if event.expires_ms <= state.now_ms:
        yield ReservationEnded(event.reservation_id, EXPIRED, event.agent_id, event.workflow_id)
        return
    if not template.is_triggered and _is_condition_met(state, template):
        yield _build_triggered_event(template, principal="")  # No caller fired it.
    if template.is_triggered:
        start_ms = max(event.start_ms, state.now_ms)
        plan = moving_aside.plan_earliest(state, _build_planner(state, event), start_ms)
        yield from _book(state, template, _CONDITIONAL_KEY, plan)


def _needs_more_checks(state: State, event: ReservationDefined) -> bool:
    """Return whether a template is a series, or a conditional reservation still to be booked."""
    # A conditional reservation leaves `templates.by_id` when it expires or is booked, except that a
    # named one stays while it is booked.
    is_booked = not event.cron and state.reservations.find_group(event.reservation_id)
    return event.reservation_id in state.templates.by_id and not is_booked


def _is_condition_met(state: State, template: Template) -> bool:
    """Return whether the watched workflow has started or ended, as the template requires.

    It starts with its first grant, and ends when it has no allocation or pending request left.
    """
    event = template.event
    if event.trigger_on == ON_NAME or not template.has_started:
        return False  # A named trigger fires only through `fire_trigger`.
    if event.trigger_on == ON_WORKFLOW_START:
        return True
    watched = state.templates.watched[event.trigger][event.tenant]  # `trigger` is a workflow ID.
    return not (watched.live or watched.pending)


def _build_triggered_event(template: Template, principal: str) -> ReservationTriggered:
    event = template.event
    return ReservationTriggered(event.reservation_id, principal, event.agent_id, event.workflow_id)


def _build_planner(state: State, event: ReservationDefined) -> Planner:
    planner = build_planner(state, to_command(event), event.principal, event.reservation_id)
    assert not isinstance(planner, Rejection), "a reservation has an unknown resource kind"
    return planner


def _book_occurrences(state: State, template: Template, starts: list[int]) -> Events:
    """Book the remaining time of each occurrence, or report why it cannot be booked."""
    planner = _build_planner(state, template.event)  # Bookings change nothing that it caches.
    for start_ms in work.counted(starts):
        end_ms = template.end_ms(start_ms)
        if end_ms > state.now_ms:
            plan = moving_aside.plan_at(state, planner, max(start_ms, state.now_ms), end_ms)
        else:
            plan = Rejection(rejections.WINDOW_PAST, "start_ms", "")
        yield from _book(state, template, start_ms, plan)


def _book(state: State, template: Template, window_key: int, plan: Plan | Rejection) -> Events:
    """Book a plan unless it must give way, or report a rejection that differs from the last one."""
    event = template.event
    command = to_command(template.event)
    plan = admit(state, command, plan, event.principal)
    if isinstance(plan, Plan) and (brief_wait := _give_way(state, template, window_key, plan)):
        yield brief_wait
    elif isinstance(plan, Plan):
        yield from book(state, command, plan, event.principal, event.reservation_id)
    elif template.unbooked.get(window_key) != plan.code:
        yield ReservationNotBooked(
            event.reservation_id, window_key, plan.code, event.agent_id, event.workflow_id
        )


def _build_wait(state: State, template: Template) -> CapacityAwaited | None:
    """Describe the template's wait, without a hold, or return None if it should have none.

    It has none if no window lacks capacity, or if the first that does is still distant.
    """
    event = template.event
    start_ms = waits.awaited_start_ms(state, template)
    if not start_ms:
        return None
    window_key = template.first_without_capacity()
    # An occurrence has a fixed end. A conditional window moves with its start, so it has none (0).
    end_ms = template.end_ms(window_key) if window_key else 0
    return CapacityAwaited(
        event.reservation_id, event.priority, event.demand, event.constraints, start_ms, end_ms
    )


def _give_way(
    state: State, template: Template, window_key: int, plan: Plan
) -> CapacityAwaited | None:
    """Return a wait with a brief hold if the awaited window fits now, but rivals must go first.

    Timers fire before the queue is served, so booking now could overtake a higher priority. The booking
    is tried again at the wait's `review_ms` (see `_set_timer`). None means that it may proceed.
    """
    if window_key != template.first_without_capacity():
        return None
    wanted = _build_wait(state, template)
    # A plan has one slot per node. A slot lacks suppliers if its pool has yet to add the node.
    is_placed = all(
        len(placement.suppliers) == len(resources) for resources, placement in plan.slots
    )
    if wanted is None or not is_placed or plan.start_ms > state.now_ms:
        return None
    return wait_turns.give_way(state, wanted, plan.slots)


def _update_wait(state: State, template: Template) -> Events:
    """Begin, review or end the wait for the first window that lacks capacity."""
    event = template.event
    wanted = _build_wait(state, template)
    if wanted is None or 0 < wanted.end_ms <= state.now_ms:
        yield from waits.end_wait(state, event.reservation_id)
        return
    window_end_ms = _awaited_window_end_ms(event, wanted)  # The hold must fit the whole window.
    place = partial(_build_planner(state, event).place_after, wanted.start_ms, window_end_ms)
    # Waiting is of no use after the occurrence ends, or the conditional reservation expires.
    yield from waits.keep_waiting(state, wanted, place, wanted.end_ms or event.expires_ms)


def _awaited_window_end_ms(event: ReservationDefined, wait: CapacityAwaited) -> int:
    """Return the end of the awaited occurrence, or of a conditional window from the wait's start."""
    if wait.end_ms:
        return wait.end_ms
    if event.duration_ms:
        return wait.start_ms + event.duration_ms
    return FOREVER_MS


def _set_timer(state: State, template: Template, latest_ms: int = 0) -> Events:
    """Schedule the next check. An unbooked occurrence is also tried at its start and at its end.

    The check comes no later than `latest_ms`, unless that is 0.
    """
    event = template.event
    now_ms = state.now_ms
    times = [event.expires_ms, latest_ms]  # Candidates, of which those that are 0 do not apply.
    if (wait := state.waits.by_id.get(event.reservation_id)) and wait.review_ms > now_ms:
        times.append(wait.review_ms)
    for window_key in work.counted(template.unbooked, 2):
        start_ms = window_key or now_ms  # A conditional window is treated as starting now.
        times.append(now_ms + retry_delay_ms(state, start_ms))
        if event.cron:
            times.append(window_key if window_key > now_ms else template.end_ms(window_key))
    next_ms = min((at_ms for at_ms in times if at_ms), default=0)
    if next_ms != template.check_ms:
        yield ReservationChecked(event.reservation_id, next_ms)
