"""Commands and events of recurring and conditional reservations.

Both are templates: they hold no capacity, and book ordinary reservations when an occurrence comes
into range or a trigger fires. Storage format: append fields with defaults; never rename or reorder
them.
"""

from dataclasses import dataclass
from typing import Final

TEMPLATES_MAX: Final = 1_024

ON_NAME: Final = 0
ON_WORKFLOW_START: Final = 1
ON_WORKFLOW_END: Final = 2
TRIGGER_NAMES: Final = {
    ON_NAME: "name",
    ON_WORKFLOW_START: "workflow_start",
    ON_WORKFLOW_END: "workflow_end",
}


@dataclass(frozen=True, slots=True)
class ExtendSeries:
    """Book more occurrences of a recurring reservation.

    The leader computes `starts`, in ascending order, because they depend on its time zone database.
    Those that the series has already seen are ignored. For a named series, `defined_index` is the log
    index of the definition that they follow from. `schedule` continues the starts that the series
    knows, which reach beyond those that it books.
    """

    reservation_id: int
    starts: tuple[int, ...]
    defined_index: int = 0
    schedule: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class FireTrigger:
    """Fire the conditional reservations that wait for a name, within `quotas` if it is set."""

    name: str
    quotas: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SeriesExtended:
    """More occurrences of a recurring reservation came into range.

    Attributes:
        reservation_id: The recurring reservation.
        through_ms: Start of the latest occurrence.
        schedule: Newly known starts, including some that are not yet in range.
    """

    reservation_id: int
    through_ms: int
    schedule: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class ReservationTriggered:
    """The condition of a conditional reservation was met.

    Attributes:
        reservation_id: The conditional reservation.
        principal: Caller that fired it; empty if a workflow did.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
    """

    reservation_id: int
    principal: str
    agent_id: str
    workflow_id: str


@dataclass(frozen=True, slots=True)
class ReservationNotBooked:
    """An occurrence or a triggered reservation could not be booked.

    It is retried, unless the code is `WINDOW_PAST`: that occurrence has been missed.

    Attributes:
        reservation_id: The recurring or conditional reservation.
        start_ms: Start of the occurrence; 0 for a conditional reservation.
        code: Rejection code.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
    """

    reservation_id: int
    start_ms: int
    code: str
    agent_id: str
    workflow_id: str
