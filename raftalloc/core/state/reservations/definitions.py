"""Find the definition of a reservation, and count the definitions whose number is limited."""

from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.model.commands import Reserve
from raftalloc.core.model.events import AWAITING_CAPACITY, AWAITING_QUOTA, ReservationDefined
from raftalloc.core.state.quotas.tenancy import tenant_of
from raftalloc.core.state.root import State


def find_definition(state: State, reservation_id: int) -> ReservationDefined | None:
    """Return a template's definition, or derive one from a booking that has no template.

    A maintenance window and one occurrence of a series have none.
    """
    if template := state.templates.by_id.get(reservation_id):
        event = template.event
        if event.trigger and not event.name:  # Only its expiry is stored.
            return replace(event, wait_ms=max(event.expires_ms - state.now_ms, 1))
        return event
    group = state.reservations.find_group(reservation_id)
    if group is None:
        return None
    first = group.first.event
    if first.maintenance or first.template_id in state.templates.by_id:
        return None
    members = work.counted(group.by_id.values(), 1)
    is_whole_nodes = first.whole_node or any(each.event.demand != first.demand for each in members)
    risks = map(state.reservations.at_risk.get, work.counted(group.by_id, 1))
    return ReservationDefined(
        reservation_id=first.template_id
        if reservation_id == first.template_id
        else group.first.group_id,
        agent_id=first.agent_id,
        agent_type=first.agent_type,
        workflow_id=first.workflow_id,
        principal=first.principal,
        priority=first.priority,
        demand=() if is_whole_nodes else first.demand,
        start_ms=first.start_ms,
        duration_ms=first.end_ms and first.end_ms - first.start_ms,
        gpu_models=first.gpu_models,
        constraints=first.constraints,
        pool=first.pool,
        nodes=len(group.by_id),
        shared_with=first.shared_with,
        idle_ms=first.idle_ms,
        tentative=any(each.reason in (AWAITING_CAPACITY, AWAITING_QUOTA) for each in risks if each),
        tenant=tenant_of(state, first.principal, first.agent_type),
    )


def is_limited(state: State, definition: Reserve | ReservationDefined) -> bool:
    """Return whether a template counts towards `TEMPLATES_MAX`.

    That of a single window ends with its booking, so `RESERVATIONS_MAX` already bounds their number.
    """
    return bool(definition.cron or definition.trigger) or not state.rules.uncounted_single_windows


def count_limited(state: State) -> int:
    """Return the number of templates that count towards `TEMPLATES_MAX`."""
    templates = work.counted(state.templates.by_id.values(), 1)
    return sum(is_limited(state, each.event) for each in templates)
