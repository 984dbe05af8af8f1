"""Random walks that alternate large batches with other activity."""

from collections.abc import Callable

from raftalloc.core.model import commands
from tests.core.support.walk import Walk
from tools.support.choices import RandomSource, SeededRandom


def busy_walk(seed: int, batches: int, submit_batch: Callable[[Walk, RandomSource], None]) -> Walk:
    """Submit batches between fleet changes, quota changes, expiries and retries."""
    walk, rng = Walk(), SeededRandom(seed)
    walk.setup(rng)
    walk.submit(rng, commands.OpenSession())
    between = (
        walk.change_fleet,
        walk.set_limit,
        walk.advance,
        walk.advance_to_deadline,
        walk.retry,
        walk.change_allocation,
    )
    for _ in range(batches):
        submit_batch(walk, rng)
        if rng.choice((True, False)):
            rng.choice(between)(rng)
    walk.flush()
    return walk
