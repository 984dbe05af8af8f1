"""Throttle disks, hold back replicas and block API ports. Raft keeps responding meanwhile."""

from typing import TYPE_CHECKING, Final

from tools.simulation.faults import kinds

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from tools.simulation.disk import SimulatedDisk
    from tools.simulation.rng import RandomSource
    from tools.simulation.world import World

CALM_SECONDS: Final = (1.0, 6.0)
SLOW_SECONDS: Final = (2.0, 8.0)
SYNC_SECONDS: Final = (0.2, 0.7, 1.5)


class Slowdowns:
    """Injects one slowdown after another."""

    def __init__(self, world: World, rng: RandomSource, disks: Mapping[str, SimulatedDisk]) -> None:
        self._world = world
        self._rng = rng
        self._disks = disks

    async def run(self, names: Sequence[str]) -> None:
        """Run until cancelled, which also ends the current slowdown."""
        faults = {
            kinds.THROTTLED_DISK: self._throttle,
            kinds.LAG: self._lag,
            kinds.BLOCKED_API: self._block_api,
        }
        while True:
            await self._world.sleep(self._rng.uniform(*CALM_SECONDS))
            inject = faults[self._rng.choice(names)]
            await inject(self._rng.choice(self._world.ids), self._rng.uniform(*SLOW_SECONDS))

    async def _throttle(self, replica_id: str, seconds: float) -> None:
        victims = self._world.ids if self._rng.happens(0.5) else [replica_id]
        sync_seconds = self._rng.choice(SYNC_SECONDS)
        self._world.record_fault(kinds.THROTTLED_DISK, f"{' '.join(victims)} {sync_seconds} s")
        disks = [self._disks[name] for name in victims]
        try:
            for disk in disks:
                disk.throttle_seconds = sync_seconds
            await self._world.sleep(seconds)
        finally:
            for disk in disks:
                disk.throttle_seconds = 0.0

    async def _lag(self, replica_id: str, seconds: float) -> None:
        process = self._world.processes.get(replica_id)
        if process is None:
            return
        self._world.record_fault(kinds.LAG, f"{replica_id} {seconds:.2f} s")
        try:
            process.is_lagging = True
            await self._world.sleep(seconds / 2)
            self._replace_leader()
            await self._world.sleep(seconds / 2)
        finally:
            process.is_lagging = False

    async def _block_api(self, replica_id: str, seconds: float) -> None:
        world = self._world
        leaders = [name for name, process in world.processes.items() if process.raft.is_leader]
        victim = self._rng.choice([replica_id, *leaders])
        world.record_fault(kinds.BLOCKED_API, f"{victim} {seconds:.2f} s")
        try:
            world.network.blocked_apis.add(victim)
            await world.sleep(seconds)
        finally:
            world.network.blocked_apis.discard(victim)

    def _replace_leader(self) -> None:
        world = self._world
        for name in [name for name, process in world.processes.items() if process.raft.is_leader]:
            if self._rng.happens(0.5):
                world.transfer_leadership(name)
            else:
                world.record_fault(kinds.KILL, name)
                world.kill(name)
                world.start_later(1.0, name)
