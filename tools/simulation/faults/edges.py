"""Kill the leader just before or after a window's edge, a trigger, an order or a series' extension."""

from typing import TYPE_CHECKING

from raftalloc.core.model.events import COMPLETED, ReservationEnded, ReservationOpened
from raftalloc.core.model.fleet.pools import ORDERED, PoolNodeChanged
from raftalloc.core.model.scheduling.reservation_templates import (
    FireTrigger,
    ReservationTriggered,
    SeriesExtended,
)
from tools.simulation.faults.kinds import EDGE

if TYPE_CHECKING:
    from raftalloc.core.model.events import Event
    from raftalloc.service.fsm.engine import AppliedEntry
    from tools.simulation.rng import RandomSource
    from tools.simulation.world import World

MOMENTS = (
    "before-start",
    "after-start",
    "before-end",
    "after-end",
    "before-trigger",
    "after-trigger",
    "after-workflow",
    "after-order",
    "after-extension",
)
LEAD_MS = 300
"""An election takes at least this long, so an edge that is this near passes without a leader."""


class EdgeFailovers:
    """Waits for a few of the moments at a time, so that frequent ones do not crowd out the rest."""

    def __init__(self, world: World, rng: RandomSource) -> None:
        self._world, self._rng = world, rng
        self._awaited: list[str] = []

    async def run(self) -> None:
        """Run until cancelled."""
        try:
            while True:
                await self._world.sleep(self._rng.uniform(2.0, 4.0))
                self._awaited = self._rng.sample(MOMENTS, 2)
        finally:
            self._awaited = []

    def trigger_sent(self) -> None:
        self._kill_if_awaited("before-trigger", self._rng.uniform(0.0, 0.01))

    def on_entry(self, entry: AppliedEntry) -> None:
        """Observe an entry when it is first applied, before any caller has its response."""
        if not self._awaited:
            return
        is_called = any(isinstance(each.command, FireTrigger) for each in entry.commands)
        for record in entry.events:
            self._kill_if_awaited(_moment_of(record.event, is_called=is_called))
        for booking in self._world.pools.guarantees.bookings.values():
            for moment, at_ms in (
                ("before-start", booking.start_ms),
                ("before-end", booking.end_ms),
            ):
                if 0 < at_ms - entry.at_ms <= LEAD_MS:
                    self._kill_if_awaited(moment)

    def _kill_if_awaited(self, moment: str, delay_seconds: float = 0.0) -> None:
        if moment in self._awaited:
            self._awaited = []
            self._world.loop.call_later(delay_seconds, self._kill_leader, moment)

    def _kill_leader(self, moment: str) -> None:
        world = self._world
        for process in [process for process in world.processes.values() if process.raft.is_leader]:
            world.count(moment)
            world.record_fault(EDGE, f"{process.replica_id} {moment}")
            world.kill(process.replica_id)
            world.start_later(self._rng.choice((0.1, 0.5, 2.0)), process.replica_id)


def _moment_of(event: Event, *, is_called: bool) -> str:
    match event:
        case ReservationOpened():
            return "after-start"
        case ReservationEnded() if event.reason == COMPLETED:
            return "after-end"
        case ReservationTriggered():
            return "after-trigger" if is_called else "after-workflow"
        case PoolNodeChanged() if event.stage == ORDERED:
            return "after-order"
        case SeriesExtended():
            return "after-extension"
    return ""
