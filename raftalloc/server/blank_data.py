"""Tell whether an embedded replica's data has the same contents as a new replica's."""

import asyncio
import shutil
import tempfile
from pathlib import Path
from typing import Any, Final

from raftalloc.api.v1 import allocator_pb2, reservations_pb2, types_pb2
from raftalloc.client.client import Client
from raftalloc.config import embedded_config
from raftalloc.server.embedded import open_embedded
from raftalloc.server.setup.sections import create_handlers

_BYTES_MAX: Final = 16 << 20
"""Bounds the cost of an inspection. A new replica takes about 1 MiB."""


async def is_blank(directory: Path) -> bool:
    """Return whether nothing is registered, set or waiting. Raises OSError or RaftallocError if unreadable.

    This opens a copy, because a replica locks its data, fires its timers and prunes its history.
    """
    with tempfile.TemporaryDirectory(prefix="raftalloc-") as scratch:
        copy = Path(scratch, "copy")
        if not await asyncio.to_thread(_copy_if_small, directory, copy):
            return False
        settings = await _settings_if_idle(copy)
        return settings is not None and settings == await _settings_if_idle(Path(scratch, "new"))


def _copy_if_small(directory: Path, copy: Path) -> bool:
    # A concurrent inspection writes its result through a hidden temporary file.
    if sum(path.stat().st_size for path in directory.rglob("[!.]*")) > _BYTES_MAX:
        return False
    shutil.copytree(directory, copy, ignore=shutil.ignore_patterns(".*"))
    return True


async def _settings_if_idle(directory: Path) -> dict[tuple[str, str], Any] | None:
    """Return the settings by section and name, or None if there are nodes, requests or reservations."""
    # The environment could point the copy at the original's backups or audit archive.
    replica = await open_embedded(directory, config=embedded_config(directory, environment={}))
    try:
        async with Client(transport=replica.transport) as client:
            if await _has_nodes_or_work(client):
                return None
            return {
                (handler.section, name): entry.settings
                for handler in create_handlers()
                for name, entry in (await handler.read(client)).items()
            }
    finally:
        await replica.close()


async def _has_nodes_or_work(client: Client) -> bool:
    waiting = allocator_pb2.ListRequest(state=types_pb2.Allocation.STATE_WAITING)
    return bool(
        (await client.fleet.list_nodes()).nodes
        or (await client.allocator.list(waiting)).allocations
        or (await client.reservations.list(reservations_pb2.ListReservationsRequest())).reservations
    )
