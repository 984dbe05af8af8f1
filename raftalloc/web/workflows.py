"""The queries about live and ended workflows.

Allocations come from the rollups. The event log adds preemption notices, operators' reasons and the
requests that never started.
"""

import json
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from raftalloc.analytics.rollups.measures import DAY_MS, HOUR_MS, MINUTE_MS
from raftalloc.api.json_form import to_json
from raftalloc.api.v1 import allocator_pb2, events_pb2, rollups_pb2, types_pb2
from raftalloc.core.model import rejections
from raftalloc.errors import InvalidRequest
from raftalloc.values.times import iso_time
from raftalloc.web.arguments import parse_message, take_text
from raftalloc.web.history import resolve_start
from raftalloc.web.tokens import MINUTES_KEPT_MS

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.client.client import Client
    from raftalloc.web.arguments import Arguments

ROWS_MAX: Final = 1_000
TIMELINE_CALLS_MAX: Final = 4
HISTORY_CALLS_MAX: Final = 4
AGENTS_MAX: Final = 20
CONFIRMED_MAX: Final = 50
CALLING_MS: Final = 5 * MINUTE_MS
"""Calls do not say when their workflow ends, so one that has called this recently counts as live."""
_MEASURES: Final = ("grants", "allocations", "waiting", "preemptions", "rejections", "api_billed")
_FOLLOW_UP_CODES: Final = frozenset(
    (
        rejections.ALREADY_ENDED, rejections.KIND_NOT_HELD, rejections.LEASE_EXPIRED,
        rejections.NO_LEASE, rejections.NOT_MIGRATABLE, rejections.NOT_RESIZABLE,
        rejections.NOT_WAITING, rejections.RATE_LIMIT_CHANGED, rejections.STALE_TOKEN,
        rejections.UNKNOWN_ALLOCATION, rejections.UNKNOWN_RATE_LIMIT,
    )
)  # fmt: skip
"""Rejections of commands on existing work or settings. `Refused` does not name its command."""
_FOLLOW_UP_FIELDS: Final = ("amounts", "delegation_id", "extension_ms", "parent_token")
"""The fields of extensions and delegations, which share their codes with requests."""


@dataclass
class Work:
    """An allocation or request. `state` is LIVE, WAITING, REJECTED or an end reason."""

    id: int
    state: str
    agent_id: str
    agent_type: str = ""
    resources: dict[str, int] = field(default_factory=dict)
    node_id: str = ""
    waiting_count: int = 1
    queued_ms: int = 0
    granted_ms: int = 0
    notice_ms: int = 0
    ended_ms: int = 0
    preempted: bool = False
    detail: str = ""
    periods: list[object] = field(default_factory=list)


async def list_workflows(client: Client, arguments: Arguments) -> dict[str, object]:
    """Return the totals of each workflow that held, awaited or called anything in the period."""
    request = parse_message(resolve_start(arguments, "from_ms"), rollups_pb2.RollupsRequest)
    request.measures[:] = _MEASURES
    request.group_by[:] = ["workflow"]
    response = await client.usage.rollups(request)
    rows = [
        {"name": row.group[0], **dict(zip(_MEASURES, map(int, row.values), strict=True))}
        for row in response.rows
        if row.group[0]
    ]
    days = await _find_active_days(client, request)
    live = await _find_live(client, request, response.until_ms)
    for row in rows:
        row["is_live"] = row["name"] in live
        row["first_day_ms"], row["last_day_ms"] = days.get(row["name"], (0, 0))
    return {"rows": rows, "warnings": list(response.warnings)}


async def _find_live(client: Client, request: rollups_pb2.RollupsRequest, now_ms: int) -> set[str]:
    """Return the workflows that hold or await resources, or have called recently."""
    calls = await _read_recent(client, request, ["api_billed"], now_ms - CALLING_MS)
    # Work that has just ended is still in these totals, so the cluster confirms each.
    recent = await _read_recent(client, request, ["allocations", "waiting"], now_ms - MINUTE_MS)
    unsure = sorted(recent - calls)
    if len(unsure) > CONFIRMED_MAX:
        return calls | recent
    for name in unsure:
        listed = await client.allocator.list(
            allocator_pb2.ListRequest(workflow_id=name, page_size=1)
        )
        if listed.allocations:
            calls.add(name)
    return calls


async def _read_recent(
    client: Client, selection: rollups_pb2.RollupsRequest, measures: list[str], from_ms: int
) -> set[str]:
    request = rollups_pb2.RollupsRequest(
        measures=measures, group_by=["workflow"], under=selection.under, from_ms=from_ms
    )
    rows = (await client.usage.rollups(request)).rows
    return {row.group[0] for row in rows if row.group[0] and any(map(int, row.values))}


async def _find_active_days(
    client: Client, request: rollups_pb2.RollupsRequest
) -> dict[object, tuple[int, int]]:
    """Return the first and last day (UTC) of each workflow, or nothing if there are too many."""
    request.step_ms = DAY_MS
    try:
        response = await client.usage.rollups(request)
    except InvalidRequest:
        return {}
    days: dict[object, tuple[int, int]] = {}
    for row in response.rows:
        first_ms, _ = days.get(row.group[0], (row.start_ms, 0))
        days[row.group[0]] = first_ms, row.start_ms
    return days


async def describe_work(client: Client, arguments: Arguments) -> dict[str, object]:
    """Return the allocations and requests of a workflow or agent, in order of submission."""
    request = parse_message(resolve_start(arguments, "from_ms"), events_pb2.HistoryRequest)
    owner: dict[str, Any] = {"workflow_id": request.workflow_id, "agent_id": request.agent_id}
    if not any(owner.values()):
        raise InvalidRequest("workflow_id", "is required")
    request.page_size = ROWS_MAX
    history = await client.events.history(request)
    timeline = await _read_timeline(client, events_pb2.TimelineRequest(**owner), request.from_ms)
    pending = await client.allocator.list(
        allocator_pb2.ListRequest(
            **owner, state=types_pb2.Allocation.STATE_WAITING, page_size=ROWS_MAX
        )
    )
    events = _with_details(timeline.events)
    rows = [
        *_allocations(history.rows, events),
        *(each for each in _unstarted(events) if _is_between(each, request.from_ms, request.to_ms)),
        *map(_waiting, pending.allocations),
    ]
    rows.sort(key=lambda each: (each.queued_ms or each.granted_ms or each.ended_ms, each.id))
    warnings = []
    if history.next_page_before or pending.next_page_after:
        warnings.append(f"only {ROWS_MAX:,} allocations and pending requests each are shown")
    for from_ms, missing in (
        (history.complete_from_ms, "allocations that ended"),
        (timeline.complete_from_ms, "rejections, withdrawn requests and operators' reasons"),
    ):
        if from_ms > request.from_ms:
            warnings.append(f"{missing} before {iso_time(from_ms)} are not shown")
    return {"rows": list(map(vars, rows)), "now_ms": history.to_ms, "warnings": warnings}


async def describe_calls(client: Client, arguments: Arguments) -> dict[str, object]:
    """Return the period of a workflow's API calls, to the minute where it is kept, and whether it still calls."""
    workflow_id = take_text(arguments, "workflow_id")
    request = parse_message(resolve_start(arguments, "from_ms"), rollups_pb2.RollupsRequest)
    request.measures[:] = ["api_billed"]
    request.filters.add(dimension="workflow", values=[workflow_id])
    request.step_ms = HOUR_MS
    hours = await client.usage.rollups(request)
    if not hours.rows:
        return {"first_ms": 0, "last_ms": 0, "is_calling": False}
    now_ms = hours.until_ms

    async def list_steps(hour_ms: int) -> list[int]:
        if hour_ms > now_ms - MINUTES_KEPT_MS:
            request.from_ms = hour_ms
            request.until_ms = hour_ms + HOUR_MS if hour_ms + HOUR_MS < now_ms else 0
            request.step_ms = MINUTE_MS
            if rows := (await client.usage.rollups(request)).rows:
                return [rows[0].start_ms, rows[-1].start_ms + MINUTE_MS]
        return [hour_ms, hour_ms + HOUR_MS]

    first_ms, _ = await list_steps(hours.rows[0].start_ms)
    _, last_ms = await list_steps(hours.rows[-1].start_ms)
    return {"first_ms": first_ms, "last_ms": last_ms, "is_calling": last_ms > now_ms - CALLING_MS}


async def list_ended(client: Client, arguments: Arguments) -> events_pb2.HistoryResponse:
    """Return a page of the allocations that ended in a period, newest grant first.

    The history also lists those that were live at the end of the period, and have ended since.
    """
    request = parse_message(resolve_start(arguments, "from_ms"), events_pb2.HistoryRequest)
    request.ended_only = True
    wanted = request.page_size or ROWS_MAX
    rows: list[events_pb2.HistoryResponse.Row] = []
    for _ in range(HISTORY_CALLS_MAX):
        page = await client.events.history(request)
        rows += [row for row in page.rows if not 0 < request.to_ms < row.ended_ms]
        if len(rows) >= wanted or not page.next_page_before:
            break
        request.page_before = page.next_page_before
        request.page_size = ROWS_MAX
    # A page ends with a whole log entry.
    lowest_index = rows[wanted - 1].index if len(rows) > wanted else 0
    kept = [row for row in rows if row.index >= lowest_index]
    if len(kept) < len(rows):
        page.next_page_before = lowest_index
    return events_pb2.HistoryResponse(
        rows=kept,
        next_page_before=page.next_page_before,
        from_ms=page.from_ms,
        complete_from_ms=page.complete_from_ms,
    )


async def find_unstarted(client: Client, arguments: Arguments) -> dict[str, object]:
    """Return the requests that never ran, of the agents whose ID contains `search`, newest first."""
    search = take_text(arguments, "search")
    request = parse_message(resolve_start(arguments, "from_ms"), rollups_pb2.RollupsRequest)
    request.measures[:] = ["rejections", "waiting"]
    request.group_by[:] = ["agent"]
    try:
        totals, is_complete = list((await client.usage.rollups(request)).rows), True
    except InvalidRequest:  # There are too many agents.
        totals, is_complete = [], False
    # Most agents that waited were granted, so those with rejections or timeouts come first.
    names = (row.group[0] for row in sorted(totals, key=lambda row: row.values[0] == "0"))
    matches = (name for name in names if search.casefold() in name.casefold())
    agents = list(dict.fromkeys([search, *matches]))  # The rollups count only shortages.
    is_complete &= len(agents) <= AGENTS_MAX
    rows: list[Work] = []
    for agent_id in agents[:AGENTS_MAX]:
        query = events_pb2.TimelineRequest(agent_id=agent_id, page_size=ROWS_MAX)
        page = await client.events.timeline(query)
        is_complete &= not page.next_page_before or page.complete_from_ms <= request.from_ms
        found = _unstarted(_with_details(page.events))
        rows += [each for each in found if _is_between(each, request.from_ms, request.until_ms)]
    rows.sort(key=lambda each: -each.ended_ms)
    warnings = [] if is_complete else ["some may be missing, because too much work matches"]
    return {"rows": list(map(vars, rows[:ROWS_MAX])), "warnings": warnings}


def _is_between(work: Work, from_ms: int, to_ms: int) -> bool:
    """Return whether work ended in a period. A `to_ms` of 0 means now."""
    return from_ms <= work.ended_ms and not 0 < to_ms < work.ended_ms


def _with_details(newest_first: Sequence[events_pb2.Event]) -> list[tuple[events_pb2.Event, Any]]:
    return [(each, json.loads(each.detail_json)) for each in reversed(newest_first)]


async def _read_timeline(
    client: Client, request: events_pb2.TimelineRequest, from_ms: int
) -> events_pb2.TimelineResponse:
    result = events_pb2.TimelineResponse()
    request.page_size = ROWS_MAX
    for _ in range(TIMELINE_CALLS_MAX):
        page = await client.events.timeline(request)
        result.events.extend(page.events)
        result.complete_from_ms = page.complete_from_ms
        request.page_before = page.next_page_before
        if not page.next_page_before or page.complete_from_ms < from_ms:
            break
    return result


def _allocations(
    rows: Sequence[events_pb2.HistoryResponse.Row], events: Sequence[tuple[events_pb2.Event, Any]]
) -> list[Work]:
    by_id = {
        row.allocation_id: Work(
            row.allocation_id,
            row.end_reason or "LIVE",
            row.agent_id,
            row.agent_type,
            dict(row.resources),
            row.node_id,
            queued_ms=row.granted_ms - row.waited_ms if row.waited_ms else 0,
            granted_ms=row.granted_ms,
            ended_ms=row.ended_ms,
            preempted=row.preempted,
            periods=[to_json(period) for period in row.periods],
        )
        for row in rows
    }
    terminations = {(each.index, each.subject) for each, _ in events if each.type == "Terminated"}
    for event, detail in events:
        if not (work := by_id.get(event.subject)):
            continue
        if event.type == "Preempting":
            work.notice_ms = work.notice_ms or event.at_ms
            if (event.index, event.subject) not in terminations:  # Those have given the reason.
                work.detail = f"preempted for {detail['preemptor']}" * (detail["preemptor"] > 0)
        elif event.type in ("Spared", "Stayed"):
            work.notice_ms = 0
            work.detail = ""
        elif event.type == "Migrating":
            work.detail = f"replaced by {detail['replacement']}"
        elif event.type == "Terminated" and (work.state == "TERMINATED" or detail["deadline_ms"]):
            # Within a grace period, the work still runs or its holder has released it.
            work.detail = _describe_termination(detail)
    return list(by_id.values())


def _unstarted(events: Sequence[tuple[events_pb2.Event, Any]]) -> Iterator[Work]:
    """Yield the requests that were rejected or that left the queue without a grant."""
    queued = {
        event.subject: (event.at_ms, detail) for event, detail in events if event.type == "Queued"
    }
    reasons = {
        (event.index, event.subject): _describe_termination(detail)
        for event, detail in events
        if event.type == "Terminated"
    }
    for event, detail in events:
        if event.type == "Withdrawn":
            queued_ms, request = queued.get(event.subject, (0, {}))
            yield Work(
                event.subject,
                detail["reason"],
                event.agent_id,
                request.get("agent_type", ""),
                request.get("demand", {}),
                waiting_count=detail["count"],
                queued_ms=queued_ms,
                ended_ms=event.at_ms,
                detail=reasons.get((event.index, event.subject), ""),
            )
        elif event.type == "Refused" and _is_request(detail):
            rejection = rejections.Rejection(
                detail["code"], detail["field"], detail["subject"], tuple(detail["numbers"].items())
            )
            yield Work(
                0,
                "REJECTED",
                event.agent_id,
                detail["agent_type"],
                ended_ms=event.at_ms,
                detail=rejections.describe(rejection),
            )


def _is_request(refused: dict[str, Any]) -> bool:
    """Return whether a rejection is that of a request for resources or calls."""
    if refused["code"] == rejections.WRONG_OWNER:
        return bool(refused["field"] == "reservation_id")  # A draw from another's reservation.
    return refused["code"] not in _FOLLOW_UP_CODES and refused["field"] not in _FOLLOW_UP_FIELDS


def _waiting(request: types_pb2.Allocation) -> Work:
    return Work(
        request.id,
        "WAITING",
        request.agent_id,
        request.agent_type,
        dict(request.resources),
        waiting_count=request.waiting_count,
        queued_ms=request.queued_ms,
    )


def _describe_termination(detail: dict[str, str]) -> str:
    """An idle timeout has no principal."""
    principal, reason = detail["principal"], detail["reason"]
    return f"by {principal}: {reason}" if principal else reason
