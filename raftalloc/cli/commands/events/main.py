"""`raftalloc events`: the append-only allocation event log."""

import contextlib
import json
import shlex
import sys
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftalloc.api.v1 import events_pb2, fleet_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.events import access_events, limit_events, pool_events
from raftalloc.cli.commands.events.history import history
from raftalloc.cli.commands.events.retention import suggest_audit_log
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.default_agent import resolve_agent
from raftalloc.client.model.adjustments import format_change, format_reasons
from raftalloc.core.model.event_enums import with_enum_names
from raftalloc.core.model.quotas.periods import format_unit_seconds
from raftalloc.core.model.scheduling.wait_causes import describe_wait_cause
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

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
IncludeAll = Annotated[
    bool,
    typer.Option(
        "--all",
        help="Include session, idempotency and rate limiter bookkeeping, which is hidden unless named by --type.",
    ),
]
Index = Annotated[
    int, typer.Option("--from", metavar="INDEX", min=0, help="Log index to start at.")
]
BOOKKEEPING = frozenset(
    ("SessionOpened", "SessionClosed", "SessionsExpired", "Answered", *limit_events.BOOKKEEPING)
)
"""Events that accompany every request or rate-limited call, and so are hidden by default."""
EVENT_LABELS = {
    "Aged": "rank changed by ageing",
    "Answered": "result saved for retries",
    "BudgetReached": "budget threshold reached",
    "Detached": "continues after its reservation",
    "KindDefined": "resource kind added",
    "LeaderTook": "leader began or resumed serving",
    "PastReset": "historical usage reset",
    "Prioritized": "priority changed",
    "PromiseDropped": "planned start cancelled",
    "Promised": "start planned",
    "ReservationChecked": "next check scheduled",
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
TAIL_FIRST_ENTRIES = 4
TAIL_BACK_ENTRIES = 20_000
"""Maximum number of entries `tail` scans backwards. An idle cluster mostly logs ticks, which have
no events.
"""
READ_EVENTS = 100
PAGE_ENTRIES = 500
PAGE_EVENTS = 1_000
"""Ends a page early unless more events are wanted, because one entry can have thousands."""


@app.command("tail")
@cluster_command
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
    everything: IncludeAll = False,
) -> None:
    """Show recent events, then follow new ones until Ctrl-C.

    With --json, prints one event per line.
    """
    event_filter = _build_filter(types, resolve_agent(connection, agent), workflow, subject)
    hidden = _hidden_types(types, everything=everything)

    async def follow(client: Client) -> None:
        index = start
        if not start:
            latest, index = await _read_latest(client, lines, event_filter, hidden)
            for event in latest:
                show_event(event, as_json=connection.as_json)
        request = events_pb2.WatchRequest(from_index=index, filter=event_filter)
        async with contextlib.aclosing(client.events.watch(request)) as responses:
            async for response in responses:
                for event in response.events:
                    if event.type not in hidden:
                        show_event(event, as_json=connection.as_json)

    connection.call(follow)


async def _read_latest(
    client: Client, count: int, event_filter: events_pb2.EventFilter, hidden: Collection[str]
) -> tuple[list[events_pb2.Event], int]:
    """Return up to `count` recent events, oldest first, and the index to resume from."""
    status = await client.admin.status()
    probe = events_pb2.ReadRequest(from_index=max(status.stored_index, 1), page_size=1)
    # Get the bounds from the replica that will also serve the pages.
    bounds = await client.events.read(probe)
    head = bounds.head_index
    lowest = max(bounds.lowest_index, head + 1 - TAIL_BACK_ENTRIES, 1)
    events: list[events_pb2.Event] = []
    end = head + 1
    width = TAIL_FIRST_ENTRIES
    while len(events) < count and end > lowest:
        begin = max(end - width, lowest)
        request = events_pb2.ReadRequest(
            from_index=begin,
            page_size=end - begin,
            filter=event_filter,
            events_max=max(count, PAGE_EVENTS),
        )
        page = await client.events.read(request)
        if begin < page.next_index < end:
            # The log is read forwards, so this full page lacks the latest events of the range.
            width = max((end - page.next_index) // 2, 1)
            continue
        events[:0] = [each for each in page.events if each.index < end and each.type not in hidden]
        end = begin
        width = min(2 * width, PAGE_ENTRIES)
    return events[max(len(events) - count, 0) :], head + 1


@app.command("read")
@cluster_command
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
    everything: IncludeAll = False,
) -> None:
    """Print past events, oldest first.

    With --json, prints one event per line.
    """
    event_filter = _build_filter(types, resolve_agent(connection, agent), workflow, subject)
    hidden = _hidden_types(types, everything=everything)

    async def read_all(client: Client) -> None:
        index = start or await _lowest_index(client)
        shown = 0
        while True:
            page = events_pb2.ReadRequest(
                from_index=index,
                page_size=PAGE_ENTRIES,
                filter=event_filter,
                events_max=max(limit, PAGE_EVENTS) if limit else 0,
            )
            response = await client.events.read(page)
            for event in response.events:
                if event.type in hidden:
                    continue
                show_event(event, as_json=connection.as_json)
                shown += 1
                if shown == limit:
                    return
            if response.next_index > response.head_index or response.next_index <= index:
                return
            index = response.next_index

    connection.call(read_all)


async def _lowest_index(client: Client) -> int:
    status = await client.admin.status()
    return max(status.lowest_index, 1)


app.command("history")(history)


@app.command("timeline")
@cluster_command
def timeline(
    connection: Connection,
    workflow: Workflow = "",
    agent: Agent = "",
    limit: Annotated[
        int, typer.Option(min=0, help="Number of latest events to show; 0 for all.")
    ] = READ_EVENTS,
) -> None:
    """Print the waits, rejections, grants, preemptions and ends of a workflow or agent, in order.

    Waits for rate limits are not included. With --json, prints one event per line.
    """
    if not (workflow or agent):
        raise InvalidRequest("workflow", "is required", "pass --workflow or --agent")
    request = events_pb2.TimelineRequest(
        workflow_id=workflow, agent_id=resolve_agent(connection, agent)
    )
    found, truncated = connection.call(lambda client: client.events.timeline_latest(request, limit))
    events = found.events[::-1]
    if events and sys.stdout.isatty() and not connection.as_json:
        _print_timeline(events)
    else:
        for event in events:
            show_event(event, as_json=connection.as_json)
    if truncated:
        output.print_line(f"showing the latest {limit}; --limit 0 lists all", error=True)
    elif found.complete_from_ms:
        start = output.format_time(found.complete_from_ms)
        output.print_line(f"warning: events before {start} are no longer kept", error=True)
        suggest_audit_log(found.complete_from_ms)
    elif not found.events:
        output.print_line("no events match; names must be given in full", error=True)
        owner = ("--workflow", workflow) if workflow else ("--agent", request.agent_id)
        command = shlex.join(("raftalloc", "events", "read", "--type", "CallsBilled", *owner))
        output.print_line(f"for API calls, run `{command}`", error=True)
    output.print_line("note: waits for rate limits are not included", error=True)


def _print_timeline(events: Sequence[events_pb2.Event]) -> None:
    columns = ("TIME", "RECORD", "EVENT", "ID#", "AGENT", "WORKFLOW", "NODE", "DETAILS")
    rows = (
        (
            output.format_brief_time(event.at_ms),
            f"{event.index}/{event.sequence}",
            event.type,
            str(event.subject or "-"),
            event.agent_id or "-",
            event.workflow_id or "-",
            event.node_id or "-",
            format_details(event) or EVENT_LABELS.get(event.type, "-"),
        )
        for event in events
    )
    output.print_table(output.table("", columns, rows, ("NODE", "WORKFLOW", "RECORD")))


def show_event(event: events_pb2.Event, *, as_json: bool) -> None:
    """Print an event on one line. JSON output expands `detail_json` into a `detail` object."""
    if as_json:
        line = output.message_to_json(event)
        line["detail"] = with_enum_names(event.type, json.loads(event.detail_json))
        del line["detail_json"]
        output.show_json(line, line=True)
        return
    position = f"{event.index}/{event.sequence}"
    output.print_line(
        f"{output.format_time(event.at_ms)} {position:>10} {event.type:<16} {summarize_event(event)}",
        note=EVENT_LABELS.get(event.type, ""),
    )


def summarize_event(event: events_pb2.Event) -> str:
    """Return an event's subject, agent, workflow, node and details."""
    names = (str(event.subject or ""), event.agent_id, event.workflow_id, event.node_id)
    return " ".join(filter(None, (*names, format_details(event))))


def format_details(event: events_pb2.Event) -> str:
    """Summarize the type-specific fields of an event."""
    detail = json.loads(event.detail_json)
    for family in (limit_events, pool_events, access_events):
        if text := family.describe_event(event.type, detail):
            return str(text)
    amounts = detail.get("demand") or detail.get("capacity") or detail.get("limits") or {}
    parts = [str(detail[name]) for name in ("quota", "name") if detail.get(name)]
    parts += [output.format_amounts(amounts)] if amounts else []
    if detail.get("shares"):
        parts.append(output.format_shares(detail["shares"]))
    if detail.get("retry_ms"):
        parts.append(f"retry at {output.format_time(detail['retry_ms'])}")
    parts += _quota_details(event.type, detail)
    parts += [str(detail[name]) for name in ("reason", "code", "replica_id") if detail.get(name)]
    parts += _wait_details(event.type, detail)
    if event.type == "NodeThrottled":
        parts += [
            f"({kind} threshold {percent}%)" for kind, percent in detail["thresholds"].items()
        ]
    if event.type == "UseReported":
        used, held = (output.format_amounts(detail[name]) for name in ("used", "requested"))
        parts.append(f"used {used} of {held} for {output.format_duration(detail['window_ms'])}")
    if event.type in ("BudgetReached", "BudgetRenewed"):
        parts.append(detail["kind"])
        parts += [f"of workflow {detail['workflow']}"] if detail.get("workflow") else []
        parts += [f"at {detail['thousandths'] / 10:g}%"] if "thousandths" in detail else []
    if event.type == "SpendingAdjusted":
        parts.append(f"{detail['kind']}={format_unit_seconds(detail['kind'], detail['amount'])}")
        parts += [f"of workflow {detail['workflow']}"] if detail.get("workflow") else []
    if event.type == "PricesSet":
        parts.append(output.pluralize(len(detail["prices"]) + len(detail["token_prices"]), "price"))
    if event.type == "Preempting" and detail["preemptor"] > 0:
        parts.append(f"for {detail['preemptor']}")
    if event.type == "Detached" and detail.get("is_ending"):
        parts.append("for the grace period")
    if event.type == "Terminated":
        parts += [f"(by {detail['principal']})"] if detail["principal"] else []
    if event.type == "NodeContactChanged":
        parts.append("lost" if detail["lost"] else "returned")
    if event.type in ("CardCordoned", "CardUncordoned"):
        parts.append(f"card {detail['card']}")
    if event.type == "RulesSwitched":
        parts.append(f"version {detail['version']}")
    if event.type == "NodeStateChanged":
        parts.append(output.enum_name(fleet_pb2.Node.State.Name(detail["state"])))
    return " ".join(parts)


def _wait_details(name: str, detail: Mapping[str, Any]) -> list[str]:
    """Describe the cause of a wait or rejection, or the length of a wait."""
    if name == "Granted" and detail.get("waited_ms"):
        return [f"after {output.format_duration(detail['waited_ms'])}"]
    cause = describe_wait_cause(detail.get("blocker", ""))
    if name == "Queued" and detail.get("reservation_id"):
        cause = f"reservation {detail['reservation_id']}"
    elif name == "Queued" and detail.get("again_of") and not cause:
        cause = f"a restart of preempted allocation {detail['again_of']}"
    if not cause or name not in ("Queued", "Refused"):
        return []
    return [f"waits for {cause}" if name == "Queued" else f"for {cause}"]


def _quota_details(name: str, detail: Mapping[str, Any]) -> list[str]:
    """Describe an automatic quota, overrun, burst or adjustment, or return an empty list."""
    if name == "QuotaSet" and detail.get("implicit"):
        return ["(created automatically on first use)"]
    if name == "QuotaDeleted" and detail.get("unused"):
        return ["(collected automatically while unused)"]
    if name == "QuotaOverrun":
        deadline_ms = detail["deadline_ms"]
        when = output.format_time(deadline_ms)
        return [f"over quota, preemption starts at {when}" if deadline_ms else "ended"]
    if name == "QuotaBurst":
        until_ms = detail["until_ms"]
        end_text = (
            "burst time exhausted" if detail["spent"] and not detail.get("full_ms") else "ended"
        )
        return [f"until {output.format_time(until_ms)}" if until_ms else end_text]
    if name in ("QuotaAdjusted", "AdjustmentEnded"):
        reasons = format_reasons(detail)
        parts = [f"{detail['rule']}:", format_change(detail), f"({reasons})" if reasons else ""]
        until_ms = detail.get("until_ms")
        return [
            *filter(None, parts),
            *([f"until {output.format_time(until_ms)}"] if until_ms else []),
        ]
    return []


def _hidden_types(types: list[str] | None, *, everything: bool) -> Collection[str]:
    """Return the event types to hide. An explicit `--type` or `--all` hides none."""
    return () if everything or types else BOOKKEEPING


def _build_filter(
    types: list[str] | None, agent: str, workflow: str, subject: int
) -> events_pb2.EventFilter:
    return events_pb2.EventFilter(
        types=types or [], agent_id=agent, workflow_id=workflow, subject=subject
    )
