"""Measure fairness with dominant shares and Jain's index.

An agent type's dominant share is its largest time-averaged share of any resource kind (Ghodsi et
al., Dominant Resource Fairness, NSDI 2011, section 4). Jain's index (Jain, Chiu, Hawe, DEC-TR-301,
1984) ranges from 1/n, when one of n holds everything, to 1 for equal shares.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

from raftalloc.analytics.changes import UsageStream
from raftalloc.core.model.events import EventRecord
from raftalloc.core.model.quantities import Vector

MILLION: Final = 1_000_000


class DominantShares:
    """Integrates each agent type's resource usage over time."""

    def __init__(self) -> None:
        self._held: dict[str, Counter[str]] = defaultdict(Counter)
        self._integrals: dict[str, Counter[str]] = {}
        self._stream = UsageStream()
        self._at_ms = 0

    def seed(self, allocation_id: int, agent_type: str, demand: Vector) -> None:
        """Count an allocation that was granted before the first event."""
        self._stream.seed(allocation_id, demand, agent_type)
        self._update(agent_type, (), demand)

    def advance(self, at_ms: int) -> None:
        """Accumulate current usage up to `at_ms`. The first call sets the start time."""
        span_ms = at_ms - self._at_ms if self._at_ms else 0
        self._at_ms = max(at_ms, self._at_ms)
        if span_ms <= 0:
            return
        for agent_type, held in self._held.items():
            integrals = self._integrals.setdefault(agent_type, Counter())
            for kind, amount in held.items():
                integrals[kind] += amount * span_ms

    def add(self, at_ms: int, records: Sequence[EventRecord]) -> None:
        """Apply the events of one log entry."""
        self.advance(at_ms)
        for record in records:
            change = self._stream.apply(record.event)
            if change is not None and change.agent_type is not None:
                self._update(change.agent_type, change.before, change.after)

    def _update(self, agent_type: str, before: Vector, after: Vector) -> None:
        held = self._held[agent_type]
        for kind, amount in before:
            held[kind] -= amount
        for kind, amount in after:
            held[kind] += amount

    def dominant_ppm(self, capacity_ms: Mapping[str, int]) -> dict[str, int]:
        """Return each agent type's dominant share in parts per million.

        `capacity_ms` maps each kind to capacity x milliseconds over the same period.
        """
        dominant = {}
        for agent_type, integrals in sorted(self._integrals.items()):
            shares = [
                total * MILLION // capacity_ms[kind]
                for kind, total in integrals.items()
                if capacity_ms.get(kind)
            ]
            dominant[agent_type] = max(shares, default=0)
        return dominant


def jain_ppm(shares: Sequence[int]) -> int:
    """Return Jain's index in parts per million. Empty or all-zero shares count as fair."""
    squares = sum(share * share for share in shares)
    if not squares:
        return MILLION
    return sum(shares) ** 2 * MILLION // (len(shares) * squares)
