"""Limit the rate of new IDs and fencing tokens, so that a restore can jump past all of them.

The limit is far above the rate of real grants. Only a flood of large job arrays, which take their
IDs when they are queued, can reach it. See `core.model.cluster.restores`.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.core.model.cluster.restores import ISSUED_PER_MS_MAX

if TYPE_CHECKING:
    from raftalloc.core.state.root import State
    from raftalloc.runtime.ports import Clock

_PER_SECOND: Final = 1000 * ISSUED_PER_MS_MAX
_SLEEP_SECONDS_MIN: Final = 0.005
"""Shorter delays are carried over, because the next entry usually takes longer than that."""


class IdPacer:
    """Delays a leader's next entry until the numbers of the previous ones are within the limit."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._counters: tuple[int, int] | None = None
        self._due_at = 0.0

    async def wait(self, state: State) -> None:
        """Call before each entry."""
        now = self._clock.monotonic()
        previous = self._counters
        self._counters = state.next_id, state.token
        if previous is not None:
            self._due_at += (
                max(state.next_id - previous[0], state.token - previous[1]) / _PER_SECOND
            )
        if previous is None or self._due_at < now:
            self._due_at = now
        elif self._due_at - now >= _SLEEP_SECONDS_MIN:
            await self._clock.sleep(self._due_at - now)
