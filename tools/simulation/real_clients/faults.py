"""The faults of clients, networks and replicas."""

import asyncio
import contextvars
import math
from functools import partial
from typing import TYPE_CHECKING

from tools.simulation.real_clients.process import SERVICE
from tools.simulation.real_clients.transport import SLOW_SECONDS

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tools.simulation.real_clients.calls import Calls
    from tools.simulation.real_clients.cluster import Cluster
    from tools.simulation.real_clients.ledger import Grant
    from tools.simulation.real_clients.process import ClientProcess, Periods
    from tools.simulation.replica import ReplicaProcess
    from tools.simulation.rng import RandomSource

RECOVERY_SECONDS = 3.0
"""The time after a replica's fault in which the cluster elects a leader, and its clients find it."""
ALONE_SECONDS = (2.5, 3.0)
HANG_SECONDS = 13
TOKEN_LEASE_SECONDS_MIN = 10
"""A client with a token leaves a hung replica only after an attempt has timed out."""
_CLIENT_FAULTS = (
    "kill",
    "kill",
    "pause",
    "suspend",
    "partition",
    "partition",
    "lossy",
    "lossy",
    "slow",
    "slow",
)
_LEASE_FRACTIONS = (0.1, 0.3, 0.8, 0.9, 1.1, 1.5, 2)
"""The lengths of faults. Most bugs need one that lasts about as long as a lease."""


class Faults:
    """Each loop injects faults until it is cancelled. Every fault but a client's death ends by itself."""

    def __init__(
        self,
        cluster: Cluster,
        rng: RandomSource,
        lease_seconds: float,
        record: Callable[[str, str], None],
    ) -> None:
        self._cluster = cluster
        self._loop = cluster.loop
        self._rng = rng
        self._lease_seconds = lease_seconds
        self._record = record
        self._calm = rng.choice((1, 1, 2, 6))
        """Divides the rate of faults. Many properties concern only callers without a recent one."""
        self.on_death: Callable[[ClientProcess], None] = lambda _: None

    async def disturb_clients(self, processes: Sequence[ClientProcess], calls: Calls) -> None:
        while True:
            await self._sleep(0.3 * self._calm)
            holders = [each.process for each in calls.blocks if each.agent_id != SERVICE]
            self.disturb(
                self._rng.choice(holders if holders and self._rng.happens(0.7) else processes)
            )

    def disturb_soon(self, process: ClientProcess) -> None:
        """Perhaps disturb a new call. Random times would rarely hit one in flight."""
        if self._rng.happens(0.5 / self._calm):
            seconds = self._rng.random() * self._rng.choice((0.03, self._lease_seconds))
            self._loop.call_later(seconds, self.disturb, process)

    def disturb_receiver(self, grant: Grant) -> None:
        """Perhaps disturb a process while the news of its grant or its replacement is on the way."""
        if grant.request.agent_id == SERVICE:
            return
        if grant.call and self._rng.happens(
            (0.4 if grant.event.waited_ms or grant.original else 0.1) / self._calm
        ):
            kind = self._rng.choice(("", "pause"))
            seconds = self._rng.choice((0, 0, 0.01))
            self._loop.call_later(
                seconds, self.disturb, grant.call.process, kind, context=contextvars.Context()
            )

    def disturb(self, process: ClientProcess, kind: str = "", leases: float = 0) -> None:
        if process.loop.is_stopped:
            return
        kind = kind or self._rng.choice(_CLIENT_FAULTS)
        now = self._loop.now
        seconds = math.inf if kind == "kill" else self._draw_seconds()
        seconds = leases * self._lease_seconds or seconds
        self._record(f"client-{kind}", f"{process.name} {seconds:.1f} s")
        process.impaired.add(now, seconds)
        match kind:
            case "partition":
                process.cut_off_until = max(process.cut_off_until, now + seconds)
            case "lossy":
                process.lossy_until = now + seconds
            case "slow":  # A congested link often fails altogether.
                process.slow_until = now + seconds
                process.impaired.add(now + seconds, SLOW_SECONDS[1])
                self._loop.call_later(seconds, self.disturb, process, "partition", 1.5)
            case "kill":
                process.is_dead = process.loop.is_stopped = True
                self.on_death(process)
            case "pause" | "suspend":
                self._stop(process, seconds, seconds if kind == "suspend" else 0)

    async def disturb_replicas(
        self, outages: Periods, start_token_holder: Callable[[], None]
    ) -> None:
        # Few runs would otherwise restart the replicas under a healthy holder that cannot probe them.
        if len(self._cluster.ids) > 1 and self._lease_seconds == TOKEN_LEASE_SECONDS_MIN:
            start_token_holder()
            await asyncio.sleep(self._rng.uniform(1, self._lease_seconds))
            await self._restart_all(outages)
        while True:
            await self._sleep(2 * self._calm)
            if (leader := self._cluster.leader) is None:
                continue
            if self._rng.happens(0.5):
                await self._restart_all(outages)
            else:
                await self._disturb_leader(leader, outages)

    async def _disturb_leader(self, leader: ReplicaProcess, outages: Periods) -> None:
        cluster = self._cluster
        kind = self._rng.choice(("kill", "pause", "partition")[: 1 + len(cluster.ids)])
        seconds = self._draw_seconds()
        self._record(f"leader-{kind}", f"{leader.replica_id} {seconds:.1f} s")
        outages.add(self._loop.now, seconds + RECOVERY_SECONDS)
        if kind == "kill":
            cluster.kill(leader.replica_id)
            self._loop.call_later(seconds, cluster.start, leader.replica_id)
        elif kind == "pause":
            leader.clock.pause()
            self._loop.call_later(seconds, leader.clock.resume)
        else:
            for other in cluster.ids:
                cluster.network.block_route(leader.replica_id, other)
                cluster.network.block_route(other, leader.replica_id)
            self._loop.call_later(seconds, cluster.network.heal_partitions)
        await asyncio.sleep(seconds + RECOVERY_SECONDS)

    async def _restart_all(self, outages: Periods) -> None:
        """Kill every replica. The first of three to return may hang before the others do."""
        cluster = self._cluster
        first, *others = self._rng.sample(cluster.ids, len(cluster.ids))
        hang_seconds = HANG_SECONDS if others and self._rng.happens(0.8) else 0
        seconds = 4 + self._rng.choice((0, self._draw_seconds() / 2))
        self._record("full-restart", f"{seconds:.1f} s, then {first} hangs for {hang_seconds} s")
        for replica_id in cluster.ids:
            cluster.kill(replica_id)
        self._loop.call_later(seconds, cluster.start, first)
        if hang_seconds:
            seconds += self._rng.choice(ALONE_SECONDS)
            self._loop.call_later(seconds, lambda: cluster.processes[first].clock.pause())
            self._loop.call_later(
                seconds + hang_seconds, lambda: cluster.processes[first].clock.resume()
            )
        for replica_id in others:
            self._loop.call_later(seconds, cluster.start, replica_id)
        outages.add(self._loop.now, seconds + hang_seconds + RECOVERY_SECONDS)
        await asyncio.sleep(seconds + hang_seconds + RECOVERY_SECONDS)

    def _stop(self, process: ClientProcess, seconds: float, suspended_seconds: float) -> None:
        process.loop.is_stopped = True
        process.stopped.add(self._loop.now, seconds)
        process.suspended.add(self._loop.now, suspended_seconds)
        resume = partial(process.loop.resume, suspended_seconds=suspended_seconds)
        self._loop.call_later(seconds, resume)

    async def _sleep(self, mean_leases: float) -> None:
        await asyncio.sleep(self._rng.expovariate(1) * mean_leases * self._lease_seconds)

    def _draw_seconds(self) -> float:
        return self._rng.choice(_LEASE_FRACTIONS) * self._lease_seconds
