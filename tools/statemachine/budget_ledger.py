"""Check that no budget is overspent, from the events alone and without the core's accounts.

Work with a duration never overspends. Open-ended work does so by at most what it uses after its notice.
A reservation overspends only by a move to a dearer node, which no budget can refuse.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from fractions import Fraction
from itertools import chain

from raftalloc.core.model import events
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.core.model.quotas.periods import COST, DAY, ROLLING
from raftalloc.core.model.quotas.quota_spec import SECOND_MS, Budget

_NANOS_PER_CORE_HOUR = Fraction(10**9, 1_000 * 3_600_000)
"""Converts a price of 1 to the cost of one millicore for one millisecond."""


@dataclass(frozen=True, slots=True)
class Run:
    """A time in which an allocation has one size, payer and price. An end of 0 means that it goes on."""

    quota: str
    workflow: str
    millicores: int
    node_id: str
    price: int
    is_open_ended: bool
    start_ms: int
    end_ms: int = 0
    has_notice: bool = False
    is_undrawn: bool = False
    reservation_id: int = 0

    def rate(self, kind: str) -> Fraction:
        """Return the unit-seconds that this run spends in a millisecond."""
        per_ms = self.price * _NANOS_PER_CORE_HOUR if kind == COST else Fraction(1, SECOND_MS)
        return self.millicores * per_ms


class BudgetLedger:
    """The runs of all allocations of cores. `prices` has the hourly price of a core on each node."""

    def __init__(self, prices: Mapping[str, int]) -> None:
        self._prices = prices
        self._live: dict[int, Run] = {}
        self._ended: list[Run] = []
        self._own_quotas: dict[int, str] = {}
        self._bookings: dict[int, events.ReservationMade] = {}
        self._booked_nodes: dict[int, str] = {}
        self._moved: dict[int, None] = {}
        self._replacements: dict[int, events.Granted] = {}

    def observe(self, event: events.Event, now_ms: int, *, is_open_ended: bool = False) -> None:
        """Record an event. For a grant, `is_open_ended` says whether its request had no duration."""
        self._observe_window(event, now_ms)
        match event:
            case events.Granted(replaces=0):
                booking = self._bookings.get(event.reservation_id)
                self._own_quotas[event.allocation_id] = event.agent_type
                self._live[event.allocation_id] = Run(
                    booking.agent_type if booking else event.agent_type,
                    event.workflow_id,
                    dict(event.demand)["cpu"],
                    event.node_id,
                    self._prices[event.node_id],
                    is_open_ended,
                    now_ms,
                    reservation_id=event.reservation_id,
                )
            case events.Granted():
                self._own_quotas[event.allocation_id] = event.agent_type
                self._replacements[event.replaces] = event
            case events.Resized():
                self._continue(event.allocation_id, now_ms, millicores=dict(event.demand)["cpu"])
            case events.Detached():
                self._continue(event.allocation_id, now_ms, reservation_id=0)
                if not event.is_ending:
                    quota = self._own_quotas[event.allocation_id]
                    self._continue(event.allocation_id, now_ms, quota=quota)
            case events.Preempting() | events.Spared():
                has_notice = isinstance(event, events.Preempting)
                self._continue(event.allocation_id, now_ms, has_notice=has_notice)
            case events.Ended():
                self._end(event.allocation_id, now_ms)
            case _:
                pass
        self._update_undrawn(now_ms)

    def _observe_window(self, event: events.Event, now_ms: int) -> None:
        """Give an open window a run for its undrawn cores. Reservations and allocations share one series of IDs."""
        match event:
            case events.ReservationMade():
                self._bookings[event.reservation_id] = event
                self._booked_nodes[event.reservation_id] = event.node_id
            case events.ReservationChanged():
                self._bookings[event.reservation_id] = event.of(
                    self._bookings[event.reservation_id]
                )
            case events.ReservationMoved() | events.ReservationAtRisk():
                node_id = event.node_id if isinstance(event, events.ReservationMoved) else ""
                booking = self._bookings[event.reservation_id]
                self._bookings[event.reservation_id] = replace(booking, node_id=node_id)
                if node_id not in ("", self._booked_nodes[event.reservation_id]):
                    self._moved[event.reservation_id] = None
            case events.ReservationOpened():
                quota = self._bookings[event.reservation_id].agent_type
                self._live[event.reservation_id] = Run(
                    quota,
                    "",
                    0,
                    "",
                    0,
                    False,
                    now_ms,
                    is_undrawn=True,
                    reservation_id=event.reservation_id,
                )
            case events.ReservationEnded():
                self._end(event.reservation_id, now_ms)
            case _:
                pass

    def _update_undrawn(self, now_ms: int) -> None:
        for number, run in list(self._live.items()):
            if not run.is_undrawn:
                continue
            booking = self._bookings[number]
            draws = (each for each in self._live.values() if each.reservation_id == number)
            drawn = sum(each.millicores for each in draws if not each.is_undrawn)
            millicores = dict(booking.demand)["cpu"] - drawn
            if (millicores, booking.node_id) != (run.millicores, run.node_id):
                price = self._prices.get(booking.node_id, 0)
                self._continue(
                    number, now_ms, millicores=millicores, node_id=booking.node_id, price=price
                )

    def spent(self, quotas: Iterable[str], from_ms: int, now_ms: int) -> Fraction:
        """Return what some quotas have been billed since a time."""
        ended = (each for each in self._ended if each.end_ms > max(from_ms, each.start_ms))
        runs = [each for each in (*ended, *self._live.values()) if each.quota in quotas]
        totals = _running_totals(runs, COST, (from_ms, now_ms))
        return totals[now_ms] - totals[from_ms]

    def change_prices(self, prices: Mapping[str, int], now_ms: int) -> None:
        self._prices = prices
        for allocation_id, run in list(self._live.items()):
            self._continue(allocation_id, now_ms, price=prices.get(run.node_id, 0))

    def _continue(self, allocation_id: int, now_ms: int, **changes: object) -> None:
        if run := self._live.get(allocation_id):
            self._ended.append(replace(run, end_ms=now_ms))
            self._live[allocation_id] = replace(run, start_ms=now_ms, **changes)  # type: ignore[arg-type]

    def _end(self, allocation_id: int, now_ms: int) -> None:
        """End a run. The replacement of a migration is paid for from the end of its original."""
        self._replacements = {
            original: each
            for original, each in self._replacements.items()
            if each.allocation_id != allocation_id
        }
        run = self._live.pop(allocation_id, None)
        if run is None:
            return
        self._ended.append(replace(run, end_ms=now_ms))
        if successor := self._replacements.pop(allocation_id, None):
            self._live[successor.allocation_id] = replace(
                run,
                start_ms=now_ms,
                node_id=successor.node_id,
                price=self._prices[successor.node_id],
            )

    def check(self, quotas: Iterable[str], budget: Budget, now_ms: int, workflow: str = "") -> None:
        """Raise AssertionError if the work of some quotas has overspent a budget in any period."""
        runs = [
            each
            for each in (*self._ended, *self._live.values())
            if each.quota in quotas and workflow in ("", each.workflow)
            if budget.kind == COST or not each.is_undrawn
        ]
        if budget.kind == COST and not workflow:
            # A draw is part of its window. A window that has moved is left out.
            runs = [
                replace(each, is_open_ended=False) if each.reservation_id else each for each in runs
            ]
            runs = [
                replace(each, price=0) if each.reservation_id in self._moved else each
                for each in runs
            ]
        counted = [each for each in runs if not (each.is_open_ended and each.has_notice)]
        # A notice comes at the next whole millisecond.
        late = sum(
            each.rate(budget.kind)
            for each in runs
            if each.is_open_ended and each.end_ms != each.start_ms
        )
        periods = list(_periods(budget, runs, now_ms))
        spent_by = _running_totals(counted, budget.kind, chain.from_iterable(periods))
        for from_ms, until_ms in periods:
            spent = spent_by[until_ms] - spent_by[from_ms]
            assert spent <= budget.amount + late, (
                f"{float(spent)} spent of {budget} from {from_ms} to {until_ms} {workflow}"
            )


def _running_totals(runs: list[Run], kind: str, times: Iterable[int]) -> dict[int, Fraction]:
    """Return the spending up to each time, in one pass: requeued work can have thousands of runs."""
    rate_changes: defaultdict[int, Fraction] = defaultdict(Fraction)
    for run in runs:
        rate_changes[run.start_ms] += run.rate(kind)
        if run.end_ms:
            rate_changes[run.end_ms] -= run.rate(kind)
    totals = {}
    spent = rate = Fraction()
    previous_ms = 0
    for at_ms in sorted({*rate_changes, *times}):
        spent += rate * (at_ms - previous_ms)
        totals[at_ms] = spent
        rate += rate_changes[at_ms]
        previous_ms = at_ms
    return totals


def _periods(budget: Budget, runs: list[Run], now_ms: int) -> Iterator[tuple[int, int]]:
    """Yield the periods, or the rolling windows in which spending can peak."""
    if budget.period == ROLLING:
        ends = {each.end_ms or now_ms for each in runs}
        ends |= {min(now_ms, each.start_ms + budget.length_ms) for each in runs}
        yield from ((end_ms - budget.length_ms, end_ms) for end_ms in sorted(ends))
        return
    assert budget.period == DAY
    for start_ms in range(0, now_ms, DAY_MS):
        yield start_ms, min(start_ms + DAY_MS, now_ms)
