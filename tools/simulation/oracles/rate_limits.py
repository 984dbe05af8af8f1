"""Check that no interval admits more than `burst + rate * W`.

Two clients share a rate limit through the production limiter. They crash, and their token requests and replies are
delayed or lost. Both must admit a call within 15 seconds of recovery. The check assumes what the bound does:

- Calls cost no more than their estimates.
- `W` is cluster time. A fallback share is checked on the clients' clock.
- If cluster time jumps by a hold's lifetime, calls are not counted while earlier grants can be spent.

The bound is not checked after a bit flip.
"""

from collections import deque

from raftalloc.client.throttle.state import LATE_GRANT_SHARE
from raftalloc.core.model.throttling.throttle import HOLD_MS
from tools.simulation.oracles.violation import Violation

# A slow refill keeps the buckets nearly empty, where a few extra tokens break the bound.
RATES = {"requests": 1, "tokens": 50}
"""Per second."""
BURSTS = {"requests": 20, "tokens": 1_000}
ROUNDING = 1e-6


class IdealBuckets:
    """A percentage of the limit. A level goes negative exactly if some interval exceeds it."""

    def __init__(self, name: str, percent: int) -> None:
        self._name, self._share = name, percent / 100
        self._levels = {dimension: burst * self._share for dimension, burst in BURSTS.items()}
        self._updated_ms = 0.0

    def charge(self, tokens: int, now_ms: float) -> None:
        seconds, self._updated_ms = (now_ms - self._updated_ms) / 1000, now_ms
        for dimension, amount in (("requests", 1), ("tokens", tokens)):
            refilled = self._levels[dimension] + RATES[dimension] * self._share * seconds
            level = min(refilled, BURSTS[dimension] * self._share) - amount
            self._levels[dimension] = level
            if level < -ROUNDING:
                raise Violation("rate-bound", f"{self._name} exceeded by {-level:g} {dimension}")


class RateOracle:
    """Sees only admitted calls and entry timestamps. `now` is simulated time in seconds.

    Granted tokens are measured in cluster time. The fallback share is measured on the clients' clock,
    because it is used while the log stands still.
    """

    def __init__(self, fallback_percent: int) -> None:
        self._granted = IdealBuckets("rate limit", 100 - fallback_percent)
        self._fallback = IdealBuckets("fallback share", fallback_percent)
        self._cluster_ms = self._stepped_ms = 0
        self._recent: deque[tuple[float, int]] = deque()

    def on_entry(self, at_ms: int, now: float, step_ms: int = 0) -> None:
        """Record the first application of an entry. A step of cluster time must refill nothing."""
        self._stepped_ms += step_ms
        self._cluster_ms = at_ms - self._stepped_ms
        self._recent.append((now, self._cluster_ms))

    def on_admitted(self, tokens: int, now: float, is_fallback: bool = False) -> None:
        """Record one call at its actual cost."""
        if is_fallback:
            self._fallback.charge(tokens, now * 1000)
        elif not self._has_clock_jumped(now):
            self._granted.charge(tokens, self._cluster_ms)

    def _has_clock_jumped(self, now: float) -> bool:
        """Whether a hold may have expired while still spendable, which the bound excludes."""
        while self._recent and self._recent[0][0] < now - LATE_GRANT_SHARE * HOLD_MS / 1000:
            self._recent.popleft()
        return bool(self._recent) and self._cluster_ms - self._recent[0][1] >= HOLD_MS
