"""Wait for the replicas of a local cluster for as long as they make progress."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftalloc.agent.host import process_cpu_seconds
from raftalloc.cli import output
from raftalloc.cli.local_cluster import START_SECONDS, GroupError
from raftalloc.errors import RaftallocError, Unavailable

if TYPE_CHECKING:
    from raftalloc.cli.local_cluster import LocalCluster

START_ROUNDS_MAX = 15
"""Bounds the wait for a replica that uses CPU but never responds, in units of `START_SECONDS`."""
_POLL_SECONDS = 0.1


async def wait_while_progressing(cluster: LocalCluster) -> str:
    """Return the leader once every replica responds. A busy machine may take minutes for that."""
    logs = cluster.directory / "logs"
    progress: dict[str, float] = {}
    rounds = 0
    while True:
        try:
            await cluster.wait_responsive(seconds=START_SECONDS)
            return await cluster.wait_leader(seconds=START_SECONDS)
        except Unavailable as error:
            rounds += 1
            before, progress = progress, await _measure_progress(cluster)
            if progress == before or rounds == START_ROUNDS_MAX:
                stalled = Unavailable(f"the replicas did not finish starting: {error}")
                vars(stalled)["remedy"] = f"see the logs in {logs}"  # The default advises `up`.
                raise stalled from error
            output.print_line("", note=f"still starting; the logs are in {logs}", error=True)


async def _measure_progress(cluster: LocalCluster) -> dict[str, float]:
    """Return the CPU time of the replicas that do not respond, or else every applied index."""
    silent: dict[str, float] = {}
    applied: dict[str, float] = {}
    for name, status in (await cluster.statuses()).items():
        if isinstance(status, RaftallocError):
            silent[name] = process_cpu_seconds(cluster.pid(name)) if cluster.alive(name) else 0.0
        else:
            applied[name] = status.applied_index
    return silent or applied


async def wait_caught_up(cluster: LocalCluster) -> str:
    """Return the leader once every member has applied the writes so far, so that any one can stop."""
    leader = await wait_while_progressing(cluster)
    commit_index = (await cluster.status(leader, seconds=START_SECONDS)).commit_index
    for replica_id in cluster.replica_ids:
        await _wait_applied(cluster, replica_id, commit_index)
    return leader


async def _wait_applied(cluster: LocalCluster, replica_id: str, index: int) -> None:
    loop = asyncio.get_running_loop()
    applied_index = 0
    progressed_at = loop.time()
    while loop.time() - progressed_at < START_SECONDS:
        status = await cluster.status(replica_id, seconds=START_SECONDS)
        if status.divergence:
            raise GroupError(f"{replica_id} has stopped serving: {status.divergence}")
        is_serving = bool(status.leader_id) and not status.without_seat
        if status.removed or (is_serving and status.applied_index >= index):
            return
        if is_serving and status.applied_index > applied_index:
            applied_index = status.applied_index
            progressed_at = loop.time()
        await asyncio.sleep(_POLL_SECONDS)
    raise GroupError(f"{replica_id} does not catch up; see {cluster.log(replica_id)}")
