"""Randomness that keeps clients from retrying in step."""

import os


def jitter() -> float:
    """Return a random number in [0, 1), independent across clients."""
    return int.from_bytes(os.urandom(4)) / (1 << 32)
