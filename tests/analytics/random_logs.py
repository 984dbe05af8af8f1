"""Random logs for comparing reports with their models."""

import functools

from tests.core.support.walk import Walk
from tools.support.choices import SeededRandom


@functools.cache
def random_log(seed: int, steps: int) -> tuple[list, int]:
    """Return a random log of (entry, events) pairs and its end time. Tests share it read-only."""
    walk, rng = Walk(replicas=None), SeededRandom(seed)
    log = walk.harness.history
    walk.setup(rng)
    for _ in range(steps):
        walk.step(rng)
    walk.flush()
    return log, walk.harness.state.now_ms
