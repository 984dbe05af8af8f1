"""The results of audit queries and exports."""

from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from raftalloc.api.audit_record import CSV_COLUMNS, AuditRecord

__all__ = ["CSV_COLUMNS", "AuditExport", "AuditLog", "AuditRecord"]


@dataclass(frozen=True, slots=True)
class AuditLog:
    """Records of the audit trail.

    Attributes:
        records: The matching records, in the requested order.
        has_more: Whether the limit ended the search.
        cursor: Pass it to continue after these records.
        complete_from: The time from which no record has been deleted, or None if none ever was.
        warnings: Limits of this answer, such as deleted records in the requested range.
    """

    records: tuple[AuditRecord, ...]
    has_more: bool
    cursor: str
    complete_from: datetime | None
    warnings: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class AuditExport:
    """A finished export file.

    Attributes:
        path: The file.
        records: The number of records in it.
        signed: Whether its checkpoints are signed, which needs TLS.
        warnings: Limits of the export.
    """

    path: Path
    records: int
    signed: bool
    warnings: tuple[str, ...]
