"""Detect a full disk under a local cluster, whose stopped replicas cannot report it."""

import os
from typing import TYPE_CHECKING, Final

from raftalloc.cli.commands.cluster.status_problems import Problem
from raftalloc.cli.replicas.run_file import RunFile
from raftalloc.config.clusters import StartedCluster, find_known_cluster, up_command

if TYPE_CHECKING:
    from collections.abc import Collection

_FULL_BYTES: Final = 4 << 20
"""A replica frees a little space as it exits."""


def is_full(path: str) -> bool:
    try:
        disk = os.statvfs(path)
    except OSError:
        return False
    # A total of 0 means that the file system has no limit, or does not report it.
    lacks_bytes = disk.f_blocks > 0 and disk.f_bavail * disk.f_frsize < _FULL_BYTES
    lacks_inodes = disk.f_files > 0 and disk.f_favail == 0
    return lacks_bytes or lacks_inodes


def find_full_disks(silent_endpoints: Collection[str]) -> list[Problem]:
    """Name the full disk of each stopped replica, if the endpoints belong to a cluster from `up`."""
    cluster = find_known_cluster(silent_endpoints) if silent_endpoints else None
    if not isinstance(cluster, StartedCluster) or not (record := RunFile.read(cluster.directory)):
        return []
    data_dir = record.data_dir or cluster.config.storage.data_dir
    remedy = f"free some space, then run `{up_command(cluster.directory)}`"
    return [
        Problem(f"{name} is down, and the disk of {data_dir}/{name} is full", remedy)
        for name, process in record.replicas.items()
        if not process.alive() and is_full(f"{data_dir}/{name}")
    ]
