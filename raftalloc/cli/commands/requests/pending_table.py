"""The table of `raftalloc queue list`."""

from typing import Final

from raftalloc.api.v1 import queue_pb2, types_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.requests.explain import RANGE_BASIS, RANGE_NOT_READY, format_range
from raftalloc.cli.job.labels import job_columns

_OPTIONAL_COLUMNS: Final = (
    "ESTIMATE", "CLASS", "PRIORITY", "PLANNED", "PROGRAM", "USER", "PROJECT", "SHARE", "TYPE",
)  # fmt: skip
_HOLD_MEANING: Final = (
    "until its request starts, a hold keeps freed capacity, or only quota if only quota is short"
)


def print_pending(
    response: queue_pb2.ListQueueResponse, after: int, *, is_past_state: bool
) -> None:
    """Print the pending requests, and the basis of their start estimates."""
    if not response.rows:
        where = f"after position {after}" if after else "in the queue"
        output.print_line(
            f"no pending requests {where}", note=f"index {response.index}" if response.index else ""
        )
        return
    optional = job_columns([row.request for row in response.rows])
    rows = (
        (
            str(row.request.position),
            str(row.request.id),
            row.request.agent_id,
            row.request.agent_type,
            output.enum_name(types_pb2.Priority.Name(row.request.priority)),
            _format_class(row),
            _format_share(row),
            _format_planned_start(row, is_past_state=is_past_state),
            _format_estimate(row.request.estimate, is_past_state=is_past_state),
            _format_demand(row.request),
            *(cells[number] for cells in optional.values()),
        )
        for number, row in enumerate(response.rows)
    )
    columns = (
        "POS#",
        "ID#" if output.is_brief() else "REQUEST#",
        "AGENT",
        "TYPE",
        "PRIORITY",
        "CLASS",
        "SHARE#",
        "PLANNED",
        "ESTIMATE",
        "RESOURCES",
        *optional,
    )
    output.print_table(output.table("", columns, rows, _OPTIONAL_COLUMNS))
    if output.is_brief() and any(row.held_until_ms for row in response.rows):
        output.print_wrapped(_HOLD_MEANING)
    has_range = [row.request.estimate.likely.median_ms > 0 for row in response.rows]
    if any(has_range):
        output.print_wrapped(f"likely: {RANGE_BASIS}")
    if any(row.request.estimate.likely.unknown == "NOT_READY" for row in response.rows):
        output.print_wrapped(f"some likely ranges are {RANGE_NOT_READY}")
    if response.assumptions and not all(has_range):
        subject = "other estimates" if any(has_range) else "estimates"
        output.print_wrapped(f"{subject} assume: " + "; ".join(response.assumptions))


def _format_class(row: queue_pb2.ListQueueResponse.Row) -> str:
    if row.standing > types_pb2.PRIORITY_CRITICAL:
        return "overdue"
    return "" if output.is_brief() else str(row.standing)


def _format_demand(request: types_pb2.Allocation) -> str:
    """Format the amounts of one member, and the number of members if several wait."""
    amounts = output.format_amounts(request.resources)
    if request.waiting_count > 1:
        return f"{amounts} (each of {request.waiting_count} members)"
    return amounts


def _format_estimate(estimate: types_pb2.StartEstimate, *, is_past_state: bool) -> str:
    """Format the likely range, or else the estimated start time or the reason it is unknown."""
    if estimate.likely.median_ms:
        is_relative = output.is_brief() and not is_past_state
        return (
            f"likely {(_format_relative_range if is_relative else format_range)(estimate.likely)}"
        )
    if estimate.start_ms:
        return output.format_relative_time(estimate.start_ms, is_past_state=is_past_state)
    has_history = estimate.likely.unknown not in ("", "NO_HISTORY")
    reason = (estimate.likely if has_history else estimate).unknown
    if reason == "NOT_READY":
        return "being estimated"
    return reason.lower().replace("_", " ") or "-"


def _format_relative_range(likely: types_pb2.StartRange) -> str:
    """Format a range as `in 5m to 20m`."""
    earliest, latest = map(output.format_relative_time, (likely.earliest_ms, likely.latest_ms))
    if earliest.endswith(" ago"):
        earliest = "now"
    if not likely.latest_ms:
        return f"{earliest} or later"
    if latest == earliest or not latest.startswith("in "):
        return earliest
    return f"within {latest[3:]}" if earliest == "now" else f"{earliest} to {latest[3:]}"


def _format_share(row: queue_pb2.ListQueueResponse.Row) -> str:
    if row.shortage_share_of:
        return f"{row.shortage_share_millionths / 10_000:.1f}% of {row.shortage_share_of}"
    return f"{row.share_millionths / 10_000:.1f}%"


def _format_planned_start(row: queue_pb2.ListQueueResponse.Row, *, is_past_state: bool) -> str:
    """Format the planned start or the expiry of a hold, or a dash if there is neither."""
    at_ms = row.held_until_ms or row.promised_start_ms
    when = output.format_relative_time(at_ms, is_past_state=is_past_state)
    if row.held_until_ms:
        return f"hold expires {when}"
    return f"{when} (preempting)" if at_ms and row.claim else when
