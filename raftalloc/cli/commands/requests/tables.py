"""Text output of allocations and pending requests."""

from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import types_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.requests.cards import CardNames, format_cards
from raftalloc.cli.job.labels import job_columns
from raftalloc.client.handles.holders import format_age
from raftalloc.values.times import is_endless_wait

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.cli.table import Table

_OPTIONAL_COLUMNS: Final = (
    "ENDS", "CARDS", "WHERE", "AGE", "PROGRAM", "USER", "PROJECT", "PRIORITY", "WORKFLOW", "TOKEN",
)  # fmt: skip


def allocation_table(
    allocations: Sequence[types_pb2.Allocation],
    cards: CardNames | None = None,
    *,
    with_age: bool = False,
    with_idle: bool = False,
    at_ms: int | None = None,
) -> Table:
    """Build a table with one row per allocation or pending request.

    `at_ms` is the time of a past state. Ages count up to it.
    """
    optional = job_columns(allocations)
    if cards is not None and any(allocation.devices for allocation in allocations):
        optional["CARDS"] = [format_cards(allocation, cards) for allocation in allocations]
    if with_age or "AGE" in optional:
        optional["AGE"] = [format_age(allocation, at_ms) for allocation in allocations]
    if with_idle:
        optional["IDLE"] = [_format_idle(allocation) for allocation in allocations]
    rows = (
        (
            str(allocation.id),
            format_state(allocation),
            allocation.agent_id,
            allocation.workflow_id or "-",
            format_priority(allocation),
            output.format_amounts(allocation.resources),
            format_placement(allocation),
            str(allocation.fencing_token or "-"),
            _format_end(allocation, is_past_state=at_ms is not None),
            *(cells[number] for cells in optional.values()),
        )
        for number, allocation in enumerate(allocations)
    )
    columns = (
        "ID#",
        "STATE",
        "AGENT",
        "WORKFLOW",
        "PRIORITY",
        "RESOURCES",
        "WHERE",
        "TOKEN#",
        "ENDS" if output.is_brief() else "UNTIL",
        *optional,
    )
    return output.table("", columns, rows, _OPTIONAL_COLUMNS)


def _format_idle(allocation: types_pb2.Allocation) -> str:
    if allocation.HasField("gpu_idle_ms"):
        return output.format_duration(allocation.gpu_idle_ms) if allocation.gpu_idle_ms else "no"
    is_live = allocation.state != types_pb2.Allocation.STATE_ENDED
    return "not measured" if allocation.devices and is_live else ""


def _format_end(allocation: types_pb2.Allocation, *, is_past_state: bool) -> str:
    """Return when a wait or a run ends. The expiry of a lease is no end, since its holder renews it."""
    format_time = partial(output.format_relative_time, is_past_state=is_past_state)
    if allocation.state == types_pb2.Allocation.STATE_WAITING:
        return _format_wait_deadline(allocation, format_time)
    end_ms, _ = _find_end(allocation)
    return format_time(end_ms)


def _find_end(allocation: types_pb2.Allocation) -> tuple[int, types_pb2.Outage | None]:
    """Return the earliest known end, or 0, and the outage that causes it, if any."""
    ends = allocation.ended_ms, allocation.preempt_ms, allocation.migrate_ms, allocation.ends_ms
    end_ms = min(filter(None, ends), default=0)
    outage = allocation.outage
    if outage.at_ms and not 0 < end_ms < outage.at_ms:
        return outage.at_ms, outage
    return end_ms, None


def _describe_end(allocation: types_pb2.Allocation) -> list[tuple[str, str]]:
    """Return the row of the end, and that of an outage that causes it."""
    if allocation.ended_ms:
        return [("ends", output.format_brief_time(allocation.ends_ms))]
    end_ms, outage = _find_end(allocation)
    time = output.format_brief_time(end_ms)
    if outage:
        return [("ends", time), ("cause of end", f"{outage.cause} of {outage.node_id}")]
    imposed = ", if a reservation needs its resources" if allocation.end_imposed else ""
    return [("ends", time + imposed)]


def _format_wait_deadline(request: types_pb2.Allocation, format_time: Callable[[int], str]) -> str:
    if is_endless_wait(request.deadline_ms - request.queued_ms):
        return "no limit"
    return format_time(request.deadline_ms)


def print_allocation(allocation: types_pb2.Allocation) -> None:
    """Print the details of one allocation, omitting empty fields."""
    kind = "request" if allocation.state == types_pb2.Allocation.STATE_WAITING else "allocation"
    rows = [
        (kind, str(allocation.id)),
        ("state", format_state(allocation)),
        ("agent", f"{allocation.agent_id} (type {allocation.agent_type})"),
        ("principal", allocation.principal),
        ("workflow", allocation.workflow_id),
        ("labels", " ".join(f"{key}={value}" for key, value in sorted(allocation.labels.items()))),
        ("priority", format_priority(allocation)),
        ("resources", output.format_amounts(allocation.resources)),
        ("where", format_placement(allocation)),
        ("devices", " ".join(str(number) for number in allocation.devices)),
        ("GPUs idle", _format_idle(allocation)),
        ("fencing token", str(allocation.fencing_token or "")),
        ("waiting since", output.format_brief_time(allocation.queued_ms)),
        ("members waiting", str(allocation.waiting_count or "")),
        ("wait deadline", _format_wait_deadline(allocation, output.format_brief_time)),
        ("granted", output.format_brief_time(allocation.granted_ms)),
        ("lease until", output.format_brief_time(allocation.expires_ms)),
        *_describe_end(allocation),
        ("ended", output.format_brief_time(allocation.ended_ms)),
        ("ended by", allocation.terminated_by),
        ("reason given", allocation.termination_reason),
        ("reservation", str(allocation.reservation_id or "")),
        ("migrates to", str(allocation.replacement_id or "")),
        ("migration ends", output.format_brief_time(allocation.migrate_ms)),
        ("replaces", str(allocation.replaces_id or "")),
        ("index", str(allocation.index or "")),
    ]
    shown = [(name, value) for name, value in rows if value not in ("", "-")]
    output.print_table(output.table("", ("", ""), shown))


def format_state(allocation: types_pb2.Allocation) -> str:
    """Format the state with its queue position or end reason: `WAITING 3`, `ENDED RELEASED`."""
    name = output.enum_name(types_pb2.Allocation.State.Name(allocation.state))
    if allocation.state == types_pb2.Allocation.STATE_WAITING:
        return f"{name} {allocation.position}"
    if allocation.state == types_pb2.Allocation.STATE_ENDED:
        return f"{name} {allocation.end_reason}"
    return name


def format_priority(allocation: types_pb2.Allocation) -> str:
    """Return the priority name, such as `HIGH`."""
    return output.enum_name(types_pb2.Priority.Name(allocation.priority))


def format_placement(allocation: types_pb2.Allocation) -> str:
    """Format the node and providers that supply an allocation."""
    providers = sorted(set(allocation.suppliers.values()) - {allocation.node_id})
    return " + ".join([name for name in (allocation.node_id, *providers) if name]) or "-"


def describe_imposed_end(end_ms: int) -> str:
    """Describe the end of an allocation that was requested without a duration."""
    return f"ends at {output.format_brief_time(end_ms)}, if a reservation needs its resources"
