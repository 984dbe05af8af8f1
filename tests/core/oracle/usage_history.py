"""Reference model of historical usage.

It integrates holdings over time, whereas the core records changes. Only the decay function is shared.
"""

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from raftalloc.core.model import events
from raftalloc.core.state.quotas.usage_history import FIXED_ONE, SAMPLE_INTERVAL_MS, power_of_two

if TYPE_CHECKING:
    from tests.core.oracle.reference import World

Uses = Counter[tuple[str, str]]
"""Usage by (quota, kind), without the quota's children."""
DOUBLINGS_MAX = 256


class UsageHistory:
    """Decayed usage by quota and kind."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.spent: Uses = Counter()
        self.since_ms = self.half_life_ms = self.reset = 0

    def is_on(self) -> bool:
        return bool(self.half_life_ms or self.reset)

    def weight_at(self, at_ms: int) -> int:
        passed = at_ms - self.since_ms
        return power_of_two(passed, self.half_life_ms) if self.half_life_ms else passed

    def held_now(self) -> Uses:
        found: Uses = Counter()
        for _, kind, quota, amount in self.world.charges(None):
            if quota:
                found[quota, kind] += amount
        return +found

    def pass_time(self, now_ms: int) -> None:
        """Advance the clock, charging for the current holdings."""
        now_ms = max(self.world.now_ms, now_ms)
        if self.half_life_ms or self.reset:
            for place, amount in self.held_now().items():
                self.spent[place] += amount * (
                    self.weight_at(now_ms) - self.weight_at(self.world.now_ms)
                )
        self.world.now_ms = now_ms

    def apply(self, event: Any, apply_to_world: Callable[[Any], None]) -> None:
        """Apply an event to the world and to the history."""
        before = self.held_now() if self.half_life_ms else None
        if isinstance(event, events.QuotaDeleted):
            parent = self.world.quotas[event.name].parent
            for name, kind in list(self.spent):
                if name == event.name:
                    self.spent[parent, kind] += self.spent.pop((name, kind))
        apply_to_world(event)
        match event:
            case events.QueueSet(half_life_ms=half_life_ms, reset=reset):
                if (half_life_ms, reset) != (self.half_life_ms, self.reset):
                    self.begin(half_life_ms, reset)
            case events.PastReset():
                self.begin(0, event.reset)
            case _:
                old = self.world.now_ms - self.since_ms >= DOUBLINGS_MAX * self.half_life_ms
                if before is not None and old and before != self.held_now():
                    self.begin(self.half_life_ms, 0)

    def begin(self, half_life_ms: int, reset: int) -> None:
        weight = self.weight_at(self.world.now_ms) if self.half_life_ms or self.reset else 0
        kept = FIXED_ONE if half_life_ms and weight else 0
        self.spent = Counter(
            {at: spent * kept // weight for at, spent in self.spent.items() if kept}
        )
        self.half_life_ms, self.reset, self.since_ms = half_life_ms, reset, self.world.now_ms

    def used_by(self, quota: str) -> tuple[dict[str, int], int]:
        """Return a subtree's usage at the end of the sample interval, and its denominator."""
        held, sample_ms = (
            self.held_now(),
            (self.world.now_ms // SAMPLE_INTERVAL_MS + 1) * SAMPLE_INTERVAL_MS,
        )
        if not (self.half_life_ms or self.reset):
            spent, parts = held, 1
        else:
            parts, more = (
                self.weight_at(sample_ms),
                self.weight_at(sample_ms) - self.weight_at(self.world.now_ms),
            )
            spent = self.spent + Counter({at: amount * more for at, amount in held.items()})
        found: dict[str, int] = {}
        for (name, kind), amount in spent.items():
            if quota in self.world.path(name):
                found[kind] = found.get(kind, 0) + amount
        return found, parts
