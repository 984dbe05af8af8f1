"""Sources of random choices: Hypothesis, which shrinks failures, or a seed, which replays quickly."""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Any, Protocol

from hypothesis import strategies as st


class RandomSource(Protocol):
    """The source of a randomized test's choices."""

    def choice[T](self, choices: Sequence[T]) -> T:
        """Return one of the choices."""


class HypothesisRandom:
    """Draws choices from Hypothesis."""

    def __init__(self, data: Any) -> None:
        self._data = data

    def choice[T](self, choices: Sequence[T]) -> T:
        index: int = self._data.draw(st.integers(0, len(choices) - 1))
        return choices[index]


class SeededRandom:
    """Makes the same choices for the same seed, in every process and release."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._draws = 0

    def choice[T](self, choices: Sequence[T]) -> T:
        self._draws += 1
        digest = blake2b(b"%d %d" % (self._seed, self._draws), digest_size=8).digest()
        return choices[int.from_bytes(digest, "big") % len(choices)]
