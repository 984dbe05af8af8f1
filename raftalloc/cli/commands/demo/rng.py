"""A seeded pseudorandom generator for reproducible workloads."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Sequence

Item = TypeVar("Item")

_MASK: Final = (1 << 64) - 1
_GOLDEN: Final = 0x9E3779B97F4A7C15


class SplitMix64:
    """The SplitMix64 generator (Steele, Lea, Flood, OOPSLA 2014)."""

    def __init__(self, seed: int) -> None:
        self._state = seed & _MASK

    def next_uint64(self) -> int:
        """Return an integer in [0, 2**64)."""
        self._state = (self._state + _GOLDEN) & _MASK
        mixed = self._state
        mixed = ((mixed ^ (mixed >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        mixed = ((mixed ^ (mixed >> 27)) * 0x94D049BB133111EB) & _MASK
        return mixed ^ (mixed >> 31)

    def randint(self, low: int, high: int) -> int:
        """Return an integer in [low, high]."""
        return low + self.next_uint64() % (high - low + 1)

    def choice(self, items: Sequence[Item]) -> Item:
        """Return a random item."""
        return items[self.next_uint64() % len(items)]

    def percent(self, chance: int) -> bool:
        """Return True with a probability of `chance` percent."""
        return self.next_uint64() % 100 < chance
