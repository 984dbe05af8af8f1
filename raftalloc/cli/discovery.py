"""Choose the cluster that a command talks to."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.config.clients import ENDPOINTS_VARIABLE, find_local_directory
from raftalloc.config.user import connection_path, load_saved_connection

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.config import Config

DEFAULT_ENDPOINTS: Final = ("127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003")
_DESCRIPTIONS: Final = {
    "config": "the configuration {}",
    "option": "--endpoint",
    "environment": ENDPOINTS_VARIABLE,
    "local": "the local cluster in {}",
    "saved": "the saved connection in {}",
    "running": "your running cluster in {}",
    "default": "the default ports",
}


@dataclass(frozen=True, slots=True)
class Source:
    """Where a command's endpoints came from.

    Attributes:
        kind: A key of `_DESCRIPTIONS`.
        path: The file or directory, if any.
        candidates: The directories of the running clusters, if there were several to choose from.
    """

    kind: str
    path: str = ""
    candidates: tuple[str, ...] = ()

    def __str__(self) -> str:
        return _DESCRIPTIONS[self.kind].format(self.path)


def find_endpoints(
    values: Sequence[str] | None = None, config: Config | None = None
) -> tuple[tuple[str, ...], Source]:
    """Return the endpoints of the first source that has any, in the order of `_DESCRIPTIONS`."""
    if config is not None:
        return config.endpoints(), Source("config", config.path)
    if values:
        endpoints = _split(values)
        is_inherited = endpoints == _split([os.environ.get(ENDPOINTS_VARIABLE, "")])
        return endpoints, Source("environment" if is_inherited else "option")
    with suppress(PermissionError):  # The working directory may be another user's.
        if cluster := LocalCluster.find(find_local_directory()):
            return tuple(cluster.endpoints), Source("local", str(cluster.directory.absolute()))
    if saved := load_saved_connection():
        return saved.endpoints, Source("saved", str(connection_path()))
    from raftalloc.agent.allocators import running_clusters  # Deferred: psutil is slow to import.

    running = running_clusters()
    if len(running) > 1:
        return DEFAULT_ENDPOINTS, Source("default", candidates=tuple(running))
    if running and (cluster := LocalCluster.find(Path(running[0]))):
        return tuple(cluster.endpoints), Source("running", running[0])
    return DEFAULT_ENDPOINTS, Source("default")


def _split(values: Sequence[str]) -> tuple[str, ...]:
    return tuple(word for text in values for word in text.replace(",", " ").split())
