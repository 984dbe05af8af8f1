"""Tables and warnings for `raftalloc reservation`."""

from datetime import datetime
from typing import TYPE_CHECKING, Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from raftalloc.api.v1 import types_pb2
from raftalloc.api.v1.reservations_pb2 import Reservation
from raftalloc.cli import output
from raftalloc.core.model.events import AWAITING_CAPACITY, AWAITING_NODE, AWAITING_QUOTA

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.api.v1.reservations_pb2 import ReservationTemplate
    from raftalloc.cli.table import Table

HORIZON: Final = "14 days ahead, at most 32 occurrences and at least the next"
_NODES_LISTED: Final = 3
_CONDITIONS: Final = {
    "on_trigger": "on trigger",
    "on_workflow_start": "on the start of workflow",
    "on_workflow_end": "on the end of workflow",
}


def without_later_occurrences(reservations: Iterable[Reservation]) -> list[Reservation]:
    """Keep the next booked occurrence of each series, and any that is open or at risk."""
    listed = list(reservations)
    seen: set[int] = set()
    later: set[int] = set()
    for each in sorted(listed, key=lambda each: each.start_ms):
        if each.template_id and each.state == Reservation.STATE_BOOKED:
            if each.template_id in seen and not each.risk_reason:
                later.add(each.id)
            seen.add(each.template_id)
    return [each for each in listed if each.id not in later]


def reservation_table(reservations: Iterable[Reservation], *, is_past_state: bool = False) -> Table:
    """Build a table with one row per reservation, series or waiting condition."""
    rows = (
        (
            str(each.id),
            _format_listed_state(each),
            each.workflow_id,
            _format_resources(each),
            _format_nodes(each) or "-",
            _format_template_start(each)
            or output.format_relative_time(each.start_ms, is_past_state=is_past_state),
            _format_duration(each),
            "; ".join(_notes(each)),
        )
        for each in reservations
    )
    notes = "NOTES" if output.is_brief() else ""
    columns = ("ID#", "STATE", "WORKFLOW", "RESOURCES", "NODE", "START", "DURATION", notes)
    return output.table("", columns, rows, ("WORKFLOW", "DURATION", "NODE", "NOTES"))


def print_reservation(reservation: Reservation) -> None:
    """Print the fields of a reservation, then its nodes or occurrences."""
    template = reservation.template
    rows = [
        ("reservation", str(reservation.id)),
        ("name", reservation.name),
        ("state", f"{_format_state(reservation)} {reservation.end_reason}".strip()),
        ("cause", f"{reservation.risk_reason} {reservation.risk_node_id}".strip()),
        ("booked by", f"reservation {reservation.template_id}" if reservation.template_id else ""),
        ("workflow", reservation.workflow_id),
        ("agent", reservation.agent_id),
        ("charged to", "" if reservation.maintenance else reservation.agent_type),
        ("shared with", ", ".join(reservation.shared_with)),
        ("priority", output.enum_name(types_pb2.Priority.Name(reservation.priority))),
        ("resources", _format_resources(reservation)),
        ("remaining", output.format_amounts(reservation.remaining)),
        ("pool", reservation.pool),
        ("node", _format_nodes(reservation)),
        ("providers", _format_providers(reservation)),
        (
            "start",
            _format_template_start(reservation) or output.format_brief_time(reservation.start_ms),
        ),
        ("duration", _format_duration(reservation)),
        ("end", output.format_brief_time(reservation.end_ms)),
        ("idle timeout", output.format_duration(reservation.idle_timeout_ms)),
        ("expires", output.format_brief_time(template.expires_ms)),
        ("horizon", HORIZON if template.cron else ""),
        ("index", str(reservation.index or "")),
    ]
    output.print_table(output.table("", ("", ""), [row for row in rows if row[1] not in ("", "-")]))
    if reservation.nodes:
        output.print_table(_node_table(reservation.nodes))
    if template.occurrences:
        output.print_table(_occurrence_table(template))


def warn_unbooked(reservation: Reservation) -> None:
    """Warn on stderr about each window that could not be booked."""
    for each in reservation.template.occurrences:
        if not each.reservation_id:
            at = f" at {output.format_brief_time(each.start_ms)}" if each.start_ms else ""
            output.print_line(
                f"warning: the window{at} could not be booked ({each.code}); it will be retried",
                error=True,
            )


def _format_state(reservation: Reservation) -> str:
    name = output.enum_name(Reservation.State.Name(reservation.state))
    if reservation.risk_reason == AWAITING_CAPACITY:
        return f"{name}, awaiting capacity"
    if reservation.risk_reason == AWAITING_QUOTA:
        return f"{name}, awaiting quota"
    if reservation.risk_reason == AWAITING_NODE:
        return f"{name}, awaiting node"
    return f"{name}, at risk" if reservation.risk_reason else name


def _format_listed_state(reservation: Reservation) -> str:
    """Format the state. A terminal may hide the notes, so it gets the important ones here."""
    state = _format_state(reservation)
    if not output.is_brief():
        return state
    if unbooked := _count_unbooked(reservation):
        return f"{state}, {unbooked} not booked"
    return f"{state}, maintenance" if reservation.maintenance else state


def _count_unbooked(reservation: Reservation) -> int:
    return sum(not each.reservation_id for each in reservation.template.occurrences)


def _format_resources(reservation: Reservation) -> str:
    amounts = output.format_amounts(reservation.resources)
    template = reservation.template
    if not amounts:
        return "whole nodes"
    if template.all_nodes or template.nodes > 1:
        return f"{amounts} per node"
    return f"{amounts} in total" if reservation.nodes else amounts


def _format_nodes(reservation: Reservation) -> str:
    if reservation.HasField("template"):
        template = reservation.template
        return "all that match" if template.all_nodes else f"any {template.nodes}"
    node_ids = [each.node_id for each in reservation.nodes]
    if len(node_ids) > _NODES_LISTED or not all(node_ids):
        return f"{len(node_ids)} nodes"
    return ",".join(node_ids) or reservation.node_id or _maintained_provider(reservation)


def _format_providers(reservation: Reservation) -> str:
    """Name the provider of each cluster-wide kind: `db_connections from postgresql`."""
    supplied = {
        f"{kind} from {supplier}"
        for part in reservation.nodes or [reservation]
        for kind, supplier in part.suppliers.items()
        if supplier not in ("", part.node_id)
    }
    return "" if reservation.maintenance else ", ".join(sorted(supplied))


def _maintained_provider(reservation: Reservation) -> str:
    return next(iter(reservation.suppliers.values()), "") if reservation.maintenance else ""


def _format_template_start(reservation: Reservation) -> str:
    """Format the schedule or condition, or return "" for a single window."""
    template = reservation.template
    if template.cron:
        return f"{template.cron} ({template.timezone})"
    for field, words in _CONDITIONS.items():
        if name := getattr(template, field):
            return f"{words} {name}"
    return ""


def _format_duration(reservation: Reservation) -> str:
    if reservation.state == Reservation.STATE_ENDED and not reservation.end_ms:
        return "-"
    window_ms = reservation.end_ms and reservation.end_ms - reservation.start_ms
    duration_ms = window_ms or reservation.template.duration_ms
    return output.format_duration(duration_ms) if duration_ms else "no end"


def _notes(reservation: Reservation) -> list[str]:
    unbooked = _count_unbooked(reservation)
    providers = _format_providers(reservation)
    notes = (
        (reservation.maintenance, "out of service"),
        (reservation.name, f"name {reservation.name}"),
        (reservation.template_id, f"booked by {reservation.template_id}"),
        (unbooked, f"{output.pluralize(unbooked, 'window')} not booked"),
        (reservation.pool, f"pool {reservation.pool}"),
        (reservation.shared_with, f"shared with {','.join(reservation.shared_with)}"),
        (providers, providers),
    )
    return [text for applies, text in notes if applies]


def _node_table(nodes: Iterable[Reservation]) -> Table:
    rows = (
        (
            str(each.id),
            each.node_id or "-",
            _format_state(each),
            output.format_amounts(each.resources),
            output.format_amounts(each.remaining) or "-",
        )
        for each in nodes
    )
    return output.table("", ("ID#", "NODE", "STATE", "RESOURCES", "REMAINING"), rows)


def _occurrence_table(template: ReservationTemplate) -> Table:
    rows = (
        (
            str(each.reservation_id or "-"),
            output.format_brief_time(each.start_ms),
            _format_local(each.start_ms, template.timezone),
            "booked" if each.reservation_id else f"not booked: {each.code}",
        )
        for each in template.occurrences
    )
    return output.table("", ("ID#", "START", "LOCAL TIME", "STATUS"), rows)


def _format_local(at_ms: int, zone: str) -> str:
    if not (at_ms and zone):
        return "-"
    try:
        return datetime.fromtimestamp(at_ms // 1000, ZoneInfo(zone)).strftime("%a %d %b %H:%M %Z")
    except ZoneInfoNotFoundError:  # This machine's database is older than the leader's.
        return "-"
