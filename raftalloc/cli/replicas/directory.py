"""Create and lock a cluster's directory."""

import asyncio
import fcntl
import os
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

from raftalloc.base.small_files import GITIGNORE, IGNORE_ALL, replace_file
from raftalloc.cli import output

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

_POLL_SECONDS: Final = 0.05


def create_ignored_directory(directory: Path, *, mode: int = 0o777) -> None:
    """Keep keys and data out of Git. A directory that has the user's files is left as it is."""
    directory.mkdir(mode, parents=True, exist_ok=True)
    if not any(directory.iterdir()):
        replace_file(directory / GITIGNORE, IGNORE_ALL)


@asynccontextmanager
async def lock_directory(directory: Path) -> AsyncIterator[None]:
    """Exclude the other commands that start or stop the cluster's replicas."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        if not _try_lock(descriptor):
            output.print_line(f"waiting for another `up` or `down` in {directory}", error=True)
        while not _try_lock(descriptor):  # noqa: ASYNC110 - a blocking flock cannot be cancelled
            await asyncio.sleep(_POLL_SECONDS)
        yield
    finally:
        os.close(descriptor)


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
