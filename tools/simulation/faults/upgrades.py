"""A rolling upgrade from the previous rules, with kills while the leader raises them."""

from typing import TYPE_CHECKING

from tools.simulation.faults import kinds

if TYPE_CHECKING:
    from tools.simulation.faults.nemesis import Nemesis
    from tools.simulation.rng import RandomSource
    from tools.simulation.world import World

POLL_SECONDS = 0.002
KILL_DELAY_SECONDS_MAX = 0.05
"""Long enough to fall before the proposal, between its append and its commit, or after."""


async def run_upgrade(world: World, nemesis: Nemesis, rng: RandomSource) -> None:
    """Restart each replica without the hold. Then kill some, once the rules are due to rise."""
    for replica_id in sorted(world.held):
        await world.sleep(rng.uniform(0.5, 1.5))
        world.held.remove(replica_id)
        nemesis.kill(replica_id, kinds.UPGRADE, power=False, seconds=0.1)
    while not _is_raise_due(world):
        await world.sleep(POLL_SECONDS)
    await world.sleep(rng.uniform(0, KILL_DELAY_SECONDS_MAX))
    world.counts["killed-in-raise"] += 1
    for replica_id in rng.sample(world.ids, rng.randrange(1, len(world.ids) + 1)):
        nemesis.kill(replica_id, kinds.UPGRADE, power=rng.happens(0.5))


def _is_raise_due(world: World) -> bool:
    return any(
        process.rules.due_switches(process.engine.state)
        for process in world.processes.values()
        if process.raft.is_leader and not process.engine.gate.is_paused
    )
