"""The analytics and audit queries. Each covers the `last_ms` milliseconds up to now."""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import audit_pb2
from raftalloc.client.model.audit import CSV_COLUMNS, AuditRecord
from raftalloc.errors import InvalidRequest
from raftalloc.runtime.system import SystemClock
from raftalloc.web.arguments import parse_message, take_text
from raftalloc.web.audit_details import display_json
from raftalloc.web.encoding import encode_csv

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.client.client import Client
    from raftalloc.web.arguments import Arguments

AUDIT_ROWS: Final = 50
AUDIT_CALLS_MAX: Final = 5


def resolve_start(arguments: Arguments, field: str) -> Arguments:
    """Replace `last_ms` with a start time. The page sends a length so that results can be shared."""
    if field in arguments and "last_ms" not in arguments:
        return arguments
    length_ms = arguments.pop("last_ms", None)
    if type(length_ms) is not int or length_ms <= 0:
        raise InvalidRequest("last_ms", "must be a positive integer")
    return {**arguments, field: max(SystemClock().wall_ms() - length_ms, 1)}


async def read_audit(client: Client, arguments: Arguments) -> audit_pb2.AuditReadResponse:
    """Return a page of records in display units, newest first. It can take several calls to fill."""
    cursor = take_text(arguments, "cursor")
    request = audit_pb2.AuditReadRequest(
        filter=_parse_filter(arguments), cursor=cursor, newest_first=True
    )
    result = audit_pb2.AuditReadResponse()
    for _ in range(AUDIT_CALLS_MAX):
        request.page_size = AUDIT_ROWS - len(result.records)
        page = await client.audit.read(request)
        result.records.extend(
            each
            for each in page.records
            if not (request.filter.excluded_events and _is_automatic(each))
        )
        result.warnings.extend([each for each in page.warnings if each not in result.warnings])
        result.cursor = page.cursor
        result.has_more = page.has_more
        if not page.has_more or len(result.records) >= AUDIT_ROWS:
            break
        request.cursor = page.cursor
    for record in result.records:
        record.value_json = display_json(record.value_json)
        record.previous_json = display_json(record.previous_json)
    return result


def _is_automatic(record: audit_pb2.AuditRecord) -> bool:
    """Recognize the bookings and ends that share an event type with people's, which a filter cannot name."""
    has_completed = record.event == "ReservationEnded" and record.summary.startswith(
        "reason=COMPLETED"
    )
    return has_completed or record.action == "ExtendSeries"


async def export_audit(client: Client, arguments: Arguments) -> AsyncIterator[bytes]:
    """Yield the parts of a `csv` file, or of a `jsonl` file with signed checkpoints."""
    file_format = take_text(arguments, "format")
    audit_filter = _parse_filter(arguments)
    if file_format == "jsonl":
        async for part in client.audit.export_parts(audit_filter):
            yield part.data
    elif file_format == "csv":
        header = encode_csv([CSV_COLUMNS])
        async for page in client.audit.read_pages(audit_pb2.AuditReadRequest(filter=audit_filter)):
            rows = (AuditRecord.from_proto(record).to_csv_row() for record in page.records)
            yield header + encode_csv(rows)
            header = b""
    else:
        raise InvalidRequest("format", f"{file_format!r:.40} is not supported", "use csv or jsonl")


def _parse_filter(arguments: Arguments) -> audit_pb2.AuditFilter:
    return parse_message(resolve_start(arguments, "since_ms"), audit_pb2.AuditFilter)
