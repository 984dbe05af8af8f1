"""Check a cluster that `up` adds to the user's, and stop one for `down` or a signal."""

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.agent.offer import remaining_work_s
from raftalloc.base.sockets import local_ports
from raftalloc.cli import output
from raftalloc.cli.commands.cluster.running_work import print_running_work
from raftalloc.cli.local_cluster import GroupError
from raftalloc.client.handles.session import DEFAULT_LEASE_TTL_S
from raftalloc.config import load_config
from raftalloc.config.clusters import (
    RUN_FILE,
    StartedCluster,
    down_command,
    known_clusters,
    up_command,
)
from raftalloc.config.discovery import included_files
from raftalloc.config.options import EMBEDDED_REPLICA
from raftalloc.config.user import ClusterRecord, load_cluster_records
from raftalloc.errors import ConfigError, DataDirectoryError, RaftallocError
from raftalloc.runtime.system import SystemDisk
from raftalloc.security.expiry import system_time_s

if TYPE_CHECKING:
    from raftalloc.cli.local_cluster import LocalCluster

_QUERY_SECONDS: Final = 3.0


def check_ports_unclaimed(cluster: LocalCluster, *, is_new: bool) -> None:
    """Refuse the ports of another of the user's clusters, which needs them even while it is stopped."""
    ports = local_ports(cluster.endpoints)
    subject = "a new, empty cluster" if is_new else f"the cluster in {cluster.directory}"
    alternative = ". To create a second cluster, add --any-ports" if cluster.is_fresh else ""
    for other in sorted(known_clusters(), key=lambda each: not isinstance(each, StartedCluster)):
        if ports.isdisjoint(local_ports(other.endpoints)):
            continue
        if isinstance(other, StartedCluster):
            if other.is_stopped() and os.path.samefile(other.config.path, cluster.config.path):
                (other.directory / RUN_FILE).unlink()  # The same cluster moves to this directory.
                continue
            keeping = other.restart_remedy() or f"use the one in {other.directory}"
            raise GroupError(
                f"{subject} cannot start, because its ports are in use by another of yours: "
                f"{keeping}, or give it up with `{down_command(other.directory)}`{alternative}"
            )
        if is_new:  # Otherwise the user has joined this very cluster.
            raise GroupError(
                f"{subject} cannot start, because its ports are in use by the one that you joined; "
                f"{other.outage_remedy()}. If it is gone, run `raftalloc disconnect`{alternative}"
            )


def check_settings_unused(cluster: LocalCluster) -> None:
    """Refuse to offer a file's nodes and quotas while a program's embedded replica offers them."""
    for settings in included_files(Path(cluster.config.path)):
        try:
            directory = load_config(settings, embedded=True).data_directory(EMBEDDED_REPLICA)
            unlock = SystemDisk().lock(f"{directory}/lock")
        except OSError, ConfigError:
            continue  # No program has run an embedded replica from this file.
        except DataDirectoryError as error:
            raise GroupError(
                f"a program runs an embedded allocator from {settings} "
                f"({str(error).rpartition('; ')[0]}); try again when that process has ended"
            ) from error
        unlock()


async def take_down(cluster: LocalCluster) -> list[str]:
    """Stop a cluster so that clients no longer find it. Return the IDs of the replicas that were killed."""
    async with cluster.locked():
        killed = await _stop_and_record_work(cluster)
        cluster.forget()
    return killed


async def suspend(cluster: LocalCluster) -> None:
    """Stop a cluster's replicas. Clients still find it, and see an outage."""
    async with cluster.locked():
        await _stop_and_record_work(cluster)
    output.print_line(
        "the cluster is still recorded, so your commands and programs fail until you restart it with "
        f"`{up_command(cluster.directory)}`, or give it up with `{down_command(cluster.directory)}`",
        error=True,
    )


async def _stop_and_record_work(cluster: LocalCluster) -> list[str]:
    """Stop the replicas, and record until when no other allocator may offer this machine."""
    directory = str(cluster.directory.resolve())
    records = (each for each in load_cluster_records() if each.directory == directory)
    was_suspended = not cluster.running() and any(each.work_ends_s for each in records)
    try:
        work_s = await _survey_work(cluster)
    finally:  # Printing fails if the terminal is gone.
        killed = await cluster.stop_replicas()
    if not was_suspended:
        rounding_s = 1 if work_s else 0
        ClusterRecord(directory, int(system_time_s()) + rounding_s + work_s).save()
    return killed


async def _survey_work(cluster: LocalCluster) -> int:
    """Print the running work, and return for how many seconds it can go on using this machine."""
    work_s = int(DEFAULT_LEASE_TTL_S)  # Assumed if the cluster cannot say.
    if cluster.running():
        with suppress(RaftallocError):
            async with cluster.client(timeout=_QUERY_SECONDS) as client:
                work_s = await remaining_work_s(client)
                await print_running_work(client)
    return work_s
