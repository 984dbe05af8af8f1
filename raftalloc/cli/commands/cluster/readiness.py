"""Wait for the replicas of a local cluster for as long as they make progress."""

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftalloc.agent.host import process_cpu_seconds, process_ports
from raftalloc.cli import output
from raftalloc.cli.local_cluster import START_SECONDS, GroupError
from raftalloc.config.clusters import down_command, up_command
from raftalloc.errors import RaftallocError, Unavailable

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftalloc.api.v1.admin_pb2 import StatusResponse
    from raftalloc.cli.local_cluster import LocalCluster

START_ROUNDS_MAX = 15
"""Bounds the wait for a replica that uses CPU but never responds, in units of `START_SECONDS`."""
SETTLE_SECONDS = 8.0
"""Time for a running replica to finish an election, join the cluster or load a renewed certificate."""
_POLL_SECONDS = 0.1
_SERVER_PORTS = 3
"""A replica has finished starting once it listens for Raft, HTTP and gRPC."""


@dataclass(slots=True)
class Survey:
    """Running replicas by condition. A member without a leader is in no list."""

    statuses: Mapping[str, StatusResponse | RaftallocError]
    serving: list[str] = field(default_factory=list)
    silent: list[str] = field(default_factory=list)
    non_members: list[str] = field(default_factory=list)

    def explain_silence(self, cluster: LocalCluster) -> str:
        return (
            f"no response from the running {', '.join(self.silent)}, as after a change of the grpc "
            f"addresses or the TLS settings; {advise_full_restart(cluster)}"
        )


def advise_full_restart(cluster: LocalCluster) -> str:
    directory = cluster.directory
    return f"undo the change, or run `{down_command(directory)}` and then `{up_command(directory)}`"


async def survey_replicas(cluster: LocalCluster, replica_ids: Sequence[str]) -> Survey:
    """Classify replicas as soon as all are serving, or else after `SETTLE_SECONDS`."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + SETTLE_SECONDS
    while True:
        statuses = await cluster.statuses(seconds=SETTLE_SECONDS)
        survey = Survey(statuses)
        for name in replica_ids:
            status = statuses[name]
            if isinstance(status, RaftallocError):
                survey.silent.append(name)
            elif status.without_seat and not status.removed:
                survey.non_members.append(name)
            elif status.leader_id or status.removed:
                survey.serving.append(name)
        if len(survey.serving) == len(replica_ids) or loop.time() >= deadline:
            return survey
        await asyncio.sleep(_POLL_SECONDS)


async def check_responding(cluster: LocalCluster, replica_ids: Sequence[str]) -> None:
    """Raise GroupError if a replica has finished starting, but does not respond as now configured."""
    listening = [
        name for name in replica_ids if len(process_ports(cluster.pid(name))) >= _SERVER_PORTS
    ]
    if listening and (survey := await survey_replicas(cluster, listening)).silent:
        raise GroupError(survey.explain_silence(cluster))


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
    joins_by = loop.time() + SETTLE_SECONDS
    while loop.time() - progressed_at < START_SECONDS:
        status = await cluster.status(replica_id, seconds=START_SECONDS)
        if status.divergence:
            raise GroupError(f"{replica_id} has stopped serving: {status.divergence}")
        if status.without_seat and not status.removed and loop.time() > joins_by:
            raise GroupError(
                f"{replica_id} is not a member; correct storage.data_dir, or follow `raftalloc status` "
                "to add or replace the replica"
            )
        is_serving = bool(status.leader_id) and not status.without_seat
        if status.removed or (is_serving and status.applied_index >= index):
            return
        if is_serving and status.applied_index > applied_index:
            applied_index = status.applied_index
            progressed_at = loop.time()
        await asyncio.sleep(_POLL_SECONDS)
    raise GroupError(f"{replica_id} does not catch up; see {cluster.log(replica_id)}")
