"""A caller that migrates allocations, drains and uncordons nodes, and reports their load.

It runs in half of the seeds, on its own random stream.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.core.model.commands import (
    BEST_FIT,
    SPREAD,
    Allocate,
    Command,
    Drain,
    MeasureNode,
    Migrate,
    Release,
    Terminate,
    Uncordon,
)
from tools.simulation.clients.allocations import Caller
from tools.simulation.rng import RandomSource

if TYPE_CHECKING:
    from tools.simulation.faults.plan import FaultPlan
    from tools.simulation.world import World

NAME: Final = "mover"


class MigratingCaller(Caller):
    """Keeps a few long-lived allocations and migrates them."""

    def __init__(self, world: World, rng: RandomSource, nodes: int, think_seconds: float) -> None:
        super().__init__(world, rng, NAME, think_seconds)
        self._nodes = [f"n{number}" for number in range(nodes)]

    def _next_command(self) -> Command:
        rng = self._rng
        roll, node_id = rng.random(), rng.choice(self._nodes)
        holds_few = len(self._held) < 3
        if roll < 0.4 and self._held:
            to = node_id if rng.happens(0.3) else ""
            self._world.count("migrate")
            return Migrate(rng.choice(self._held).allocation_id, to, rng.choice((0, 300, 3_000)))
        if roll < 0.52 and self._now_ms and not holds_few:
            deadline_ms = self._now_ms + rng.randrange(200, 4_000) if rng.happens(0.5) else 0
            self._world.count("drain")
            return Drain(node_id, deadline_ms, moves=rng.happens(0.8))
        if roll < 0.66 and not holds_few:
            return Uncordon(node_id)
        if roll < 0.74 and not holds_few:
            return MeasureNode(node_id, (("cpu", 50 * rng.randrange(21)),), 2_000)
        if roll < 0.8 and not holds_few:
            held = self._held.pop(rng.randrange(len(self._held)))
            if roll < 0.76:
                return Terminate(held.allocation_id, "simulated")
            return Release(held.allocation_id, held.token, NAME)
        return Allocate(
            agent_id=NAME,
            agent_type="agent",
            workflow_id="moves",
            priority=2,
            demand=self._demand(),
            duration_ms=rng.choice((0, 20_000)),
            lease_ttl_ms=rng.choice((0, 0, 5_000)),
            policy=SPREAD if rng.happens(0.5) else BEST_FIT,
        )


def create_callers(world: World, seed: int, plan: FaultPlan, nodes: int) -> list[Caller]:
    """Return the allocation callers of a seed, with any migrating caller last."""
    callers = [
        Caller(world, RandomSource(seed, f"caller/{number}"), f"{number}", plan.think_seconds)
        for number in range(plan.callers)
    ]
    rng = RandomSource(seed, NAME)
    return (
        [*callers, MigratingCaller(world, rng, nodes, plan.think_seconds)]
        if rng.happens(0.5)
        else callers
    )
