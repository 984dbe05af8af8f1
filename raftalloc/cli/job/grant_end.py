"""Find the next known end of a job's grant, and when the job must get its signals."""

import asyncio
import math
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from datetime import datetime

    from raftalloc.client.handles.allocation import Allocation

KILL_DELAY_S: Final = 1.0
"""The time from SIGTERM to SIGKILL for a job that has had no notice."""
KILL_MARGIN_S: Final = 0.25
"""The time from SIGKILL to the end, in which the processes must die."""
_SHARE_MAX: Final = 0.1
"""The most that each of those takes of a short duration or lease."""
_ASK_AHEAD_S: Final = 3.0
_ASK_INTERVAL_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class End:
    """An end of the grant, with its times on the loop's clock.

    Attributes:
        is_early: Whether it is anything but the end of the job's own duration.
        is_outage: Whether it is the expiry of a lease that could not be renewed.
    """

    reason: str = ""
    terminate_at: float = math.inf
    kill_at: float = math.inf
    is_early: bool = True
    is_outage: bool = False


class GrantEnds:
    """Create it at the grant.

    Attributes:
        move_deadline: When a migration ends the allocation on this machine, if one does.
    """

    def __init__(
        self, allocation: Allocation, *, lease_s: float, notice_s: float, survives_outage: bool
    ) -> None:
        self._allocation = allocation
        (self._tracker,) = allocation._trackers
        self._id = allocation.id
        self._granted_at = allocation.granted_at
        self._lease_s = lease_s
        self._notice_s = notice_s
        self._survives_outage = survives_outage
        self._clock_offset_s = loop_time() - _seconds(allocation.granted_at)
        self.move_deadline: datetime | None = None

    def earliest(self) -> End:
        """Return the end that comes first, as far as is known now."""
        ends = self.of_duration(), self._of_notice(), self._of_lease()
        return min(ends, key=lambda end: end.kill_at)

    def of_duration(self) -> End:
        """Return the end of the duration. An imposed end may be lifted, or else comes as a preemption."""
        ends_at = self._allocation.ends_at
        if ends_at is None or self._allocation.end_imposed:
            return End()
        duration_s = _seconds(ends_at) - _seconds(self._granted_at)
        terminate_at, kill_at = self._signal_times(ends_at, duration_s)
        terminate_at = min(terminate_at, self._to_loop_time(ends_at) - self._notice_s)
        return End(self._describe(ends_at), terminate_at, kill_at, is_early=False)

    async def watch_for_extension(self) -> None:
        """Ask the cluster just before each signal, because it sends no notice when an end moves later."""
        while True:
            while not self._is_signal_near():  # noqa: ASYNC110 - the end can move without notice
                await asyncio.sleep(_ASK_AHEAD_S / 2)
            with suppress(RaftallocError):  # The handle reports a loss by itself.
                await ask_for_changes(self._allocation)
            await asyncio.sleep(_ASK_INTERVAL_S)

    def _is_signal_near(self) -> bool:
        ends_at = self._allocation.ends_at
        if ends_at is None:
            return False
        times = self.of_duration().terminate_at, self._to_loop_time(ends_at) - KILL_DELAY_S
        return any(abs(time - loop_time()) <= _ASK_AHEAD_S for time in times)

    def _of_notice(self) -> End:
        has_moved = self._allocation.id != self._id
        deadline = self.move_deadline if has_moved else self._allocation.preempt_at
        if deadline is None:
            return End()
        return End(self._describe(deadline), *self._signal_times(deadline, math.inf))

    def _of_lease(self) -> End:
        allocation = self._allocation
        expires_at = allocation.expires_at
        if expires_at is None or self._survives_outage:
            return End()
        times = self._signal_times(expires_at, self._lease_s)
        if expires_at == allocation.ends_at:  # The end has cut the lease short.
            return End(self._describe(expires_at), *times) if allocation.end_imposed else End()
        reason = f"the lease of allocation {self._id} could not be renewed, and is about to expire"
        return End(reason, *times, is_outage=True)

    def _describe(self, end: datetime) -> str:
        return f"allocation {self._id} ends at {end:%H:%M:%S} UTC"

    def _signal_times(self, end: datetime, length_s: float) -> tuple[float, float]:
        share_s = _SHARE_MAX * length_s
        kill_at = self._to_loop_time(end) - min(KILL_MARGIN_S, share_s)
        return kill_at - min(KILL_DELAY_S, share_s), kill_at

    def _to_loop_time(self, moment: datetime) -> float:
        # The handle compares the clocks at each renewal, and never errs on the late side.
        measured_s = self._tracker.known_end.clock_offset_s
        if math.isfinite(measured_s):
            self._clock_offset_s = measured_s
        return self._clock_offset_s + moment.timestamp()


async def ask_for_changes(allocation: Allocation) -> None:
    """Update the handle with the changes that others have made to its allocation."""
    (tracker,) = allocation._trackers
    # A renewal is open to every holder, unlike a read, but it needs a lease.
    await (allocation.renew() if tracker.message.lease_ttl_ms else tracker.refresh())


def _seconds(moment: datetime | None) -> float:
    return moment.timestamp() if moment else 0.0
