"""The rolling restart of `raftalloc up --restart`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.cli import output
from raftalloc.cli.commands.cluster.readiness import wait_caught_up
from raftalloc.cli.local_cluster import GroupError
from raftalloc.config import load_config
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.cli.local_cluster import LocalCluster


async def restart_in_turn(cluster: LocalCluster, replica_ids: Sequence[str]) -> str:
    """Restart replicas one at a time, the leader last, and return the new leader.

    Raises:
        GroupError: A replica is unwell or did not return. No further one was stopped.
    """
    load_config(cluster.config.path)  # A mistake in the file must stop no replica.
    note = "calls wait until it is back" if len(cluster.replica_ids) == 1 else ""
    remaining = list(replica_ids)
    try:
        leader = await wait_caught_up(cluster)
        while remaining:
            replica_id = next((each for each in remaining if each != leader), leader)
            remaining.remove(replica_id)
            output.print_line(f"restarting {replica_id}", note=note, error=True)
            await cluster.restart_replica(replica_id)
            leader = await wait_caught_up(cluster)
    except RaftallocError as error:
        untouched = f" before {', '.join(remaining)}" if remaining else ""
        raise GroupError(
            f"the restart stopped{untouched}; fix this problem, and repeat the command: {error}"
        ) from error
    return leader
