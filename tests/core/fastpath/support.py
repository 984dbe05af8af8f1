"""Commands and batches for the fast path's tests."""

from raftalloc.core.encoding.results import filter_by_type
from raftalloc.core.model import commands
from raftalloc.core.model.commands import CommandEnvelope
from raftalloc.core.model.events import Granted
from tests.core.support.commands import vector
from tests.core.support.walk import Walk
from tools.support.choices import RandomSource


def random_batch(walk: Walk, rng: RandomSource) -> None:
    """Mix small requests and releases. Most requests fit, and a few wait."""
    live = sorted(walk.world.live)
    for _ in range(rng.choice((5, 12, 30))):
        if rng.choice((True, False)) and live:
            grant = walk.world.live[live.pop(rng.choice(range(len(live))))].grant
            release = commands.Release(grant.allocation_id, grant.token, grant.agent_id)
            walk.batch.append(CommandEnvelope(release, commands.Origin(grant.principal)))
            continue
        demand = vector({rng.choice(("cpu", "memory", "api_quota")): rng.choice((1, 20, 300))})
        command = walk.allocate_command(
            rng, demand=demand, gpu_models=(), constraints=(), count=rng.choice((1, 1, 1, 1, 9)),
            gang=rng.choice((True, False)), policy=commands.BEST_FIT, protected=False, requeue=False,
            wait_ms=rng.choice((0, 0, 0, 0, 0, 600_000)),
        )  # fmt: skip
        walk.batch.append(CommandEnvelope(command))
    walk.flush()


def large(walk: Walk, rng: RandomSource) -> None:
    """Submit a large request with a long wait."""
    demand = vector({"cpu": rng.choice((2000, 3900, 4000)), "memory": rng.choice((500, 2000))})
    walk.submit(rng, walk.allocate_command(rng, demand=demand, gpu_models=(), wait_ms=600_000))


def events_of(applied, event_type):
    return list(filter_by_type(applied.events, event_type))


def nodes_of(applied):
    return [event.node_id for event in events_of(applied, Granted)]


def window(start_ms: int, agent_type: str = "a", **demand: int) -> commands.Reserve:
    return commands.Reserve("a", agent_type, "", commands.HIGH, vector(demand), start_ms, 4000)


def cpu(amount: int):
    return vector({"cpu": amount})
