"""Refuse a start or restart that would lose a cluster's data or leave a replica down."""

import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING

from raftalloc.agent.host import process_files, process_ports
from raftalloc.cli.commands.cluster.full_disk import is_full
from raftalloc.cli.local_cluster import GroupError
from raftalloc.config import load_config
from raftalloc.config.clusters import down_command

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.cli.local_cluster import LocalCluster


def check_data_found(cluster: LocalCluster) -> None:
    """Refuse to give a replica an empty directory while its data is in another."""
    from raftalloc.server.wiring.data_check import holds_data  # The client package lacks it.

    served = (_served_directory(cluster, name) for name in cluster.running())
    known = [*(str(each.parent) for each in served if each), cluster.started_data_dir]
    for name in cluster.replica_ids:
        if holds_data(Path(cluster.config.data_directory(name))):
            continue
        for data_dir in filter(None, known):
            if holds_data(Path(data_dir, name)):
                raise _data_elsewhere(cluster, name, Path(data_dir, name))


def check_same_data(cluster: LocalCluster, replica_ids: Iterable[str]) -> None:
    """Refuse to move running replicas to other data, such as an old copy."""
    for name in replica_ids:
        served = _served_directory(cluster, name)
        if served and not served.samefile(cluster.config.data_directory(name)):
            raise _data_elsewhere(cluster, name, served)


def check_can_restart(cluster: LocalCluster) -> None:
    """Check that every replica could start with this process's software and environment."""
    # The client package lacks these.
    from raftalloc.server.wiring.bootstrap import initial_commands
    from raftalloc.server.wiring.credentials import load_credentials
    from raftalloc.server.wiring.data_check import check_data, check_permissions

    config = load_config(cluster.config.path)
    initial_commands(config)
    check_data_found(cluster)
    if not cluster.has_data:
        raise GroupError(
            f"{config.storage.data_dir} has no data of {', '.join(cluster.replica_ids)}; restore the "
            "replica IDs and storage.data_dir or RAFTALLOC_STORAGE_DATA_DIR, "
            "or omit --restart to create an empty cluster"
        )
    for name in cluster.replica_ids:
        directory = config.data_directory(name)
        check_data(config, name, directory)
        check_permissions(directory)
        if cluster.alive(name) and is_full(directory):
            raise GroupError(f"the disk of {directory} is full; free some space")
        own_ports = process_ports(cluster.pid(name)) if cluster.alive(name) else ()
        cluster.check_addresses(name, own_ports)
    cluster.ensure_certificates()
    for name in cluster.replica_ids:
        load_credentials(config, name)


def _served_directory(cluster: LocalCluster, replica_id: str) -> Path | None:
    """Ask the system for the directory that a process has locked, so that any release can be checked."""
    from raftalloc.server.wiring.data_check import find_locked  # The client package lacks it.

    return find_locked(process_files(cluster.pid(replica_id)))


def _data_elsewhere(cluster: LocalCluster, replica_id: str, actual: Path) -> GroupError:
    configured = os.path.abspath(cluster.config.data_directory(replica_id))
    return GroupError(
        f"{replica_id} has its data in {actual}, but would start with {configured}; "
        f"set RAFTALLOC_STORAGE_DATA_DIR={shlex.quote(str(actual.parent))} or correct storage.data_dir. "
        f"To move the data, first run `{down_command(cluster.directory)}`"
    )
