"""Seeded random streams, one per purpose, so that extra draws in one do not shift the others."""

import random  # noqa: TID251 - the seeded source behind every port of the simulation


class RandomSource(random.Random):
    """An independent stream for `purpose`. It implements `ports.Rng`."""

    def __init__(self, seed: int, purpose: str) -> None:
        super().__init__(f"{seed}/{purpose}")

    def __new__(cls, *_arguments: object) -> RandomSource:
        return super().__new__(cls)

    def token(self, bytes_count: int) -> bytes:
        return self.randbytes(bytes_count)

    def happens(self, chance: float) -> bool:
        return self.random() < chance
