"""Build and check reservation requests, and describe the windows of a series."""

import time
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import reservations_pb2
from raftalloc.client.model import requests
from raftalloc.client.model.names import check_name
from raftalloc.errors import InvalidRequest
from raftalloc.values import reservation_options
from raftalloc.values.text import quote, to_text
from raftalloc.values.times import to_duration_ms, to_epoch_ms

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftalloc.values.quantities import Amount
    from raftalloc.values.times import Duration, Timestamp

MIN_LEAD_TIME_MS: Final = 1000
"""Minimum lead time, so that a start of `now` is not in the past when the cluster decides."""
_ARGUMENT_NAMES: Final = {
    "start_ms": "start_time",
    "earliest": 'start_time="earliest"',
    "duration_ms": "duration",
    "expires_after_ms": "expires_after",
}


@dataclass(frozen=True, slots=True)
class Occurrence:
    """One window of a recurring or conditional reservation.

    Attributes:
        start_time: When it opens; None for a triggered reservation that is not booked.
        reservation_id: The reservation that holds the window; 0 if it could not be booked.
        code: The rejection code if it could not be booked. The cluster keeps retrying.
    """

    start_time: datetime | None
    reservation_id: int
    code: str


def build_reserve_request(
    *,
    workflow_id: str,
    start_time: Timestamp | None = None,
    duration: Duration | None = None,
    resources: Mapping[str, Amount] | None = None,
    priority: requests.Priority = requests.Priority.MEDIUM,
    name: str = "",
    agent_id: str = "",
    agent_type: str = "",
    gpu_models: Sequence[str] = (),
    constraints: requests.Constraints = (),
    nodes: int | str | None = None,
    pool: str = "",
    cron: str | None = None,
    timezone: str | None = None,
    on_trigger: str | None = None,
    on_workflow_start: str | None = None,
    on_workflow_end: str | None = None,
    expires_after: Duration | None = None,
    shared_with: Sequence[str] = (),
    standing: bool = False,
    idle_timeout: Duration | None = None,
    tentative: bool = False,
) -> reservations_pb2.ReserveRequest:
    """Convert the arguments of `reserve_resources`, or raise `InvalidRequest`."""
    is_whole_nodes = nodes is not None and not resources
    request = reservations_pb2.ReserveRequest(
        name=check_name(name, field="name", optional=True),
        workflow_id=check_name(workflow_id, field="workflow_id"),
        agent_id=check_name(agent_id, field="agent_id", optional=True),
        agent_type=check_name(agent_type, field="agent_type", optional=True),
        priority=requests.parse_priority(priority),
        resources={} if is_whole_nodes else requests.parse_demand(resources or {}),
        gpu_models=requests.check_names(gpu_models, "gpu_models"),
        constraints=requests.parse_constraints(constraints),
        duration_ms=positive_ms(duration, "duration"),
        pool=check_name(pool, field="pool", optional=True),
        expires_after_ms=positive_ms(expires_after, "expires_after"),
        shared_with=requests.check_names(shared_with, "shared_with"),
        standing=requests.check_bool(standing, "standing"),
        tentative=requests.check_bool(tentative, "tentative"),
        idle_timeout_ms=positive_ms(idle_timeout, "idle_timeout"),
    )
    if is_earliest(start_time):
        request.earliest = True
    elif start_time is not None:
        now_ms = time.time_ns() // 10**6
        request.start_ms = to_epoch_ms(start_time, field="start_time", now_ms=now_ms)
        if isinstance(start_time, str) and request.start_ms == now_ms:
            request.start_ms = with_lead_time(request.start_ms, now_ms)
    texts = {
        "cron": cron,
        "timezone": timezone,
        "on_trigger": on_trigger,
        "on_workflow_start": on_workflow_start,
        "on_workflow_end": on_workflow_end,
    }
    complete_request(request, nodes, texts, _ARGUMENT_NAMES)
    return request


def build_change_request(
    current: reservations_pb2.Reservation,
    *,
    resources: Mapping[str, int],
    start_ms: int,
    duration_ms: int,
    nodes: int | str | None,
) -> reservations_pb2.ReserveRequest:
    """Change only the given settings of a reservation that Get returned, or raise `InvalidRequest`.

    `resources` are in canonical units, and 0 removes a kind.
    """
    if not (resources or start_ms or duration_ms or nodes is not None):
        remedy = "give new amounts, a start, a duration or a number of nodes"
        raise InvalidRequest("reservation", "nothing to change", remedy)
    if current.maintenance:
        remedy = "book an overlapping one with `raftalloc node drain`, which replaces it"
        raise InvalidRequest("reservation", f"{current.id} is a maintenance window", remedy)
    if not current.HasField("definition"):
        problem = f"{current.id} is one window of reservation {current.template_id}"
        raise InvalidRequest("reservation", problem, f"change {current.template_id} instead")
    request = reservations_pb2.ReserveRequest(
        id=current.id, limited_protection=current.limited_protection
    )
    request.MergeFrom(current.definition)
    is_triggered = current.state == current.STATE_TRIGGERED
    if is_triggered or not current.HasField("template"):
        # A condition that is met and a window that is found must not be sought again.
        request.ClearField("condition")
        request.expires_after_ms = 0
        request.start_ms = start_ms or current.start_ms
        request.earliest = not request.start_ms
        if current.end_ms:
            request.duration_ms = current.end_ms - current.start_ms
    elif start_ms:
        request.start_ms = start_ms
    if duration_ms:
        request.duration_ms = duration_ms
        request.standing = False
    _change_amounts(request, resources)
    if nodes is not None:
        request.nodes = 0
        request.all_nodes = False
    complete_request(request, nodes, {}, {})
    return request


def _change_amounts(request: reservations_pb2.ReserveRequest, resources: Mapping[str, int]) -> None:
    for kind, amount in resources.items():
        request.resources[kind] = amount
        if not amount:
            del request.resources[kind]
    if resources and not request.resources:  # The API would read that as whole nodes.
        raise InvalidRequest("resources", "none would be left", "cancel the reservation instead")


def complete_request(
    request: reservations_pb2.ReserveRequest,
    nodes: int | str | None,
    texts: Mapping[str, str | None],
    names: Mapping[str, str],
) -> None:
    """Set the node count and the text fields that are not None, then check the combination.

    The API reads 0 and "" as unset, so those are rejected here. `names` has the caller's name for
    each API field, for error messages.
    """
    if isinstance(nodes, str) and nodes.strip().lower() == "all":
        request.all_nodes = True
    elif nodes is not None:
        request.nodes = _parse_node_count(nodes, names.get("nodes", "nodes"))
    given = {field: text for field, text in texts.items() if text is not None}
    for field, text in given.items():
        if text == "":
            raise InvalidRequest(names.get(field, field), "is empty", "give a value, or omit it")
        setattr(request, field, check_name(text, field=names.get(field, field)))
    # `given` has the conditions that the message's oneof has dropped.
    fields = {field.name for field, _ in request.ListFields()} | given.keys()
    reservation_options.check_combination(fields, names)


def _parse_node_count(nodes: object, field: str) -> int:
    text = to_text(nodes)
    if text.isdecimal() and len(text) < 10 and 1 <= int(text) <= reservation_options.NODES_MAX:
        return int(text)
    remedy = f"use 1 to {reservation_options.NODES_MAX}, or all"
    raise InvalidRequest(field, f"{quote(nodes)} is not a valid number of nodes", remedy)


def is_earliest(start: object) -> bool:
    """Return whether a start time asks for the first window that fits."""
    return isinstance(start, str) and start.strip().lower() == "earliest"


def with_lead_time(start_ms: int, now_ms: int) -> int:
    """Delay a start that would be in the past by the time the cluster decides."""
    return max(start_ms, now_ms + MIN_LEAD_TIME_MS) if start_ms >= now_ms else start_ms


def positive_ms(value: Duration | None, field: str) -> int:
    """Convert an optional duration. An explicit 0 is an error, because the API reads it as unset."""
    duration_ms = to_duration_ms(value, field=field)
    if value is not None and not duration_ms:
        raise InvalidRequest(field, "must be greater than 0", "use a duration such as 30s or 2h")
    return duration_ms
