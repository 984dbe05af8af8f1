"""The provider's side of a call: its tokens, prompt cache, rate limits and price.

Tests compare raftalloc with these figures, so nothing here may import it. A word is a token.
"""

import time
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

KINDS = ("input", "output", "cache_read", "cache_write", "cache_write_1h")
PRICES = {
    "mock": dict(zip(KINDS, ("3", "15", "0.3", "3.75", "6"), strict=True)),
    "mock-mini": dict(zip(KINDS, ("0.15", "0.6", "0.075", "0.1875", "0.3"), strict=True)),
}
"""Per million tokens. Any other model costs the same as `mock`."""
CACHE_MINIMUM = 1024
CACHE_STEP = 128


def price_table() -> dict[str, dict[str, str]]:
    """Return `PRICES` as one provider's entry in the `token_rates` of `set_prices`."""
    return {
        model: {f"{kind}_tokens": price for kind, price in prices.items()}
        for model, prices in PRICES.items()
    }


class Bucket:
    """A token bucket that starts full and gains `rate` per second."""

    def __init__(self, rate: float, burst: float) -> None:
        self.rate = rate
        self.burst = self.level = burst
        self._updated = time.perf_counter()

    def delay(self, cost: int) -> float:
        """Refill, and return the seconds until `cost` is available."""
        now = time.perf_counter()
        self.level = min(self.burst, self.level + (now - self._updated) * self.rate)
        self._updated = now
        return max(0.0, (cost - self.level) / self.rate)


@dataclass
class Generation:
    """One line of the bill. The token counts are disjoint."""

    id: str
    model: str
    text: str
    input: int
    cache_read: int = 0
    cache_write: int = 0
    cache_write_1h: int = 0

    @property
    def output(self) -> int:
        return len(self.text.split())

    @property
    def prompt(self) -> int:
        return self.input + self.cache_read + self.cache_write + self.cache_write_1h

    @property
    def cost(self) -> Decimal:
        prices = PRICES.get(self.model, PRICES["mock"])
        return sum(getattr(self, kind) * Decimal(prices[kind]) for kind in KINDS) / 10**6


class Prompt:
    """The words of a request, with the positions at which blocks end and ask for caching."""

    def __init__(self, request: dict[str, Any]) -> None:
        self.words: list[str] = []
        self._ends: list[int] = []
        self._breakpoints: dict[int, str] = {}
        for name in ("system", "instructions", "messages", "input"):
            self._read(request.get(name))
        self._read({"cache_control": request.get("cache_control")})

    def _read(self, value: Any) -> None:
        if isinstance(value, str):
            self.words += value.split()
            self._ends.append(len(self.words))
        elif isinstance(value, list):
            for item in value:
                self._read(item)
        elif isinstance(value, dict):
            self._read(value.get("text") or value.get("content"))
            if value.get("cache_control") and len(self.words) >= CACHE_MINIMUM:
                self._breakpoints[len(self.words)] = value["cache_control"].get("ttl", "5m")

    def _prefixes(self, model: str, ends: list[int]) -> dict[int, int]:
        keys, key = {}, hash(model)
        for start, end in zip([0, *ends], ends, strict=False):
            keys[end] = key = hash((key, *self.words[start:end]))
        return keys

    def cache_as_openai(self, call: Generation, cache: set[int]) -> list[int]:
        """Read the longest cached prefix, in fixed steps. Return the keys to cache for free."""
        ends = range(CACHE_MINIMUM, len(self.words) + 1, CACHE_STEP)
        keys = self._prefixes(call.model, list(ends))
        call.cache_read = max((end for end, key in keys.items() if key in cache), default=0)
        call.input -= call.cache_read
        return list(keys.values())

    def cache_as_anthropic(self, call: Generation, cache: set[int]) -> list[int]:
        """Read the longest cached prefix, and write up to the last breakpoint. Return its keys."""
        last = max(self._breakpoints, default=0)
        keys = self._prefixes(call.model, [end for end in self._ends if end <= last])
        call.cache_read = max((end for end, key in keys.items() if key in cache), default=0)
        long_lived = [end for end, ttl in self._breakpoints.items() if ttl == "1h"]
        call.cache_write_1h = max([call.cache_read, *long_lived]) - call.cache_read
        call.cache_write = last - call.cache_read - call.cache_write_1h
        call.input -= last
        return [keys[end] for end in self._breakpoints]
