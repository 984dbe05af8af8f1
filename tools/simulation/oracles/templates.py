"""Check from commands and events that triggers fire once and that each occurrence is booked once."""

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftalloc.core.model.events import (
    Ended,
    Granted,
    LeaderTook,
    ReservationDefined,
    ReservationEnded,
    ReservationMade,
)
from raftalloc.core.model.records import DONE
from raftalloc.core.model.scheduling.reservation_templates import (
    ON_NAME,
    ON_WORKFLOW_END,
    ON_WORKFLOW_START,
    FireTrigger,
    ReservationNotBooked,
    ReservationTriggered,
    SeriesExtended,
)
from tools.simulation.oracles.log import is_expired
from tools.simulation.oracles.violation import Violation

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.core.model.commands import Origin
    from raftalloc.service.fsm.engine import AppliedEntry

PERIOD_MS = 4_000
"""Every series of the workload starts at the multiples of this."""
STALLED_MS = 8_000
"""A leader looks at the series every 5 s."""
OUTAGE_MS = 500
"""Time between two entries beyond this does not count as time in which a leader could act."""


class TriggerOracle:
    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self._waiting: dict[int, ReservationDefined] = {}
        self._unbooked: set[int] = set()
        self._conditional: set[int] = set()
        self._fired: Counter[Origin] = Counter()
        self._live: Counter[str] = Counter()
        self._started: set[int] = set()
        self._due: set[int] = set()

    def on_entry(self, entry: AppliedEntry, pending_workflows: Collection[str]) -> None:
        before = dict(self._waiting)
        for record in entry.events:
            match event := record.event:
                case ReservationDefined() if event.trigger:
                    self._conditional.add(event.reservation_id)
                    self._waiting[event.reservation_id] = event
                    self._note_starts()
                case Granted():
                    self._live[event.workflow_id] += 1
                    self._note_starts()
                case Ended():
                    self._live[event.workflow_id] -= 1
                case ReservationTriggered():
                    self._triggered(entry, event.reservation_id, record.cause)
                case ReservationMade() if event.template_id in self._conditional:
                    self._booked(event)
                case ReservationEnded():
                    self._waiting.pop(event.reservation_id, None)
        self._check_calls(entry, before)
        # A grant at the very end of an entry leaves the check for the next one.
        due = {
            each
            for each, template in self._waiting.items()
            if self._is_met(template)
            and not (
                template.trigger_on == ON_WORKFLOW_END and template.trigger in pending_workflows
            )
        }
        if late := due & self._due:
            raise Violation("trigger", f"{min(late)} does not fire, though its condition is met")
        self._due = due

    def _note_starts(self) -> None:
        self._started.update(
            each for each, template in self._waiting.items() if self._live[template.trigger]
        )

    def _is_met(self, template: ReservationDefined) -> bool:
        return template.reservation_id in self._started and (
            template.trigger_on == ON_WORKFLOW_START or not self._live[template.trigger]
        )

    def _triggered(self, entry: AppliedEntry, template_id: int, cause: int) -> None:
        template = self._waiting.pop(template_id, None)
        if template is None:
            raise Violation("trigger", f"{template_id} fires again at {entry.index}")
        if template.trigger_on == ON_NAME:
            call = entry.commands[cause]
            is_met = call.command == FireTrigger(template.trigger)
            self._fired[call.origin] += 1
        else:
            is_met = self._is_met(template)
        if not is_met:
            raise Violation("trigger", f"{template_id} fires at {entry.index} without a cause")
        self._unbooked.add(template_id)
        self._counts["triggered"] += 1

    def _booked(self, booking: ReservationMade) -> None:
        if booking.group_id in (0, booking.reservation_id):
            if booking.template_id not in self._unbooked:
                raise Violation(
                    "trigger", f"{booking.template_id} is booked more often than it fired"
                )
            self._unbooked.remove(booking.template_id)

    def _check_calls(self, entry: AppliedEntry, before: dict[int, ReservationDefined]) -> None:
        """Every attempt of a call reports all that the call has fired, and the first misses none."""
        for call, outcome in zip(entry.commands, entry.outcomes, strict=True):
            if not isinstance(call.command, FireTrigger) or is_expired(outcome):
                continue
            reported, fired = (
                outcome.count if outcome.status == DONE else 0,
                self._fired[call.origin],
            )
            if reported != fired:
                raise Violation(
                    "trigger", f"{call.origin} fired {fired} in all, but reports {reported}"
                )
            if outcome.replayed:
                self._counts["trigger-retried"] += bool(fired)
                continue
            for template_id in before.keys() & self._waiting.keys():
                if before[template_id].trigger == call.command.name:
                    raise Violation("trigger", f"{call.origin} does not fire {template_id}")


@dataclass(slots=True)
class _Series:
    duration_ms: int
    through_ms: int = 0
    stalled_ms: int = 0
    booked: set[int] = field(default_factory=set)
    reported: set[int] = field(default_factory=set)


class SeriesOracle:
    """An occurrence is booked or reported, unless its window passed while no leader could act."""

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self._series: dict[int, _Series] = {}
        self._at_ms = 0

    def on_entry(self, entry: AppliedEntry) -> None:
        served_ms, self._at_ms = min(entry.at_ms - self._at_ms, OUTAGE_MS), entry.at_ms
        expected: list[tuple[int, int]] = []
        for record in entry.events:
            match event := record.event:
                case ReservationDefined() if event.cron:
                    self._series[event.reservation_id] = _Series(event.duration_ms)
                case SeriesExtended():
                    expected += [(event.reservation_id, each) for each in self._extended(event)]
                case ReservationMade() if event.template_id in self._series:
                    self._booked(event)
                case ReservationNotBooked() if event.start_ms:
                    self._series[event.reservation_id].reported.add(event.start_ms)
                case ReservationEnded():
                    self._series.pop(event.reservation_id, None)
                case LeaderTook():
                    for series in self._series.values():
                        series.stalled_ms = 0
        for series_id, start_ms in expected:
            found = self._series.get(series_id)
            if found and start_ms not in found.booked | found.reported:
                raise Violation("occurrence", f"series {series_id} misses {start_ms}")
        for series_id, series in self._series.items():
            series.stalled_ms += served_ms if series.through_ms <= entry.at_ms else 0
            if series.stalled_ms > STALLED_MS:
                raise Violation("occurrence", f"series {series_id} is not extended")

    def _extended(self, event: SeriesExtended) -> list[int]:
        """Return the starts that this entry must book or report."""
        series = self._series[event.reservation_id]
        after_ms = self._at_ms
        if series.through_ms:
            after_ms = max(series.through_ms, self._at_ms - series.duration_ms)
        series.through_ms, series.stalled_ms = event.through_ms, 0
        first_ms = (after_ms // PERIOD_MS + 1) * PERIOD_MS
        return list(range(first_ms, event.through_ms + 1, PERIOD_MS))

    def _booked(self, booking: ReservationMade) -> None:
        if booking.group_id not in (0, booking.reservation_id):
            return
        series = self._series[booking.template_id]
        start_ms = booking.end_ms - series.duration_ms  # A late booking starts late.
        if start_ms % PERIOD_MS:
            raise Violation(
                "occurrence", f"series {booking.template_id} has no start at {start_ms}"
            )
        if start_ms in series.booked:
            raise Violation("occurrence", f"series {booking.template_id} books {start_ms} twice")
        series.booked.add(start_ms)
        self._counts["occurrences"] += 1
