"""Measure a schedule from its events and the agents' own records, without reading the cluster's state."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf
from statistics import fmean
from typing import Final

from raftalloc.core.model import events
from raftalloc.core.model.commands import CRITICAL
from tools.bench.scheduling.week.workload import Amounts, Task, amounts

TYPE_LIMITS: Final = {
    "policy_analyzer": amounts(cpu=8, memory=16, api_quota=5000),
    "gap_assessment": amounts(cpu=4, memory=8, disk=100),
    "risk_analyzer": amounts(cpu=12, memory=32, gpu=1),
}
AGENT_LIMITS: Final = amounts(cpu=16, memory=64)
BURST_ALLOWANCE: Final = 1.5
_PROVIDERS: Final = {"api_quota": "llm", "db_connections": "postgres"}


@dataclass(eq=False)
class Attempt:
    """One request for a task. `start_ms` is 0 until it is granted."""

    task: Task
    submit_ms: int
    parent: Attempt | None = None
    request_id: int = 0
    start_ms: int = 0
    wait_ms: int = 0
    fitting_ms: int = 0
    lost_ms: int = 0
    grant: events.Granted | None = None


class Ledger:
    """The accounts of one run. A request's workflow ID is its index in `attempts`.

    A waiting request *fits* if it is within its limits, and the capacity is neither in use nor
    booked: now, or during the duration that it declares.

    Attributes:
        used: Millicores times milliseconds, by agent type.
        lost: The same for the runs that the cluster ended, by reason.
        excess_grants: Grants above a limit, or above its burst allowance if CRITICAL.
        idle_searches: Victim searches that a request repeated although nothing had changed.
    """

    def __init__(self) -> None:
        self.attempts: list[Attempt] = []
        self.waiting: dict[Attempt, None] = {}
        self.running: dict[Attempt, events.Granted] = {}
        self.used: Counter[str] = Counter()
        self.lost: Counter[str] = Counter()
        self.excess_grants = 0
        self.idle_searches = 0
        self._now_ms = 0
        self._min_run_ms = 0
        self._capacity: dict[str, Amounts] = {}
        self._bookings: dict[int, events.ReservationMade] = {}
        self._fitting: list[Attempt] = []
        self._searched_ms: dict[int, int] = {}

    def mean_wait_ms(self, priority: int, until_ms: float = inf) -> float:
        """Return a priority's mean wait up to a time, including the waits that had not ended."""
        waits = [
            min(each.wait_ms, until_ms - each.submit_ms)
            for each in self.attempts
            if each.task.priority == priority and each.submit_ms <= until_ms
        ]
        return fmean(waits or [0])

    def mean_delay_ms(self) -> float:
        """Return the time that an arriving task spends waiting or on lost runs, over all its attempts."""
        attempts = [
            each for each in self.attempts if not (each.task.is_backlog or each.task.is_draw)
        ]
        tasks = {id(each.task) for each in attempts}  # A retry has the same object.
        return sum(each.wait_ms + each.lost_ms for each in attempts) / max(len(tasks), 1)

    def record(self, now_ms: int, batch: Sequence[events.Event]) -> None:
        """Account for the time since the previous entry, and then for this one's events."""
        self._advance(now_ms)
        changes = [not isinstance(e, events.Sought | events.Unpromised) for e in batch]
        has_changed = any(changes)
        if has_changed:
            self._searched_ms.clear()
        for event, is_change in zip(batch, changes, strict=True):
            if is_change:  # It justifies repeating the searches before it in this entry.
                self._searched_ms.clear()
            self._record_event(event)
        if has_changed:
            self._fitting = [each for each in self.waiting if self._fits(each.task)]

    def _advance(self, now_ms: int) -> None:
        elapsed_ms = now_ms - self._now_ms
        self._now_ms = now_ms
        for attempt in self.waiting:
            attempt.wait_ms += elapsed_ms
        for attempt in self._fitting:
            attempt.fitting_ms += elapsed_ms
        for attempt in self.running:
            self.used[attempt.task.agent_type] += elapsed_ms * attempt.task.demand.get("cpu", 0)

    def _record_event(self, event: events.Event) -> None:
        match event:
            case events.Sought():
                self._record_search(event.request_id)
            case events.Queued():
                self.waiting[self.attempts[int(event.workflow_id)]] = None
            case events.Withdrawn():
                del self.waiting[self.attempts[int(event.workflow_id)]]
            case events.Granted():
                self._record_grant(event)
            case events.Ended():
                self._record_end(event)
            case events.QueueSet():
                self._min_run_ms = event.min_run_ms
            case events.NodeRegistered():
                cards = amounts(gpu=len(event.devices))
                self._capacity[event.node_id] = dict(event.capacity) | cards
            case events.ReservationMade():
                self._bookings[event.reservation_id] = event
            case events.ReservationMoved():
                booking = self._bookings[event.reservation_id]
                self._bookings[event.reservation_id] = replace(booking, node_id=event.node_id)
            case events.ReservationEnded():
                self._bookings.pop(event.reservation_id, None)

    def _record_search(self, request_id: int) -> None:
        if previous_ms := self._searched_ms.get(request_id):
            # The end of a minimum run time is a change that has no event.
            eligible_ms = (each.start_ms + self._min_run_ms for each in self.running)
            self.idle_searches += not any(previous_ms < at <= self._now_ms for at in eligible_ms)
        self._searched_ms[request_id] = self._now_ms

    def _record_grant(self, grant: events.Granted) -> None:
        attempt = self.attempts[int(grant.workflow_id)]
        allowance = BURST_ALLOWANCE if attempt.task.priority == CRITICAL else 1
        self.excess_grants += not self._is_within_limits(attempt.task, allowance)
        attempt.start_ms = self._now_ms
        attempt.grant = grant
        self.waiting.pop(attempt, None)
        self.running[attempt] = grant

    def _record_end(self, end: events.Ended) -> None:
        attempt = self.attempts[int(end.workflow_id)]
        del self.running[attempt]
        if end.reason != events.RELEASED:
            attempt.lost_ms = self._now_ms - attempt.start_ms
            self.lost[end.reason] += attempt.lost_ms * attempt.task.demand.get("cpu", 0)

    def _is_within_limits(self, task: Task, allowance: float = 1) -> bool:
        of_type = [each.task for each in self.running if each.task.agent_type == task.agent_type]
        of_agent = [each for each in of_type if each.agent == task.agent]
        scopes = (of_type, TYPE_LIMITS.get(task.agent_type, {})), (of_agent, AGENT_LIMITS)
        return all(
            sum(each.demand.get(kind, 0) for each in (task, *held)) <= allowance * limit
            for held, limits in scopes
            for kind, limit in limits.items()
            if kind in task.demand
        )

    def _fits(self, task: Task) -> bool:
        if not self._is_within_limits(task):
            return False
        free = self._free_for(task)
        return any(
            all(
                need <= free[_PROVIDERS.get(kind, node), kind] for kind, need in task.demand.items()
            )
            for node in self._capacity
        )

    def _free_for(self, task: Task) -> dict[tuple[str, str], int]:
        """Return the amounts that a task could take, by supplier and kind."""
        free: dict[tuple[str, str], int] = defaultdict(int)
        for supplier, capacity in self._capacity.items():
            free.update({(supplier, kind): amount for kind, amount in capacity.items()})
        taken = [(grant.node_id, each.task.demand) for each, grant in self.running.items()]
        # The nightly draw takes its whole reservation.
        is_drawn = task.is_draw or any(each.task.is_draw for each in self.running)
        for booking in self._bookings.values():
            is_in_the_way = booking.start_ms <= self._now_ms + task.duration_ms
            if is_in_the_way and (booking.maintenance or not is_drawn):
                taken.append((booking.node_id, dict(booking.demand)))
        for node, demand in taken:
            for kind, amount in demand.items():
                free[_PROVIDERS.get(kind, node), kind] -= amount
        return free
