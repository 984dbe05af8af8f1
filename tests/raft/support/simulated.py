"""A Raft cluster on simulated disks and a virtual clock. Use it with the `run_virtual` fixture."""

import asyncio
import math
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from types import SimpleNamespace

from raftalloc.errors import OutcomeUnknown, Unavailable
from raftalloc.raft.node.member import fail_futures
from tests.raft.support.logs import new_disk
from tests.raft.support.replicas import RaftCluster
from tools.simulation.clock import CURRENT
from tools.simulation.rng import RandomSource


class SimulatedCluster(RaftCluster):
    """A cluster whose disks can stall, fail and lose power."""

    def __init__(self, directory, size):
        super().__init__(directory, size, clock=CURRENT.get())
        self.rng = RandomSource(0, "cluster")
        self.disks = {}
        self.first_blocked_index = {}
        # A single replica starts by polling with sleep(0), during which virtual time cannot
        # advance. Its disk therefore has no latency.
        self._disk_timers = (
            SimpleNamespace(call_later=lambda _, work: self.clock.call_soon(work))
            if size == 1
            else self.clock
        )

    def log_disk(self, replica_id):
        disk = self.disks.setdefault(replica_id, new_disk(seed=len(self.disks)))
        disk.timers = self._disk_timers
        return disk

    def build_replica(self, replica_id, *arguments, **options):
        def may_apply(index):
            return index < self.first_blocked_index.get(replica_id, math.inf)

        replica = super().build_replica(replica_id, *arguments, **options)
        replica.hooks = replace(replica.hooks, may_apply=may_apply)
        return replica

    def stop_applying(self, *replica_ids):
        self.first_blocked_index |= dict.fromkeys(replica_ids, 0)

    def resume_applying(self, replica_id):
        del self.first_blocked_index[replica_id]

    def slow_disks(self, seconds, *replica_ids):
        """Make each write take this long, give or take a tenth."""
        for replica_id in replica_ids:
            self.disks[replica_id].seconds = lambda: seconds * (0.9 + 0.2 * self.rng.random())

    def stall_disks(self, *replica_ids):
        """Queue all disk work until `resume_disks`."""
        for replica_id in replica_ids:
            self.disks[replica_id].timers = None

    def resume_disks(self, *replica_ids):
        for replica_id in replica_ids:
            self.disks[replica_id].timers = self._disk_timers
            self.disks[replica_id].drain()

    def cut_power(self, *replica_ids):
        for replica_id in replica_ids:
            replica = self.replicas.pop(replica_id)
            replica.driver.stop()
            self.network.leave(replica_id)
            self.disks[replica_id].cut_power()
            fail_futures(replica._pending, OutcomeUnknown("the process is gone"))


@asynccontextmanager
async def writing(cluster):
    """Run a cluster with one writer. Yield it and the times at which the writes succeeded."""
    commit_times = []

    async def write():
        while True:
            for replica in list(cluster.replicas.values()):
                with suppress(Unavailable, OutcomeUnknown):
                    await replica.propose(b"x")
                    commit_times.append(cluster.clock.monotonic())
            await asyncio.sleep(0.05)

    await cluster.start()
    await cluster.leader()
    writer = asyncio.create_task(write())
    try:
        await asyncio.sleep(0.3)
        yield cluster, commit_times
        assert cluster.fatal == []
    finally:
        writer.cancel()
        await cluster.stop()
