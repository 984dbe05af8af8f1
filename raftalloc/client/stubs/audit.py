"""The stub of the Audit service."""

from collections.abc import AsyncGenerator

from raftalloc.api.v1 import audit_pb2
from raftalloc.client.stubs import generated
from raftalloc.client.stubs.base import PAGE_SIZE


class AuditService(generated.AuditService):
    """The audit trail. See `Client` for common arguments and errors."""

    async def export(
        self, request: audit_pb2.AuditExportRequest, *, timeout: float | None = None
    ) -> audit_pb2.AuditExportResponse:
        """Return the next part of an export file.

        Raises:
            Compacted: Retention has passed the cursor.
            Rejected: A stored block does not match the hash chain.
        """
        return await self._caller.read(
            self._method("Export"), request, audit_pb2.AuditExportResponse, timeout=timeout
        )

    async def get_digest(
        self, request: audit_pb2.AuditDigestRequest, *, timeout: float | None = None
    ) -> audit_pb2.AuditDigestResponse:
        """Return the digest of the log's hash chain at an index.

        Raises:
            Compacted: The index is no longer retained.
        """
        return await self._caller.read(
            self._method("GetDigest"), request, audit_pb2.AuditDigestResponse, timeout=timeout
        )

    async def read_pages(
        self, request: audit_pb2.AuditReadRequest
    ) -> AsyncGenerator[audit_pb2.AuditReadResponse]:
        """Yield every page of `read`, up to the end of the log as of the first page."""
        page = audit_pb2.AuditReadRequest()
        page.CopyFrom(request)
        page.page_size = request.page_size or PAGE_SIZE
        head_index = 0
        while True:
            response = await self.read(page)
            yield response
            head_index = head_index or response.head_index
            # A busy cluster could otherwise write records faster than they are read.
            has_caught_up = any(record.index > head_index for record in response.records[-1:])
            if has_caught_up or not response.has_more:
                return
            page.cursor = response.cursor

    async def export_parts(
        self, audit_filter: audit_pb2.AuditFilter | None = None
    ) -> AsyncGenerator[audit_pb2.AuditExportResponse]:
        """Yield every part of an export. Concatenate their `data` to form the file."""
        request = audit_pb2.AuditExportRequest(filter=audit_filter)
        while True:
            response = await self.export(request)
            yield response
            if not response.cursor:
                return
            request.cursor = response.cursor
