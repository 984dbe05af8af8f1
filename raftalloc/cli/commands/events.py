"""`raftalloc events`: the append-only allocation event log."""

from __future__ import annotations

import contextlib
import json
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftalloc.api.v1 import events_pb2, fleet_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.connection import Connection, connected, group_now_ms
from raftalloc.client.model.adjustments import change_told, reasons_told
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from raftalloc.client.client import Client

app = typer.Typer(no_args_is_help=True, help="Read and follow the event log.")

Types = Annotated[
    list[str] | None,
    typer.Option(
        "--type",
        metavar="TYPE",
        help="Filter by event type, such as Granted, Queued or Ended; repeatable.",
    ),
]
Agent = Annotated[str, typer.Option("--agent", "-a", help="Filter by agent ID.")]
Workflow = Annotated[str, typer.Option("--workflow", "-w", help="Filter by workflow ID.")]
Subject = Annotated[
    int, typer.Option(metavar="ID", help="Filter by allocation, request or reservation ID.")
]
Everything = Annotated[
    bool,
    typer.Option(
        "--all",
        help="Include session and idempotency events, which are hidden unless named by --type.",
    ),
]
Index = Annotated[
    int, typer.Option("--from", metavar="INDEX", min=0, help="Log index to start at.")
]
BOOKKEEPING = frozenset(("SessionOpened", "SessionsExpired", "Answered"))
"""Idempotency events. They accompany every request, so they are hidden by default."""
EVENT_LABELS = {
    "Aged": "priority raised by ageing",
    "Answered": "result saved for retries",
    "BudgetReached": "budget threshold reached",
    "KindDefined": "resource kind added",
    "LeaderTook": "new leader",
    "PastReset": "historical usage reset",
    "PromiseDropped": "planned start cancelled",
    "Promised": "start planned",
    "RulesSwitched": "rules version changed",
    "Sought": "searched for preemption victims",
    "Spared": "preemption cancelled",
    "Stayed": "migration cancelled",
    "Unpromised": "no start could be planned",
    "WeightsSet": "placement weights updated",
    "WorkloadSet": "typical demand mix updated",
}
"""Descriptions of event types whose names are unclear. The name is printed too, for `--type`."""
TAIL_EVENTS = 10
TAIL_BACK_ENTRIES = 20_000
"""Maximum number of entries `tail` scans backwards. An idle cluster mostly logs ticks, which have
no events.
"""
READ_EVENTS = 100
PAGE_ENTRIES = 500


@app.command("tail")
@connected
def tail(
    connection: Connection,
    start: Index = 0,
    lines: Annotated[
        int, typer.Option("--lines", "-n", min=0, help="Number of recent events to show first.")
    ] = TAIL_EVENTS,
    types: Types = None,
    agent: Agent = "",
    workflow: Workflow = "",
    subject: Subject = 0,
    everything: Everything = False,
) -> None:
    """Show recent events, then follow new ones until Ctrl-C.

    With --json, prints one event per line.
    """
    filtered = _filter(types, agent, workflow, subject)
    hidden = _hidden(types, everything=everything)

    async def follow(client: Client) -> None:
        index = start
        if not start:
            latest, index = await _latest(client, lines, filtered, hidden)
            for event in latest:
                show_event(event, as_json=connection.as_json)
        request = events_pb2.WatchRequest(from_index=index, filter=filtered)
        async with contextlib.aclosing(client.events.watch(request)) as responses:
            async for response in responses:
                for event in response.events:
                    if event.type not in hidden:
                        show_event(event, as_json=connection.as_json)

    connection.ask(follow)


async def _latest(
    client: Client, count: int, filtered: events_pb2.EventFilter, hidden: Collection[str]
) -> tuple[list[events_pb2.Event], int]:
    """Return up to `count` recent events, oldest first, and the index to resume from."""
    status = await client.admin.status()
    near = events_pb2.ReadRequest(from_index=max(status.stored_index, 1), page_size=1)
    # Get the bounds from the replica that will also serve the pages.
    bounds = await client.events.read(near)
    head = bounds.head_index
    lowest = max(bounds.lowest_index, head + 1 - TAIL_BACK_ENTRIES, 1)
    found: list[events_pb2.Event] = []
    begin = head + 1
    while len(found) < count and begin > lowest:
        end, begin = begin, max(begin - PAGE_ENTRIES, lowest)
        between = await _between(client, begin, end, filtered)
        found = [event for event in between if event.type not in hidden] + found
    return found[max(len(found) - count, 0) :], head + 1


async def _between(
    client: Client, begin: int, end: int, filtered: events_pb2.EventFilter
) -> list[events_pb2.Event]:
    """Return the events of the log entries in `[begin, end)`."""
    found: list[events_pb2.Event] = []
    while begin < end:
        request = events_pb2.ReadRequest(from_index=begin, page_size=end - begin, filter=filtered)
        answer = await client.events.read(request)
        found += answer.events
        if answer.next_index <= begin:
            break
        begin = answer.next_index
    return [event for event in found if event.index < end]


@app.command("read")
@connected
def read(
    connection: Connection,
    start: Index = 0,
    limit: Annotated[
        int, typer.Option(min=0, help="Maximum number of events; 0 for all.")
    ] = READ_EVENTS,
    types: Types = None,
    agent: Agent = "",
    workflow: Workflow = "",
    subject: Subject = 0,
    everything: Everything = False,
) -> None:
    """Print past events, oldest first.

    With --json, prints one event per line.
    """
    filtered = _filter(types, agent, workflow, subject)
    hidden = _hidden(types, everything=everything)

    async def read_all(client: Client) -> None:
        index, shown = start or await _lowest_index(client), 0
        while True:
            page = events_pb2.ReadRequest(from_index=index, page_size=PAGE_ENTRIES, filter=filtered)
            answer = await client.events.read(page)
            for event in answer.events:
                if event.type in hidden:
                    continue
                show_event(event, as_json=connection.as_json)
                shown += 1
                if shown == limit:
                    return
            if answer.next_index > answer.head_index or answer.next_index <= index:
                return
            index = answer.next_index

    connection.ask(read_all)


async def _lowest_index(client: Client) -> int:
    status = await client.admin.status()
    return max(status.lowest_index, 1)


@app.command("history")
@connected
def history(
    connection: Connection,
    agent: Agent = "",
    workflow: Workflow = "",
    since: Annotated[
        str,
        typer.Option(
            metavar="TIME",
            help="Show allocations granted since this time, such as 24h or 2026-12-01T09:00:00Z.",
        ),
    ] = "",
    limit: Annotated[
        int, typer.Option(min=0, help="Maximum number of rows; 0 for all.")
    ] = READ_EVENTS,
) -> None:
    """List the live and ended allocations of an agent or workflow, newest first."""
    if not agent and not workflow:
        raise InvalidRequest(
            "agent", "an agent or workflow is required", "pass --agent or --workflow"
        )

    async def ask(client: Client) -> events_pb2.HistoryResponse:
        request = events_pb2.HistoryRequest(agent_id=agent, workflow_id=workflow)
        if since:
            now_ms = await group_now_ms(client)
            request.from_ms = arguments.past(since, field="since", now_ms=now_ms)
        answer = events_pb2.HistoryResponse()
        async for row in client.events.history_all(request):
            if limit and len(answer.rows) == limit:
                answer.next_page_before = answer.rows[-1].index
                break
            answer.rows.append(row)
        return answer

    answer = connection.ask(ask)
    connection.show(answer, lambda: _draw_history(answer, limit))


def _draw_history(answer: events_pb2.HistoryResponse, limit: int) -> None:
    rows = (
        (
            str(row.allocation_id),
            row.agent_id,
            row.workflow_id or "-",
            output.amounts(row.resources),
            row.node_id or "-",
            output.span(row.waited_ms),
            output.moment(row.granted_ms),
            output.span(row.ended_ms - row.granted_ms) if row.ended_ms else "live",
            row.end_reason or "-",
        )
        for row in answer.rows
    )
    columns = (
        "ID#",
        "AGENT",
        "WORKFLOW",
        "RESOURCES",
        "NODE",
        "WAITED#",
        "GRANTED",
        "HELD#",
        "END REASON",
    )
    output.console().print(output.table("", columns, rows))
    if answer.next_page_before:
        output.say("", note=f"showing the newest {limit}; --limit 0 lists all")


def show_event(event: events_pb2.Event, *, as_json: bool) -> None:
    """Print an event on one line. JSON output expands `detail_json` into a `detail` object."""
    if as_json:
        line = output.plain(event)
        line["detail"] = json.loads(event.detail_json)
        del line["detail_json"]
        output.show_json(line, line=True)
        return
    about = " ".join(
        part
        for part in (
            str(event.subject or ""),
            event.agent_id,
            event.workflow_id,
            event.node_id,
            details(event),
        )
        if part
    )
    place = f"{event.index}/{event.sequence}"
    output.say(
        f"{output.moment(event.at_ms)} {place:>10} {event.type:<16} {about}",
        note=EVENT_LABELS.get(event.type, ""),
    )


def details(event: events_pb2.Event) -> str:
    """Summarize the type-specific fields of an event."""
    detail = json.loads(event.detail_json)
    amounts = detail.get("demand") or detail.get("capacity") or detail.get("limits") or {}
    words = [str(detail[name]) for name in ("quota", "name") if detail.get(name)]
    words += [output.amounts(amounts)] if amounts else []
    if detail.get("shares"):
        words.append(output.shares(detail["shares"]))
    if detail.get("retry_ms"):
        words.append(f"retry at {output.moment(detail['retry_ms'])}")
    words += _of_quota(event.type, detail)
    words += [str(detail[name]) for name in ("reason", "code", "replica_id") if detail.get(name)]
    if event.type == "NodeStateChanged":
        words.append(output.enum_name(fleet_pb2.Node.State.Name(detail["state"])))
    return " ".join(words)


def _of_quota(name: str, detail: Mapping[str, Any]) -> list[str]:
    """Describe a quota overrun, burst or adjustment. Return an empty list for other events."""
    if name == "QuotaOverrun":
        deadline_ms = detail["deadline_ms"]
        when = output.moment(deadline_ms)
        return [f"over quota, preemption starts at {when}" if deadline_ms else "ended"]
    if name == "QuotaBurst":
        until_ms = detail["until_ms"]
        is_over = "burst time exhausted" if detail["spent"] else "ended"
        return [f"until {output.moment(until_ms)}" if until_ms else is_over]
    if name in ("QuotaAdjusted", "AdjustmentEnded"):
        why = reasons_told(detail)
        words = [f"{detail['rule']}:", change_told(detail), f"({why})" if why else ""]
        until_ms = detail.get("until_ms")
        return [*filter(None, words), *([f"until {output.moment(until_ms)}"] if until_ms else [])]
    return []


def _hidden(types: list[str] | None, *, everything: bool) -> Collection[str]:
    """Return the event types to hide. An explicit `--type` or `--all` hides none."""
    return () if everything or types else BOOKKEEPING


def _filter(
    types: list[str] | None, agent: str, workflow: str, subject: int
) -> events_pb2.EventFilter:
    return events_pb2.EventFilter(
        types=types or [], agent_id=agent, workflow_id=workflow, subject=subject
    )
