"""The rolling restart of `raftalloc up --restart`."""

import asyncio
from typing import TYPE_CHECKING

from raftalloc.base.sockets import is_port_free
from raftalloc.cli import output
from raftalloc.cli.commands.cluster.readiness import (
    advise_full_restart,
    survey_replicas,
    wait_caught_up,
)
from raftalloc.cli.commands.cluster.start_checks import check_can_restart, check_same_data
from raftalloc.cli.local_cluster import GroupError
from raftalloc.cli.replicas.old_releases import describe_old_releases
from raftalloc.cli.signals import deferred_signals
from raftalloc.config.clusters import down_command, up_command
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from raftalloc.cli.commands.cluster.readiness import Survey
    from raftalloc.cli.local_cluster import LocalCluster


async def restart_in_turn(cluster: LocalCluster) -> None:
    """Restart the replicas that are not serving, then the others one at a time, the leader last.

    Raises:
        RaftallocError: A check failed before any replica was stopped, or a replica did not return.
    """
    check_can_restart(cluster)
    running = list(filter(cluster.alive, cluster.replica_ids))
    if not running:
        return
    survey = await survey_replicas(cluster, running)
    # A non-member may be running on the wrong data, which this restart corrects.
    check_same_data(cluster, (name for name in running if name not in survey.non_members))
    _check_can_roll(cluster, survey)
    remaining = list(running)
    try:
        if started := cluster.start():  # The quorum will need them.
            output.print_line("", note=f"starting {', '.join(started)} ...", error=True)
        for replica_id in (name for name in running if name not in survey.serving):
            if started:
                await cluster.wait_responsive(*started)
            remaining.remove(replica_id)
            await _restart_replica(cluster, replica_id)
            started.append(replica_id)
        leader = await wait_caught_up(cluster)
        while remaining:
            replica_id = next((each for each in remaining if each != leader), leader)
            remaining.remove(replica_id)
            await _restart_replica(cluster, replica_id)
            leader = await wait_caught_up(cluster)
    except (RaftallocError, OSError) as error:
        outcome = _describe_outcome(cluster, remaining)
        raise GroupError(f"{outcome}; fix this problem, and repeat the command: {error}") from error
    except asyncio.CancelledError:
        outcome = _describe_outcome(cluster, remaining)
        output.print_line(outcome, note="repeat the command to finish it", error=True)
        raise


def _check_can_roll(cluster: LocalCluster, survey: Survey) -> None:
    """Refuse a change after which the restarted replicas could not work with the others."""
    size = len(cluster.replica_ids)
    if size == 1:
        return
    if problem := describe_old_releases(survey.statuses):
        directory = cluster.directory
        raise GroupError(
            f"{problem}. Otherwise, run `{down_command(directory)}` and then `{up_command(directory)}`"
        )
    if 2 * len(survey.silent) >= size:
        raise GroupError(survey.explain_silence(cluster))
    for name in survey.serving:
        address = cluster.config.replica(name).listen_addresses()["raft"]
        if is_port_free(address.host, address.port):
            raise GroupError(
                f"the raft address of {name} has changed, so the running replicas would not reach it; "
                + advise_full_restart(cluster)
            )


async def _restart_replica(cluster: LocalCluster, replica_id: str) -> None:
    note = "calls wait until it is back" if len(cluster.replica_ids) == 1 else ""
    with deferred_signals():  # An interruption must not leave the replica down.
        output.print_line(f"restarting {replica_id}", note=note, error=True)
        await cluster.restart_replica(replica_id)


def _describe_outcome(cluster: LocalCluster, remaining: list[str]) -> str:
    text = "the restart stopped" + (f" before {', '.join(remaining)}" if remaining else "")
    if down := [name for name in cluster.replica_ids if not cluster.alive(name)]:
        return f"{text}, with {', '.join(down)} down (`{up_command(cluster.directory)}` starts it)"
    return f"{text}, with every replica running or starting"
