"""Preview and start a drain or a maintenance window.

On confirmation the page sends the typed text again, so that a duration counts from then. It also
sends the preview that it showed. If the text now has another effect, nothing is done.
"""

import re
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Final, NamedTuple
from zoneinfo import ZoneInfo

from raftalloc.api.json_form import to_json
from raftalloc.api.v1 import fleet_pb2
from raftalloc.client.model.drains import build_drain_request, find_replaced
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.runtime.system import SystemClock
from raftalloc.values.text import quote, tidy
from raftalloc.values.times import DAYS_FROM_TODAY, is_bare_date, is_relative_time, to_epoch_ms
from raftalloc.values.zones import parse_zone
from raftalloc.web.arguments import require_unit, take_duration, take_text
from raftalloc.web.endings import find_drain_ending
from raftalloc.web.fleet import read_status

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.web.arguments import Arguments

_TIME_OF_DAY: Final = re.compile(r"[0-9]{1,2}(:[0-9]{2}){1,2}")
_FROM_NOW: Final = re.compile(r"^((now ?)?\+|in )", re.IGNORECASE)
_WITH_OFFSET: Final = re.compile(r".*[T ].*[+-][0-9:]+")


class _Time(NamedTuple):
    """A typed time. `at_ms` is 0 if there is none, and `delay_ms` is set if it counts from now."""

    at_ms: int = 0
    delay_ms: int | None = None

    def describe(self) -> dict[str, int] | None:
        """Return a form that stays the same while the dialog is open."""
        if self.delay_ms is not None:
            return {"delay_ms": self.delay_ms}
        return {"at_ms": self.at_ms} if self.at_ms else None


class _Plan(NamedTuple):
    request: fleet_pb2.DrainRequest
    preview: dict[str, object]
    allocations_count: int
    deadline: _Time
    pool: str


async def preview_drain(client: Client, arguments: Arguments) -> dict[str, object]:
    """Return what the typed times stand for, what they would replace, and when the work would end."""
    plan = await _plan(client, arguments)
    ending = await find_drain_ending(client, plan.request, plan.pool, plan.deadline.describe())
    return {"plan": plan.preview, "ending": ending}


async def drain(client: Client, arguments: Arguments) -> dict[str, object]:
    """Drain a node or book its maintenance, unless that would differ from `previewed`.

    The result has the preview, the instants that apply, and what became of the allocations.
    """
    request, preview, count_before, *_ = await _plan(client, arguments)
    if arguments.get("previewed") != preview:
        raise Rejected(
            "PREVIEW_CHANGED",
            "the effect has changed since the preview, so nothing was done",
            remedy="read the new preview, and confirm again",
        )
    response = await client.fleet.drain(request)
    if preview["deadline"] == {"delay_ms": 0}:
        # The response may still count them, but they have no time to move.
        response.moving_count = response.staying_count = 0
    return {
        **to_json(response),
        **preview,
        "deadline_ms": request.deadline_ms,
        "ends_ms": response.ends_ms,
        "start_ms": request.start_ms,
        "ended_count": max(count_before - response.moving_count - response.staying_count, 0),
    }


async def _plan(client: Client, arguments: Arguments) -> _Plan:
    node_id = take_text(arguments, "node_id")
    duration = take_duration(arguments, "duration")
    zone = take_text(arguments, "zone") or "UTC"
    listed = await client.fleet.list_nodes(fleet_pb2.ListNodesRequest(node_id=node_id))
    node = next(iter(listed.nodes), None)
    # An idle cluster's clock lags behind the wall clock.
    now_ms = max((await read_status(client)).clock_ms, SystemClock().wall_ms())
    deadline = _parse_time(take_text(arguments, "deadline"), "deadline", zone, now_ms)
    start = _parse_time(take_text(arguments, "start"), "start", zone, now_ms)
    request = build_drain_request(
        node_id,
        deadline_ms=deadline.at_ms,
        start_ms=start.at_ms,
        duration=duration or None,
        in_place=False,
    )
    replaced = find_replaced(node, request, now_ms)
    preview: dict[str, object] = {
        "deadline": deadline.describe(),
        "start": start.describe(),
        "duration_ms": request.duration_ms,
        "replaced_deadline_ms": replaced.deadline_ms,
        "replaced_windows": [
            {"start_ms": each.start_ms, "end_ms": each.end_ms} for each in replaced.windows
        ],
    }
    node = node or fleet_pb2.Node()
    pool = node.attributes.get(POOL_ATTRIBUTE, "")
    return _Plan(request, preview, node.allocations_count, deadline, pool)


def _parse_time(typed: str, field: str, zone: str, now_ms: int) -> _Time:
    """Read a time as the CLI does, but refuse one that is ambiguous or has passed."""
    text = tidy(typed)
    if not text:
        return _Time()
    if _TIME_OF_DAY.fullmatch(text):
        problem = f"{quote(text)} is ambiguous without a date or a unit"
        raise InvalidRequest(field, problem, "use 30m, 18h or a date such as 2027-01-09 18:00")
    if text.lower() in DAYS_FROM_TODAY:
        today = datetime.fromtimestamp(now_ms // 1000, ZoneInfo(parse_zone(zone))).date()
        text = str(today + timedelta(days=DAYS_FROM_TODAY[text.lower()]))
    if is_relative_time(text):
        require_unit(_FROM_NOW.sub("", text), field)
        at_ms = to_epoch_ms(text, field=field, now_ms=now_ms)
        parsed = _Time(at_ms, at_ms - now_ms)
    else:
        parsed = _Time(_parse_fixed_time(text, field, zone))
    if parsed.at_ms < now_ms:
        at_once = "leave it empty to start now" if field == "start" else "type now"
        raise InvalidRequest(field, "is in the past", f"use a later time, or {at_once}")
    return parsed


def _parse_fixed_time(text: str, field: str, zone: str) -> int:
    """Read a date and time in the browser's `zone`, unless it names its own."""
    try:
        wall_ms = to_epoch_ms(f"{text} UTC", field=field)
    except InvalidRequest:
        return to_epoch_ms(text, field=field)
    at_ms = to_epoch_ms(f"{text} {zone}", field=field)
    if is_bare_date(text) or _WITH_OFFSET.fullmatch(text):
        return at_ms
    offset = datetime.fromtimestamp(at_ms // 1000, ZoneInfo(parse_zone(zone))).utcoffset()
    if offset != timedelta(milliseconds=wall_ms - at_ms):
        problem = f"does not exist in {zone}, where the clocks go forward then"
        raise InvalidRequest(field, problem, "use a time before or after the change")
    return at_ms
