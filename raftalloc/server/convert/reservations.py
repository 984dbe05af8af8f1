"""Convert the requests and responses of the Reservations service.

A reservation books capacity for one window. A template is the stored definition of a named,
recurring or conditional reservation, from which the cluster books windows. The API presents both
as a `Reservation`.

A *conditional* reservation is booked when its trigger fires. A *standing* one has no end. Requests of
the quotas in `shared_with` use a reservation without naming it.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import reservations_pb2, types_pb2
from raftalloc.core import work
from raftalloc.core.decide.reservations.templates import to_command
from raftalloc.core.model import commands
from raftalloc.core.model.quantities import NODE, Vector, kind_scope
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.core.model.scheduling.reservation_templates import (
    ON_NAME,
    ON_WORKFLOW_END,
    ON_WORKFLOW_START,
    FireTrigger,
)
from raftalloc.core.query import reservations as views
from raftalloc.core.quota.agent_types import match_agent_type
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import requests, responses
from raftalloc.server.convert.requests import DEFAULT_QUOTA
from raftalloc.service import cron
from raftalloc.values.agent_ids import infer_agent_type
from raftalloc.values.reservation_options import NODES_MAX, check_combination
from raftalloc.values.zones import parse_zone

if TYPE_CHECKING:
    from raftalloc.core.model import records
    from raftalloc.core.model.events import ReservationDefined
    from raftalloc.core.state.root import State

EXPIRY_DEFAULT_MS: Final = 7 * DAY_MS
_CONDITIONS: Final = {
    "on_trigger": ON_NAME,
    "on_workflow_start": ON_WORKFLOW_START,
    "on_workflow_end": ON_WORKFLOW_END,
}
_Reservation: Final = reservations_pb2.Reservation


def match_quota(
    state: State, request: reservations_pb2.ReserveRequest, within: Sequence[str]
) -> commands.Reserve:
    """Convert a reservation, and choose its quota among those to which the caller is confined."""
    parsed = parse_reserve(request)
    if parsed.cron:
        cron.check_fires(parsed.cron, parsed.timezone, max(parsed.start_ms - 1, state.now_ms))
    command = match_agent_type(state, parsed, request.agent_type, within)
    if command.shared_with and not request.shared_with:
        return replace(command, shared_with=(command.agent_type,))
    return command


def match_changed(
    command: commands.Reserve, request: reservations_pb2.ReserveRequest, old: ReservationDefined
) -> commands.Reserve:
    """Give a change by ID the name and quota of its reservation, in place of the defaults for a new one."""
    for field in ("name", "agent_type"):
        if getattr(request, field) not in ("", getattr(old, field)):
            raise InvalidRequest(field, "cannot be changed", "omit it, or make a new reservation")
    shared_with = command.shared_with
    if not request.shared_with:
        shared_with = (old.agent_type,) if request.standing and old.shared_with else ()
    return replace(command, name=old.name, agent_type=old.agent_type, shared_with=shared_with)


def parse_reserve(request: reservations_pb2.ReserveRequest) -> commands.Reserve:
    """Convert a reservation or template.

    Its quota is `agent_type`, else the type that `agent_id` implies, else the only quota in
    `shared_with`, else the default quota. A standing reservation with a type or a name is shared
    with its own quota, unless `shared_with` is set.
    """
    workflow_id = validation.required_name("workflow_id", request.workflow_id)
    agent_id = validation.optional_name("agent_id", request.agent_id)
    agent_type = validation.optional_name("agent_type", request.agent_type)
    agent_type = agent_type or infer_agent_type(agent_id)
    condition = request.WhichOneof("condition") or ""
    check_combination({field.name for field, _ in request.ListFields()}, {})
    demand, models = _parse_resources(request)
    shared_with = requests.parse_quota_names("shared_with", request.shared_with)
    if request.name and not agent_type and not shared_with:
        # Apply the default before the next step. The exported definition names this quota, and
        # must give the same `shared_with` when it is applied again.
        agent_type = DEFAULT_QUOTA
    if request.standing and agent_type and not shared_with:
        shared_with = (agent_type,)
    if not agent_type:
        agent_type = shared_with[0] if len(shared_with) == 1 else DEFAULT_QUOTA
    duration_ms = validation.duration_ms("duration_ms", request.duration_ms)
    wait_ms = validation.duration_ms("expires_after_ms", request.expires_after_ms)
    nodes = validation.int_in_range("nodes", request.nodes or 1, 1, NODES_MAX)
    if request.owner and not request.name:
        raise InvalidRequest("owner", "applies only to a named reservation", "set name too")
    constraints = requests.parse_constraints(request.constraints)
    requests.check_selector_size(request)
    return commands.Reserve(
        agent_id=agent_id,
        agent_type=agent_type,
        workflow_id=workflow_id,
        priority=requests.parse_priority(request.priority),
        demand=demand,
        start_ms=validation.time_ms("start_ms", request.start_ms),
        duration_ms=duration_ms,
        gpu_models=models,
        constraints=constraints,
        pool=validation.optional_name("pool", request.pool),
        nodes=commands.ALL_NODES if request.all_nodes else nodes,
        earliest=request.earliest,
        shared_with=shared_with,
        idle_ms=validation.duration_ms("idle_timeout_ms", request.idle_timeout_ms),
        cron=_parse_cron(request.cron, duration_ms) if request.cron else "",
        timezone=parse_zone(request.timezone or "UTC") if request.cron else "",
        trigger=_parse_trigger_name(request, condition),
        trigger_on=_CONDITIONS.get(condition, ON_NAME),
        wait_ms=(wait_ms or EXPIRY_DEFAULT_MS) if condition else 0,
        name=_parse_name(request.name),
        tentative=request.tentative,
        limited_protection=request.limited_protection,
        owner=validation.optional_name("owner", request.owner),
        changed_id=request.id and validation.required_id("id", request.id),
    )


def _parse_trigger_name(request: reservations_pb2.ReserveRequest, condition: str) -> str:
    """Return the trigger or workflow that the field `condition` names, or "" if there is none."""
    if not condition:
        return ""
    return validation.required_name(condition, getattr(request, condition))


def _parse_name(name: str) -> str:
    """Validate a name, which must not look like an id or like QUOTA/NAME."""
    if name.isdecimal() or "/" in name:
        remedy = "use a name such as nightly: not a number, and without a slash"
        raise InvalidRequest("name", f"{name!r:.60} is not a valid reservation name", remedy)
    return validation.optional_name("name", name)


def definition_to_proto(command: commands.Reserve) -> reservations_pb2.ReserveRequest:
    """Return the canonical request that `parse_reserve` converts to a command."""
    # One node is the default, but without resources the count is what requests a whole node.
    is_default_count = command.nodes == 1 and bool(command.demand)
    request = reservations_pb2.ReserveRequest(
        name=command.name,
        workflow_id=command.workflow_id,
        agent_id=command.agent_id,
        agent_type=command.agent_type,
        priority=responses.PRIORITIES[command.priority],
        resources=dict(command.demand),
        gpu_models=command.gpu_models,
        constraints=[
            types_pb2.Constraint(
                key=constraint.key,
                operator=types_pb2.Constraint.Operator.ValueType(constraint.operator),
                values=constraint.values,
            )
            for constraint in command.constraints
        ],
        start_ms=command.start_ms,
        duration_ms=command.duration_ms,
        standing=not command.duration_ms,
        pool=command.pool,
        nodes=0 if is_default_count else _explicit_node_count(command.nodes),
        all_nodes=command.nodes == commands.ALL_NODES,
        earliest=command.earliest,
        tentative=command.tentative,
        shared_with=command.shared_with,
        idle_timeout_ms=command.idle_ms,
        cron=command.cron,
        timezone=command.timezone,
        expires_after_ms=command.wait_ms,
    )
    for field, trigger_on in _CONDITIONS.items():
        if command.trigger and trigger_on == command.trigger_on:
            setattr(request, field, command.trigger)
    return request


def _explicit_node_count(nodes: int) -> int:
    """Return the API's `nodes`, which is 0 when `all_nodes` is set."""
    return 0 if nodes == commands.ALL_NODES else nodes


def _parse_resources(request: reservations_pb2.ReserveRequest) -> tuple[Vector, tuple[str, ...]]:
    """Return the amounts per node, which are empty for whole nodes, and the GPU models."""
    if (request.nodes or request.all_nodes) and not (request.resources or request.gpu_models):
        return (), ()
    demand, models = requests.parse_demand(request.resources, request.gpu_models)
    has_node_kind = any(kind_scope(kind) == NODE for kind, _ in demand)
    if (request.nodes > 1 or request.all_nodes) and not has_node_kind:
        problem = "is set, but all requested resources are cluster-wide"
        raise InvalidRequest("nodes", problem, "add a node resource such as cpu, or omit it")
    return demand, models


def _parse_cron(text: str, duration_ms: int) -> str:
    schedule = cron.parse_schedule(text)
    gap_ms = cron.shortest_gap_ms(schedule)
    if gap_ms < duration_ms:
        problem = (
            f"{schedule!r} fires {gap_ms // 60_000} minutes apart, so its windows would overlap"
        )
        raise InvalidRequest("cron", problem, "use a shorter duration or a less frequent schedule")
    return schedule


def parse_cancel(request: reservations_pb2.CancelReservationRequest) -> commands.CancelReservation:
    return commands.CancelReservation(validation.required_id("id", request.id))


def parse_trigger(request: reservations_pb2.TriggerRequest) -> FireTrigger:
    return FireTrigger(validation.required_name("name", request.name))


def trigger_response(
    _request: reservations_pb2.TriggerRequest, outcome: records.Outcome, _state: State
) -> reservations_pb2.TriggerResponse:
    return reservations_pb2.TriggerResponse(fired_count=outcome.count, index=outcome.index)


def find(state: State, reservation_id: int) -> reservations_pb2.Reservation | None:
    """Return the template or reservation that an ID stands for, or None."""
    if template := views.template(state, reservation_id):
        return _describe_template(state, template)
    reservation = views.reservation(state, reservation_id)
    return reservation_to_proto(reservation) if reservation else None


def find_all(state: State, workflow_id: str) -> list[reservations_pb2.Reservation]:
    """Return the reservations and templates, of one workflow if it is given."""
    templates = views.templates(state, workflow_id=workflow_id)
    messages = [_describe_template(state, template) for template in templates]
    # A template that appears as its only window must not have that window listed again.
    shown_as_window = {message.id for message in messages if not message.HasField("template")}
    return messages + [
        reservation_to_proto(reservation)
        for reservation in views.reservations(state, workflow_id=workflow_id)
        if reservation.template_id not in shown_as_window
    ]


def _describe_template(state: State, view: views.TemplateView) -> reservations_pb2.Reservation:
    """Describe a template. One with a single booked window appears as that window."""
    definition = view.definition
    window = None if definition.cron else views.reservation(state, definition.reservation_id)
    message = reservation_to_proto(window) if window else template_to_proto(view)
    # Its ID is the template's, even while it appears as a window.
    message.id = definition.reservation_id
    message.template_id = 0
    if definition.name:
        message.name = definition.name
        message.limited_protection = definition.limited_protection
        message.definition.CopyFrom(definition_to_proto(to_command(definition)))
    return message


def reserve_response(
    request: reservations_pb2.ReserveRequest, outcome: records.Outcome, state: State
) -> reservations_pb2.ReserveResponse:
    reservation = find(state, outcome.subject)
    if reservation is None:
        # This is a retry, and the reservation has ended since the first attempt.
        has_known_end = request.start_ms and request.duration_ms and not request.earliest
        reservation = _Reservation(
            id=outcome.subject,
            state=_Reservation.STATE_ENDED,
            workflow_id=request.workflow_id,
            agent_id=request.agent_id,
            resources=request.resources,
            start_ms=request.start_ms,
            end_ms=request.start_ms + request.duration_ms if has_known_end else 0,
            index=outcome.index,
        )
    return reservations_pb2.ReserveResponse(reservation=reservation)


def reservation_to_proto(record: records.Reservation) -> reservations_pb2.Reservation:
    work.spend(25)
    suppliers = None
    if not record.nodes:  # A multi-node reservation has its suppliers in its per-node parts.
        suppliers = responses.suppliers_by_kind(record.demand, record.suppliers)
    return _Reservation(
        id=record.reservation_id,
        state=_Reservation.STATE_OPEN if record.open else _Reservation.STATE_BOOKED,
        agent_id=record.agent_id,
        agent_type=record.agent_type,
        workflow_id=record.workflow_id,
        principal=record.principal,
        priority=responses.PRIORITIES[record.priority],
        resources=dict(record.demand),
        remaining=dict(record.remaining),
        risk_reason=record.risk_reason,
        risk_node_id=record.risk_node_id,
        node_id=record.node_id,
        suppliers=suppliers,
        devices=responses.device_numbers(record.devices),
        start_ms=record.start_ms,
        end_ms=record.end_ms,
        index=record.index,
        pool=record.pool,
        shared_with=record.shared_with,
        idle_timeout_ms=record.idle_ms,
        nodes=map(reservation_to_proto, record.nodes),
        template_id=record.template_id,
        maintenance=record.maintenance,
        gpu_models=record.gpu_models,
    )


def template_to_proto(view: views.TemplateView) -> reservations_pb2.Reservation:
    work.spend(50 + 5 * len(view.occurrences))
    definition = view.definition
    template = reservations_pb2.ReservationTemplate(
        duration_ms=definition.duration_ms,
        nodes=_explicit_node_count(definition.nodes),
        all_nodes=definition.nodes == commands.ALL_NODES,
        cron=definition.cron,
        timezone=definition.timezone,
        expires_ms=definition.expires_ms,
        occurrences=[
            reservations_pb2.Occurrence(
                start_ms=occurrence.start_ms,
                reservation_id=occurrence.reservation_id,
                code=occurrence.code,
            )
            for occurrence in view.occurrences
        ],
    )
    for field, trigger_on in _CONDITIONS.items():
        if trigger_on == definition.trigger_on:
            setattr(template, field, definition.trigger)
    if definition.cron:
        state = _Reservation.STATE_RECURRING
    elif view.is_triggered:
        state = _Reservation.STATE_TRIGGERED
    else:
        state = _Reservation.STATE_CONDITIONAL
    return _Reservation(
        id=definition.reservation_id,
        state=state,
        agent_id=definition.agent_id,
        agent_type=definition.agent_type,
        workflow_id=definition.workflow_id,
        principal=definition.principal,
        priority=responses.PRIORITIES[definition.priority],
        resources=dict(definition.demand),
        index=view.index,
        pool=definition.pool,
        shared_with=definition.shared_with,
        idle_timeout_ms=definition.idle_ms,
        template=template,
        gpu_models=definition.gpu_models,
    )
