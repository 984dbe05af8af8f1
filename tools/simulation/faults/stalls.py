"""Stop every replica from serving for longer than a lease, with no need for an election."""

from typing import TYPE_CHECKING, Final

from tools.simulation.clients.leases import LEASE_SECONDS
from tools.simulation.faults import kinds

if TYPE_CHECKING:
    from tools.simulation.clients.leases import LeaseWitness
    from tools.simulation.rng import RandomSource
    from tools.simulation.world import World

STALL_SECONDS: Final = (2 * LEASE_SECONDS, 3 * LEASE_SECONDS)
STARVED_SECONDS: Final = (1.0, 3.0)
"""The time between two turns on the CPU of a starved replica."""
TURN_SECONDS: Final = 0.05
EXPIRY_SECONDS: Final = 2 * LEASE_SECONDS
"""The time after a stall by which an abandoned lease must have expired, allowing for an election."""


class Stalls:
    """Injects one stall after another, each with a newly abandoned lease."""

    def __init__(self, world: World, rng: RandomSource, witness: LeaseWitness) -> None:
        self._world = world
        self._rng = rng
        self._witness = witness

    async def run(self) -> None:
        """Run until cancelled."""
        await self._witness.is_ready.wait()
        while True:
            abandoned = await self._witness.abandon_lease()
            await self._world.sleep(self._rng.uniform(0, 1))
            stall = self._rng.choice([self._pause, self._hang_disks, self._starve])
            await stall(self._rng.choice(STALL_SECONDS))
            if len(self._world.ids) > 1 and self._rng.happens(0.5):
                await self._kill_leader_soon()
            await self._world.sleep(EXPIRY_SECONDS)
            await self._witness.check_expired(abandoned)

    async def _pause(self, seconds: float) -> None:
        self._world.record_fault(kinds.STALL, f"all paused for {seconds} s")
        await self._pause_all(seconds)

    async def _hang_disks(self, seconds: float) -> None:
        self._world.record_fault(kinds.STALL, f"all disks hang for {seconds} s")
        for replica_id in self._world.ids:
            self._world.hang_disk(replica_id, seconds)
        await self._world.sleep(seconds)

    async def _starve(self, seconds: float) -> None:
        interval = self._rng.choice(STARVED_SECONDS)
        self._world.record_fault(kinds.STALL, f"all run once in {interval} s, for {seconds} s")
        for _ in range(round(seconds / interval)):
            await self._pause_all(interval)
            await self._world.sleep(TURN_SECONDS)

    async def _pause_all(self, seconds: float) -> None:
        for process in self._world.processes.values():
            process.clock.pause()
            self._world.loop.call_later(seconds, process.clock.resume)
        await self._world.sleep(seconds)

    async def _kill_leader_soon(self) -> None:
        """Make a successor compensate for the stall, unless the leader is quicker."""
        await self._world.sleep(self._rng.uniform(0, 0.02))
        for process in list(self._world.processes.values()):
            if process.raft.is_leader:
                self._world.record_fault(kinds.KILL, process.replica_id)
                self._world.kill(process.replica_id)
                self._world.start_later(1.0, process.replica_id)
