"""Warn when an embedded replica is not the only allocator of this machine.

Allocators do not know each other's grants, so two of them can give out the same GPU.
"""

from __future__ import annotations

import logging
import os
import shlex
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from raftalloc.agent.allocators import running_allocators, running_config
from raftalloc.agent.host import process_start_ticks
from raftalloc.config.clients import find_local_directory
from raftalloc.config.user import AllocatorRecord, load_saved_connection
from raftalloc.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator

_log = logging.getLogger(__name__)


class MachineClaim:
    """An embedded replica's entry among the user's running allocators."""

    def __init__(self, directory: Path, config_path: str = "") -> None:
        self._config_path = config_path
        process = os.getpid(), process_start_ticks(os.getpid())
        self._record = AllocatorRecord("embedded", str(directory), (process,))
        self._is_made = False

    def make(self) -> None:
        """Record the replica, and warn once about each other allocator."""
        if self._is_made:
            return
        self._is_made = True
        self._record.save()  # First, so that one of two programs that start together sees the other.
        for other, remedy in self._find_others():
            _log.warning(
                "this manager uses a private embedded allocator, but %s, so both can grant the same "
                "resources; %s",
                other,
                remedy,
            )

    def withdraw(self) -> None:
        if self._is_made:
            self._record.delete()

    def _find_others(self) -> Iterator[tuple[str, str]]:
        """Yield a description of each other allocator, and the way to share it."""
        others = [each for each in running_allocators() if each != self._record]
        clusters = [Path(each.directory) for each in others if each.kind == "cluster"]
        for directory in dict.fromkeys([find_local_directory().resolve(), *clusters]):
            if config_path := running_config(directory):
                remedy = f"to use the cluster, pass config_path={config_path!r}"
                yield f"a cluster is running in {directory}", remedy
        if embedded := [each.directory for each in others if each.kind == "embedded"]:
            remedy = "to share one, run `raftalloc up --detach --register` and pass its config_path"
            if self._config_path:
                command = up_command(self._config_path)
                remedy = f"to share one, stop both, run `{command}` and give both that file"
            yield f"another is running in {embedded[0]}", remedy
        with suppress(ConfigError):
            saved = load_saved_connection()
            if saved and saved.node_id:
                remedy = f"to use the cluster, pass endpoints={list(saved.endpoints)!r}"
                yield f"this machine is the node {saved.node_id} of a cluster", remedy


def up_command(config_path: str) -> str:
    """Return the command that starts a cluster which the managers of a file then share."""
    return f"raftalloc up --detach --config {shlex.quote(os.path.abspath(config_path))}"
