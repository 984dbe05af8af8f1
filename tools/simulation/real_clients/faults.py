"""The faults of clients, networks and replicas, and an operator who touches the callers' grants."""

from __future__ import annotations

import asyncio
import math
from functools import partial
from typing import TYPE_CHECKING

from raftalloc.core.model.commands import Migrate, Renew

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tools.simulation.real_clients.cluster import Cluster
    from tools.simulation.real_clients.ledger import Ledger
    from tools.simulation.real_clients.oracle import Block
    from tools.simulation.real_clients.process import ClientProcess, Periods
    from tools.simulation.rng import RandomSource

RECOVERY_SECONDS = 3.0
"""The time after a replica's fault in which the cluster elects a leader, and its clients find it."""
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

    async def disturb_clients(
        self, processes: Sequence[ClientProcess], blocks: Sequence[Block]
    ) -> None:
        while True:
            await self._sleep(0.3)
            holders = [each.process for each in blocks if not each.process.is_dead]
            self.disturb(
                self._rng.choice(holders if holders and self._rng.happens(0.7) else processes)
            )

    def disturb(self, process: ClientProcess) -> None:
        if process.loop.is_stopped:
            return
        kind = self._rng.choice(
            ("kill", "pause", "suspend", "partition", "partition", "lossy", "lossy")
        )
        now = self._loop.now
        seconds = math.inf if kind == "kill" else self._draw_seconds()
        self._record(f"client-{kind}", f"{process.name} {seconds:.1f} s")
        process.impaired.add(now, seconds)
        match kind:
            case "partition":
                process.cut_off_until = max(process.cut_off_until, now + seconds)
            case "lossy":
                process.lossy_until = now + seconds
            case "kill":
                process.is_dead = process.loop.is_stopped = True
            case "pause" | "suspend":
                self._stop(process, seconds, seconds if kind == "suspend" else 0)

    async def disturb_leaders(self, outages: Periods) -> None:
        cluster = self._cluster
        while True:
            await self._sleep(2)
            if (leader := cluster.leader) is None:
                continue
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

    async def operate(self, ledger: Ledger) -> None:
        """Renew or migrate grants, as `raftalloc allocation renew` and a drain do."""
        while True:
            await self._sleep(0.3)
            live = [each.event for each in ledger.grants.values() if not each.end_reason]
            if not live:
                continue
            grant = self._rng.choice(live)
            subject = f"{grant.agent_id} {grant.allocation_id}"
            if self._rng.happens(0.3):
                self._record("operator-renewal", subject)
                renewal = Renew(grant.allocation_id, grant.token, grant.agent_id)
                await self._cluster.submit(renewal, grant.principal)
            else:
                self._record("migration", subject)
                owner = ledger.grants[grant.allocation_id].request.owner
                if owner and self._rng.happens(0.3):
                    self._loop.call_later(self._rng.uniform(0, 0.03), self.disturb, owner)
                grace_ms = round(1000 * self._draw_seconds())
                await self._cluster.submit(Migrate(grant.allocation_id, grace_ms=grace_ms))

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
