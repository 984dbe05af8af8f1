"""Write an audit export to a file, completely or not at all."""

import asyncio
import os
import tempfile
from contextlib import aclosing
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.client.model.audit import AuditExport
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.api.v1 import audit_pb2
    from raftalloc.client.stubs.audit import AuditService

UNSIGNED: Final = (
    "the export is not signed, because the cluster runs without TLS; "
    "verification can detect accidental damage, but not a deliberate edit"
)


async def write_export(
    audit: AuditService,
    path: Path,
    audit_filter: audit_pb2.AuditFilter,
    on_progress: Callable[[int], None] = lambda _records: None,
) -> AuditExport:
    """Create `path`, readable only by its owner. Raises InvalidRequest if it exists."""
    _check_new(path)
    records = 0
    is_signed = True
    warnings = list[str]()
    descriptor, partial = tempfile.mkstemp(dir=path.parent, prefix=".audit-", suffix=".partial")
    try:
        with os.fdopen(descriptor, "wb") as file:
            async with aclosing(audit.export_parts(audit_filter)) as parts:
                async for part in parts:
                    await asyncio.to_thread(file.write, part.data)
                    records, is_signed = records + part.records, is_signed and part.signed
                    warnings += part.warnings
                    on_progress(records)
            file.flush()
            await asyncio.to_thread(os.fsync, descriptor)
        _publish(Path(partial), path)
    finally:
        _discard(Path(partial))
    return AuditExport(path, records, is_signed, (*warnings, *[UNSIGNED] * (not is_signed)))


def _check_new(path: Path) -> None:
    if os.path.lexists(path):
        raise InvalidRequest("file", f"{path} already exists", "choose another name")
    if not path.parent.is_dir():
        raise InvalidRequest("file", f"the directory {path.parent} does not exist", "create it")


def _publish(partial: Path, path: Path) -> None:
    _check_new(path)
    partial.rename(path)


def _discard(partial: Path) -> None:
    partial.unlink(missing_ok=True)
