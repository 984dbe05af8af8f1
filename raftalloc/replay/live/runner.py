"""Replay a trace against a running cluster at a chosen speed.

The replay registers the nodes, follows the event log, sends requests on schedule, waits for the
queue to drain and cleans up. Wait times use the cluster's clock, and grants are counted from the
log, not from responses. The client retries through leader failures and lost responses; the report
counts them.
"""

import asyncio
from collections.abc import Sequence
from shlex import quote
from typing import Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.errors import Unavailable
from raftalloc.replay.live.cleanup import ReplayResources
from raftalloc.replay.live.connection import Connection, Progress, task_group
from raftalloc.replay.live.pacing import Pacer, sleep_unless_stopped
from raftalloc.replay.live.verify import GrantVerifier, to_vector
from raftalloc.replay.report import RunInfo
from raftalloc.replay.traces.fleet import NodeSpec
from raftalloc.replay.traces.workload import Workload

TARGET_DURATION_S: Final = 600.0
"""At the default speed, all requests are due within this many seconds."""
DRAIN_TIMEOUT_S: Final = 10.0
"""Time allowed for the queue to drain after the last submission."""
CATCH_UP_TIMEOUT_S: Final = 60.0
"""Time allowed for the log reader to catch up at the end."""
POLL_INTERVAL_S: Final = 0.2


def default_speed(workload: Workload) -> float:
    """Return the speed-up, at least 1, that fits the trace into `TARGET_DURATION_S`."""
    return max(1.0, workload.span_ms / 1000 / TARGET_DURATION_S)


class ClusterReplay:
    """One live replay. Its statistics are available after `run`, even if that failed."""

    def __init__(
        self,
        connection: Connection,
        fleet: Sequence[NodeSpec],
        workload: Workload,
        *,
        speed: float,
        keep: bool = False,
    ) -> None:
        """Prepare a replay. `keep` leaves its nodes, allocations and requests in the cluster."""
        self.verifier = GrantVerifier(
            (submission.command.agent_id for submission in workload.submissions), speed
        )
        self.pacer = Pacer(
            connection, workload, speed=speed, on_response=self.verifier.record_response
        )
        self.wall_s = 0.0
        self.started = False
        self._connection = connection
        self._fleet = fleet
        self._workload = workload
        self._keep = keep
        self._speed = speed
        self._resources = ReplayResources(connection, fleet)

    async def run(self, progress: Progress, stop: asyncio.Event) -> bool:
        """Run the replay and return True, or False if it was stopped early.

        Raises InvalidRequest, before changing anything, if node names conflict. If the cluster
        stays unreachable for a whole call timeout, that error propagates and cleanup is skipped.
        """
        finished = False
        await self._resources.register_nodes(progress, stop)
        self.started = True
        await self._record_capacity()
        if not stop.is_set():
            after_index = await self._fetch_head_index()
            async with task_group() as tasks:
                helpers = (
                    tasks.create_task(
                        self.verifier.follow(self._connection.follower_events(), after_index)
                    ),
                    tasks.create_task(self._report_progress(progress)),
                )
                finished = await self._submit(stop)
                for helper in helpers:
                    helper.cancel()
        if not self._keep:
            await self._resources.clean_up(self.verifier.owns_request, progress)
        return finished

    def run_info(self, *, policy: str, finished: bool) -> RunInfo:
        """Return the report inputs that do not come from events."""
        submitted_ms = self.pacer.sent_ms if not finished else self._workload.span_ms
        return RunInfo(
            mode="group",
            policy=policy,
            speed=self._speed,
            nodes=len(self._fleet),
            rows=self._workload.rows,
            submitted=self.pacer.submitted,
            skipped=dict(self._workload.skipped),
            acknowledged=self.verifier.acknowledged,
            lost=self.verifier.lost,
            wall_s=self.wall_s,
            trace_s=submitted_ms / 1000,
            interrupted=not finished,
            extras={
                "jobs": self.verifier.jobs.summary(),
                "failovers": self.verifier.tally.leaders,
                "retries": self._connection.failed_attempts,
                "duplicated": self.verifier.duplicated,
                "unacknowledged": self.verifier.unacknowledged,
                "behind_s": round(self.pacer.max_lag_s, 3),
                "foreign_nodes": self._resources.foreign_nodes,
                "nodes_left": self.nodes_left,
            },
        )

    @property
    def nodes_left(self) -> dict[str, str]:
        """Nodes that cleanup did not remove, each with the command that removes it."""
        left = () if self._keep else self._resources.nodes
        return {node_id: f"raftalloc node remove {quote(node_id)}" for node_id in left}

    async def _record_capacity(self) -> None:
        """Record the capacity of all nodes, including those of other clients."""
        async for node in self._connection.fleet.list_all_nodes():
            self.verifier.tally.usage.register(node.node_id, to_vector(dict(node.capacity)))

    async def _submit(self, stop: asyncio.Event) -> bool:
        clock = asyncio.get_running_loop().time
        start_time = clock()
        try:
            finished = await self.pacer.send_all(stop)
            await self._catch_up()
            self.verifier.tally.usage.freeze_mean()
            if finished:
                await self._drain(stop)
        finally:
            self.wall_s = clock() - start_time
        await self._catch_up()
        return finished

    async def _report_progress(self, progress: Progress) -> None:
        while True:
            progress("submitting", self.pacer.submitted, self._workload.members)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _drain(self, stop: asyncio.Event) -> None:
        """Wait until no replay request is pending, for at most `DRAIN_TIMEOUT_S`."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + DRAIN_TIMEOUT_S
        while self._pending_count() > 0 and clock() < deadline and not stop.is_set():
            await sleep_unless_stopped(stop, POLL_INTERVAL_S)

    def _pending_count(self) -> int:
        tally = self.verifier.tally
        resolved = tally.placed + tally.rejected.total() + tally.withdrawn.total()
        return self.pacer.submitted - resolved

    async def _catch_up(self) -> None:
        """Wait until the verifier has read the log up to its current head."""
        head = await self._fetch_head_index()
        try:
            async with asyncio.timeout(CATCH_UP_TIMEOUT_S):
                await self.verifier.wait_for_index(head)
        except TimeoutError as error:
            raise Unavailable(
                f"timed out reading the event log at index {self.verifier.index} of {head}"
            ) from error

    async def _fetch_head_index(self) -> int:
        """Return the leader's current log index."""
        request = allocator_pb2.ListRequest(page_size=1)
        return (await self._connection.allocator.list(request)).index
