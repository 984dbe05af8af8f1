"""Inject crashes, partitions and other faults at random moments."""

import errno
from typing import TYPE_CHECKING

from tools.simulation.faults import kinds

if TYPE_CHECKING:
    from tools.simulation.faults.plan import FaultPlan
    from tools.simulation.rng import RandomSource
    from tools.simulation.world import World

KILL_PROBABILITY = {
    "request_vote": 0.12,
    "response_vote": 0.12,
    "append_entries": 0.0008,
    "next_node_idx": 0.0008,
    "snapshot_chunk": 0.03,
    "snapshot_answer": 0.03,
    "blocks": 0.005,
}


class Nemesis:
    """Injects the plan's faults at random intervals."""

    def __init__(self, world: World, rng: RandomSource, plan: FaultPlan) -> None:
        self._world, self._rng, self._plan = world, rng, plan

    async def run(self) -> None:
        """Run until cancelled."""
        if not self._plan.events:
            return
        while True:
            await self._world.sleep(self._rng.expovariate(1 / self._plan.mean_seconds))
            self.inject(self._rng.choice(self._plan.events))

    def on_delivered(self, sender: str, receiver: str, message: dict[str, object]) -> None:
        """Occasionally kill the sender or receiver of a message that was just delivered."""
        chance = KILL_PROBABILITY.get(str(message["type"]), 0.0002)
        if self._plan.kills_on_message and self._rng.happens(chance):
            victim = receiver if self._rng.happens(0.5) else sender
            self.kill(
                victim,
                kinds.KILL_ON_MESSAGE,
                kinds.POWER_LOSS in self._plan.events and self._rng.happens(0.7),
            )

    def inject(self, name: str) -> None:
        rng, world, ids = self._rng, self._world, self._world.ids
        one, other = rng.sample(ids, 2)
        leaders = [
            process.replica_id
            for process in world.processes.values()
            if process.raft.role == "leader"
        ]
        if leaders and rng.happens(0.5):
            one = rng.choice(leaders)
            other = rng.choice([name for name in ids if name != one])
        seconds = rng.choice((0.1, 0.5, 1.5, 4.0)) * rng.uniform(0.5, 1.5)
        if name in (kinds.KILL, kinds.POWER_LOSS):
            self.kill(one, name, name == kinds.POWER_LOSS)
        elif name == kinds.KILL_ALL:
            power = kinds.POWER_LOSS in self._plan.events and rng.happens(0.5)
            for replica_id in ids:
                self.kill(replica_id, name, power)
        elif name == kinds.PAUSE:
            world.pause(one, seconds)
        elif name == kinds.CLOCK_JUMP:
            step = rng.choice((-3600.0, -5.0, 5.0, 3600.0))
            for replica_id in ids if rng.happens(0.3) else (one,):
                world.jump_clock(replica_id, step)
            if rng.happens(0.2):
                for replica_id in ids:
                    self.kill(replica_id, name, False)
        elif name == kinds.DISK_ERROR:
            kind = rng.choice(("write", "sync", "create", "rename", "sync_directory"))
            world.fail_disk(one, kind, rng.choice((errno.EIO, errno.ENOSPC)))
        elif name == kinds.FLOOD:
            for replica_id in leaders:
                world.flood(replica_id, rng.randrange(5, 60))
        elif name == kinds.BIT_FLIP:
            world.flip_bit(one)
        elif name == kinds.LEADER_TRANSFER:
            world.transfer_leadership(one)
        elif name == kinds.LONG_OUTAGE:
            self.kill(one, name, power=False, seconds=rng.uniform(2.0, 8.0))
        elif name in (kinds.LOST_SNAPSHOT, kinds.LOST_STORE):
            self.kill(one, name, power=False)
            world.damage_store(one, name)
        elif name == kinds.CONNECTION_RESET:
            world.record_fault(name, f"{one} - {other}")
            world.network.disconnect(one, other)
            world.loop.call_later(seconds / 4, world.network.reconnect, one, other)
        else:
            self._partition(name, one, other, seconds)

    def _partition(self, name: str, one: str, other: str, seconds: float) -> None:
        ids, network = self._world.ids, self._world.network
        routes: list[tuple[str, str]] = []
        if name == kinds.ONE_WAY:
            routes = (
                [(one, other)] if self._rng.happens(0.5) else [(one, to) for to in ids if to != one]
            )
        elif name == kinds.ISOLATE:
            side = (
                {one} if self._rng.happens(0.7) else set(self._rng.sample(ids, len(ids) // 2 + 1))
            )
            routes = [(a, b) for a in ids for b in ids if (a in side) != (b in side)]
        else:  # Each replica sees a different majority.
            for number, sender in enumerate(ids):
                neighbours = {ids[(number + step) % len(ids)] for step in (-1, 0, 1)}
                routes += [(sender, to) for to in ids if to not in neighbours]
            routes = routes or [(one, other), (other, one)]
        self._world.record_fault(name, " ".join(f"{a}>{b}" for a, b in routes))
        for route in routes:
            network.block_route(*route)
        self._world.loop.call_later(seconds, network.heal_partitions)

    def kill(self, replica_id: str, name: str, power: bool, seconds: float = 0.0) -> None:
        if replica_id not in self._world.processes:
            return
        self._world.record_fault(name, f"{replica_id}{' power' if power else ''}")
        self._world.kill(replica_id, power=power)
        seconds = seconds or self._rng.choice((0.01, 0.1, 0.5, 2.0))
        self._world.start_later(seconds, replica_id)
