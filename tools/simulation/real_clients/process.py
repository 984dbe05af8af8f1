"""A client process, and the record of the faults that it has suffered."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tools.simulation.real_clients.process_loop import ProcessLoop

TENANT = "team"
"""A scoped principal with the role `agent`, and its quota."""
ALLOCATE_ONLY = "batch"
"""A principal that may allocate, but not view."""
SERVICE = "service-7d9f8b6c5-x2k4q"
"""An agent that the operator and the clients' faults leave alone."""


class Periods:
    """Intervals of simulated time, which may overlap."""

    def __init__(self) -> None:
        self._intervals: list[tuple[float, float]] = []

    def add(self, start: float, seconds: float) -> None:
        self._intervals.append((start, start + seconds))

    def overlaps(self, start: float, end: float) -> bool:
        return self.count_within(start, end) > 0

    def count_within(self, start: float, end: float) -> int:
        return sum(
            first < last and first <= end and start < last for first, last in self._intervals
        )

    def seconds_within(self, start: float, end: float) -> float:
        return sum(max(min(end, last) - max(start, first), 0) for first, last in self._intervals)


@dataclass(eq=False)
class ClientProcess:
    name: str
    principal: str
    loop: ProcessLoop
    has_token: bool = False
    """Whether it lacks a certificate, and so follows no leader hints."""
    clock_error: float = 0.0
    """The seconds by which its wall clock is ahead."""
    is_dead: bool = False
    is_closed: bool = False
    """Whether its program has begun to close its manager."""
    slow_until: float = 0.0
    """Until then, its replies are late, but arrive before their calls time out."""
    cut_off_until: float = 0.0
    """Until then, the network holds its messages."""
    lossy_until: float = 0.0
    """Until then, some of its messages are lost or late."""
    impaired: Periods = field(default_factory=Periods)
    """When it could not run or could not rely on the network."""
    stopped: Periods = field(default_factory=Periods)
    suspended: Periods = field(default_factory=Periods)
    """The stops that its clock did not count."""
    session_ids: set[int] = field(default_factory=set)
    caller_ids: set[int] = field(default_factory=set)
