"""Limit the CPU share of start ranges, which take seconds to simulate on a large cluster."""

from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.service.reads.forecast import HYPOTHETICAL

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.state.root import State
    from raftalloc.runtime.ports import Clock
    from raftalloc.service.reads.start_ranges import StartRange, StartRanges

CHEAP_SECONDS: Final = 1.0
"""A simulation that takes less CPU time has no cooldown, unless the state is large."""
LARGE_STATE: Final = 6_000
"""In live allocations and pending requests. So many callers could keep a worker busy."""
COOLDOWN_FACTOR: Final = 10
GRACE_SECONDS: Final = 180.0
"""How long a result outlives its cooldown, to stand in while the next one is simulated. It
exceeds the web UI's longest polling interval for estimates.
"""


class _Run(NamedTuple):
    request: bytes
    ranges: StartRanges
    cooldown_until: float


class RangeCooldown:
    """Delays the next simulation after a costly one, and keeps the result for the meantime.

    Listings and single requests cool down separately, so that polling the queue cannot starve
    `explain`. `request` is an encoded hypothetical request, or empty.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._latest: dict[bool, _Run] = {}

    def is_over(self, request_ids: Sequence[int]) -> bool:
        run = self._latest.get(_is_listing(request_ids))
        return run is None or self._clock.monotonic() >= run.cooldown_until

    def record(
        self,
        state: State,
        request_ids: Sequence[int],
        request: bytes,
        ranges: StartRanges,
        cpu_seconds: float,
    ) -> None:
        is_large = state.live_count() + state.pending_count() > LARGE_STATE
        seconds = COOLDOWN_FACTOR * cpu_seconds if is_large or cpu_seconds > CHEAP_SECONDS else 0
        until = self._clock.monotonic() + seconds
        self._latest[_is_listing(request_ids)] = _Run(request, ranges, until)

    def saved_ranges(
        self, request_ids: Sequence[int], request: bytes, now_ms: int
    ) -> dict[int, StartRange]:
        """Return the latest range of each request, unless its median has already passed."""
        oldest = self._clock.monotonic() - GRACE_SECONDS
        return {
            each: found
            for run in sorted(self._latest.values(), key=lambda run: run.ranges.index)
            if run.request == request and run.cooldown_until >= oldest
            for each in ([HYPOTHETICAL] if request else request_ids)
            if (found := run.ranges.by_id.get(each)) and not 0 < found.median_ms < now_ms
        }


def _is_listing(request_ids: Sequence[int]) -> bool:
    return len(request_ids) > 1
