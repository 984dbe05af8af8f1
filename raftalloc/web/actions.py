"""The writes that the page can make. The cluster checks the user's permission for each."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.api.json_form import to_json
from raftalloc.api.v1 import allocator_pb2, fleet_pb2, queue_pb2, reservations_pb2, throttle_pb2
from raftalloc.client.model.drains import build_drain_request
from raftalloc.errors import InvalidRequest
from raftalloc.runtime.system import SystemClock
from raftalloc.values.times import to_duration_ms, to_epoch_ms
from raftalloc.web import quota_editor
from raftalloc.web.arguments import parse_message, take_text
from raftalloc.web.queries import rpc

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.web.arguments import Arguments
    from raftalloc.web.queries import Handler


async def _drain(client: Client, arguments: Arguments) -> dict[str, object]:
    within_ms = to_duration_ms(take_text(arguments, "deadline").strip() or None, field="deadline")
    start = take_text(arguments, "start").strip()
    duration = take_text(arguments, "duration").strip() or None
    zone = take_text(arguments, "zone") or "UTC"
    given = parse_message(arguments, fleet_pb2.DrainRequest)
    # An idle cluster's clock lags behind the wall clock.
    now_ms = max((await client.admin.status()).clock_ms, SystemClock().wall_ms())
    request = build_drain_request(
        given.node_id,
        deadline_ms=now_ms + within_ms if within_ms else given.deadline_ms,
        start_ms=_parse_start(start, zone, now_ms) if start else 0,
        duration=duration,
        in_place=given.in_place,
    )
    response = await client.fleet.drain(request)
    return {**to_json(response), "start_ms": request.start_ms, "deadline_ms": request.deadline_ms}


def _parse_start(text: str, zone: str, now_ms: int) -> int:
    """Read a time in the browser's `zone`, unless it is relative or names its own."""
    try:
        to_epoch_ms(f"{text} UTC", field="start")
    except InvalidRequest:
        return to_epoch_ms(text, field="start", now_ms=now_ms)
    return to_epoch_ms(f"{text} {zone}", field="start")


_ACTIONS: Final[dict[str, Handler]] = {
    "cordon": rpc(lambda client: client.fleet.cordon, fleet_pb2.CordonRequest),
    "uncordon": rpc(lambda client: client.fleet.uncordon, fleet_pb2.UncordonRequest),
    "drain": _drain,
    "cancel": rpc(lambda client: client.allocator.cancel, allocator_pb2.CancelRequest),
    "terminate": rpc(lambda client: client.allocator.terminate, allocator_pb2.TerminateRequest),
    "prioritize": rpc(lambda client: client.queue.prioritize, queue_pb2.PrioritizeRequest),
    "cancel_reservation": rpc(
        lambda client: client.reservations.cancel, reservations_pb2.CancelReservationRequest
    ),
    "resume_provider": rpc(
        lambda client: client.throttle.resume_provider, throttle_pb2.ResumeProviderRequest
    ),
    "preview_quota": quota_editor.preview_edit,
    "edit_quota": quota_editor.apply_edit,
}


async def run(client: Client, name: str, arguments: Arguments) -> object:
    """Perform an action and return its result."""
    if name not in _ACTIONS:
        raise InvalidRequest("action", f"{name!r:.40} is not known", "reload the page")
    return await _ACTIONS[name](client, arguments)
