"""The audit trail methods of `ResourceManager`."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from raftalloc.api.v1 import audit_pb2
from raftalloc.client.model.audit import AuditExport, AuditLog, AuditRecord
from raftalloc.client.stubs.base import PAGE_SIZE
from raftalloc.errors import InvalidRequest
from raftalloc.manager.usage import UsageMixin
from raftalloc.values.text import show, to_text
from raftalloc.values.times import Duration, Timestamp, to_datetime

RECORDS_DEFAULT: Final = 1000


class AuditMixin(UsageMixin):
    """`ResourceManager` documents the units and errors of these methods."""

    async def audit_log(
        self,
        *,
        since: Duration | Timestamp | None = None,
        until: Duration | Timestamp | None = None,
        principal: str = "",
        kinds: Sequence[str] | str = (),
        name: str | int = "",
        limit: int = RECORDS_DEFAULT,
        newest_first: bool = False,
        cursor: str = "",
    ) -> AuditLog:
        """Read changes, rejections and denials from the audit trail.

        Args:
            since: Start of the range: a timestamp, or a duration before now.
            until: End of the range, exclusive, in the same form.
            principal: The caller to select.
            kinds: Kinds of object, such as "quota" or "denial". The default is all but "routine".
            name: The name or ID of an object.
            limit: Maximum number of records.
            newest_first: Read backwards in time.
            cursor: The `cursor` of an earlier result with the same conditions, to continue it.

        Returns:
            The records, and the time from which the trail is complete.

        Raises:
            Compacted: Retention has passed `cursor`.
        """
        if not isinstance(limit, int) or limit < 1:
            raise InvalidRequest("limit", f"{show(limit)} is not a count", "use 1 or more")
        request = audit_pb2.AuditReadRequest(
            filter=await self._audit_filter(since, until, principal, kinds, name),
            cursor=cursor,
            newest_first=newest_first,
        )
        records: list[AuditRecord] = []
        while True:
            request.page_size = min(limit - len(records), PAGE_SIZE)
            page = await self._client.audit.read(request)
            records += map(AuditRecord.from_proto, page.records)
            request.cursor = page.cursor
            if len(records) >= limit or not page.has_more:
                start = to_datetime(page.complete_from_ms)
                return AuditLog(
                    tuple(records), page.has_more, page.cursor, start, (*page.warnings,)
                )

    async def export_audit(
        self,
        path: str | Path,
        *,
        since: Duration | Timestamp | None = None,
        until: Duration | Timestamp | None = None,
        principal: str = "",
        kinds: Sequence[str] | str = (),
        name: str | int = "",
    ) -> AuditExport:
        """Write the audit trail to a file that `raftalloc audit verify` can check offline.

        Args:
            path: The file to create. It appears only when it is complete.
            since: Start of the range: a timestamp, or a duration before now.
            until: End of the range, exclusive, in the same form.
            principal: The caller to select.
            kinds: Kinds of object, as for `audit_log`.
            name: The name or ID of an object.

        Returns:
            The number of records, and whether the file is signed. It is not without TLS.

        Raises:
            Rejected: `AUDIT_CHAIN_BROKEN` if the replica's stored events were altered.
        """
        from raftalloc.client.handles.audit_export import write_export  # Slow to import.

        audit_filter = await self._audit_filter(since, until, principal, kinds, name)
        return await write_export(self._client.audit, Path(path), audit_filter)

    async def _audit_filter(
        self,
        since: Duration | Timestamp | None,
        until: Duration | Timestamp | None,
        principal: str,
        kinds: Sequence[str] | str,
        name: str | int,
    ) -> audit_pb2.AuditFilter:
        return audit_pb2.AuditFilter(
            since_ms=0 if since is None else await self._resolve_past_ms(since, "since"),
            until_ms=0 if until is None else max(1, await self._resolve_past_ms(until, "until")),
            principal=principal,
            kinds=[kinds] if isinstance(kinds, str) else kinds,
            name=to_text(name),
        )
