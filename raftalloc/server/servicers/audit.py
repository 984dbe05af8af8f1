"""The Audit service: read and export the audit trail."""

import re
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import audit_pb2
from raftalloc.audit import catalog
from raftalloc.audit.chain import BrokenTrail
from raftalloc.audit.export import ExportCursor
from raftalloc.audit.records import RecordFilter
from raftalloc.core import work
from raftalloc.errors import DataDirectoryError, InvalidRequest, Rejected
from raftalloc.server import validation
from raftalloc.server.convert.events import EVENT_TYPES
from raftalloc.server.convert.rollups import lost_to_proto
from raftalloc.server.status import AUDIT_CHAIN_BROKEN

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.server.rpc import Call
    from raftalloc.service.reads.audit import AuditTrail

PAGE_RECORDS_MAX: Final = 1_000
_CURSOR: Final = re.compile(r"([0-9]{1,18})\.([0-9]{1,10})")


class AuditServicer:
    """See protos/raftalloc/api/v1/audit.proto."""

    def __init__(self, *, trail: AuditTrail, cluster_id: str) -> None:
        self._trail = trail
        self._cluster_id = cluster_id

    async def Read(
        self, request: audit_pb2.AuditReadRequest, call: Call
    ) -> audit_pb2.AuditReadResponse:
        wanted = _parse_filter(request.filter)
        limit = validation.page_size(request.page_size, PAGE_RECORDS_MAX)
        match = _CURSOR.fullmatch(request.cursor)
        if request.cursor and match is None:
            raise _bad_cursor(request.cursor)
        cursor = match and (int(match[1]), int(match[2]))
        with _reporting_damage():
            page = await self._trail.read(wanted, cursor, limit, reverse=request.newest_first)
        response = audit_pb2.AuditReadResponse(
            cursor="{}.{}".format(*page.position),
            has_more=page.has_more,
            complete_from_ms=page.coverage.first_ms,
            complete_from_index=page.coverage.first_index,
            head_index=page.head_index,
            warnings=page.warnings,
            lost=lost_to_proto(page.lost),
        )
        for record in work.counted(page.records, 5):
            fields = record._asdict()
            response.records.add(index=fields.pop("log_index"), **fields)
        return response

    async def Export(
        self, request: audit_pb2.AuditExportRequest, call: Call
    ) -> audit_pb2.AuditExportResponse:
        wanted = _parse_filter(request.filter)
        cursor = ExportCursor.parse(request.cursor)
        if request.cursor and cursor is None:
            raise _bad_cursor(request.cursor)
        with _reporting_damage():
            part = await self._trail.export(wanted, cursor)
        return audit_pb2.AuditExportResponse(
            data=part.data,
            cursor=str(part.cursor or ""),
            records=part.records,
            signed=part.is_signed,
            warnings=part.warnings,
        )

    async def GetDigest(
        self, request: audit_pb2.AuditDigestRequest, call: Call
    ) -> audit_pb2.AuditDigestResponse:
        with _reporting_damage():
            chain = await self._trail.chain_at(validation.required_id("index", request.index))
            loss = None if chain else await self._trail.loss_at(request.index)
        return audit_pb2.AuditDigestResponse(
            cluster_id=self._cluster_id,
            chain_digest=chain.hex(),
            lost=lost_to_proto([loss])[0] if loss else None,
        )


def _parse_filter(message: audit_pb2.AuditFilter) -> RecordFilter:
    """Validate a filter. Raises InvalidRequest."""
    since_ms = validation.time_ms("filter.since_ms", message.since_ms)
    until_ms = validation.time_ms("filter.until_ms", message.until_ms)
    if 0 < until_ms < since_ms:
        raise InvalidRequest("filter.until_ms", "is before the start", "swap the two times")
    validation.max_items("filter.kinds", message.kinds, 2 * len(catalog.KINDS))
    choices = (*catalog.KINDS, catalog.ALL)
    message.kinds[:] = [validation.one_of("filter.kinds", kind, choices) for kind in message.kinds]
    validation.optional_name("filter.principal", message.principal)
    validation.optional_name("filter.principal_contains", message.principal_contains)
    validation.optional_name("filter.name", message.name)
    validation.optional_name("filter.name_contains", message.name_contains)
    validation.max_items("filter.excluded_events", message.excluded_events, len(EVENT_TYPES))
    for name in message.excluded_events:
        validation.one_of("filter.excluded_events", name, EVENT_TYPES)
    return RecordFilter.from_message(message)


def _bad_cursor(text: str) -> InvalidRequest:
    problem = f"{validation.quote(text)} is not a cursor of this method"
    return InvalidRequest("cursor", problem, "pass the cursor of the previous response, or none")


@contextmanager
def _reporting_damage() -> Iterator[None]:
    try:
        yield
    except (BrokenTrail, DataDirectoryError) as error:
        raise Rejected(
            AUDIT_CHAIN_BROKEN,
            str(error),
            remedy="keep this replica's files as evidence, and read from another with --stale",
            numbers={"index": getattr(error, "index", 0)},
        ) from error
