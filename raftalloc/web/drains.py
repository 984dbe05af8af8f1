"""Preview and start a drain or a maintenance window.

The page sends back the instants of the preview, so the time that it showed is the time that applies.
"""

from __future__ import annotations

import re
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Final
from zoneinfo import ZoneInfo

from raftalloc.api.json_form import to_json
from raftalloc.api.v1 import fleet_pb2
from raftalloc.client.model.drains import build_drain_request, find_replaced
from raftalloc.errors import InvalidRequest
from raftalloc.runtime.system import SystemClock
from raftalloc.values.text import quote, tidy
from raftalloc.values.times import DAYS_FROM_TODAY, to_epoch_ms
from raftalloc.values.zones import parse_zone
from raftalloc.web.arguments import parse_message, take_text

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.web.arguments import Arguments

_TIME_OF_DAY: Final = re.compile(r"[0-9]{1,2}(:[0-9]{2}){1,2}")


async def preview_drain(client: Client, arguments: Arguments) -> dict[str, object]:
    """Return the instants that the typed times stand for, and what they would replace."""
    request, now_ms = await _parse_request(client, arguments)
    if 0 < request.deadline_ms < now_ms:
        raise InvalidRequest("deadline", "is in the past", "use a later time, or now")
    return await _describe(client, request, now_ms)


async def drain(client: Client, arguments: Arguments) -> dict[str, object]:
    """Drain a node or book its maintenance. The result also has the fields of the preview."""
    request, now_ms = await _parse_request(client, arguments)
    description = await _describe(client, request, now_ms)
    return {**to_json(await client.fleet.drain(request)), **description}


async def _describe(
    client: Client, request: fleet_pb2.DrainRequest, now_ms: int
) -> dict[str, object]:
    listed = await client.fleet.list_nodes(fleet_pb2.ListNodesRequest(node_id=request.node_id))
    replaced = find_replaced(next(iter(listed.nodes), None), request, now_ms)
    return {
        "deadline_ms": request.deadline_ms,
        "start_ms": request.start_ms,
        "duration_ms": request.duration_ms,
        "replaced_deadline_ms": replaced.deadline_ms,
        "replaced_windows": [to_json(window) for window in replaced.windows],
    }


async def _parse_request(
    client: Client, arguments: Arguments
) -> tuple[fleet_pb2.DrainRequest, int]:
    """Return the request and the current time. Each setting is typed text, or else milliseconds."""
    deadline = tidy(take_text(arguments, "deadline"))
    start = tidy(take_text(arguments, "start"))
    duration = tidy(take_text(arguments, "duration"))
    zone = take_text(arguments, "zone") or "UTC"
    given = parse_message(arguments, fleet_pb2.DrainRequest)
    # An idle cluster's clock lags behind the wall clock.
    now_ms = max((await client.admin.status()).clock_ms, SystemClock().wall_ms())
    request = build_drain_request(
        given.node_id,
        deadline_ms=_parse_time(deadline, "deadline", zone, now_ms)
        if deadline
        else given.deadline_ms,
        start_ms=_parse_time(start, "start", zone, now_ms) if start else given.start_ms,
        duration=duration or (f"{given.duration_ms}ms" if given.duration_ms else None),
        in_place=given.in_place,
    )
    return request, now_ms


def _parse_time(text: str, field: str, zone: str, now_ms: int) -> int:
    """Read a time as the CLI does, but in the browser's `zone` unless it names its own."""
    if _TIME_OF_DAY.fullmatch(text):
        problem = f"{quote(text)} is ambiguous without a date or a unit"
        raise InvalidRequest(field, problem, "use 30m, 18h or a date such as 2027-01-09 18:00")
    if text.lower() in DAYS_FROM_TODAY:
        today = datetime.fromtimestamp(now_ms // 1000, ZoneInfo(parse_zone(zone))).date()
        text = str(today + timedelta(days=DAYS_FROM_TODAY[text.lower()]))
    try:
        to_epoch_ms(f"{text} UTC", field=field)
    except InvalidRequest:
        return to_epoch_ms(text, field=field, now_ms=now_ms)
    return to_epoch_ms(f"{text} {zone}", field=field)
