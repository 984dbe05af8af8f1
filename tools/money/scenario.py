"""One seed's replica and ledger, which commands and time move together."""

import asyncio
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Any

from raftalloc.api.v1 import allocator_pb2, reservations_pb2
from raftalloc.core.machine import next_due_ms
from raftalloc.errors import Rejected
from raftalloc.service.billing_zone import due_calendars
from tools.money.checks import Checks
from tools.money.edits import ZONES, Edits
from tools.money.ledger import DAY_MS, HOUR_MS, NEVER, Booking, Budget, Job, Ledger, period_bounds
from tools.money.prices import PriceList
from tools.money.replica import CALL_SECONDS, Replica
from tools.money.routes import Routes
from tools.simulation.rng import RandomSource

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from google.protobuf.message import Message

    from raftalloc.api.v1 import types_pb2
    from raftalloc.core.state.root import State

YEAR_START_MS = 1_798_761_600_000
FIRST_QUOTAS = {"org": "root", "vision": "org", "speech": "root"}
LATE_QUOTAS = ("early", "trial")
AGENT_TYPES = ("vision", "speech", *LATE_QUOTAS)
POLL_SECONDS = 0.002

Reservation = reservations_pb2.Reservation


def _pick_boundary_ms(rng: RandomSource, zone: str, hours: int) -> int:
    """Return the end of a month or, if the zone has days of so many hours, the start of one."""
    at_ms = YEAR_START_MS + rng.randrange(365) * DAY_MS
    days = (period_bounds("day", at_ms + each * DAY_MS // 2, zone) for each in range(2 * 366))
    odd = (start for start, end in days if end - start == hours * HOUR_MS != DAY_MS)
    return next(odd, period_bounds("month", at_ms, zone)[1])


class Scenario:
    """The state that the steps share. The ledger learns what is where from the cluster's listings.

    Attributes:
        classes: The class of each node.
        incomplete: A new budget that still lacks its earlier spending.
    """

    def __init__(self, seed: int, directory: str, trace: Callable[[str], None]) -> None:
        rng = self.rng = RandomSource(seed, "money")
        # Any twelve consecutive seeds meet both clock changes and a month's end in each zone.
        zone, hours = ZONES[seed % len(ZONES)], 23 + seed % 3
        boundary_ms = _pick_boundary_ms(rng, zone, hours)
        self.start_ms = boundary_ms - rng.randrange(
            DAY_MS if zone != "UTC" and hours != 24 else 2 * DAY_MS
        )
        self.counts = Counter[str]()
        self.ledger = Ledger(self.start_ms)
        self.ledger.set_prices(PriceList(zones=((0, zone),)))
        self.replica = Replica(f"{directory}/data", self.start_ms, self.counts)
        self.checks = Checks(self.replica, self.ledger, has_round_prices=rng.happens(0.7))
        self.edits = Edits(
            rng,
            self.ledger,
            Routes(self.replica, directory, self.counts, trace),
            self.pick_later_time,
            has_round_prices=self.checks.has_round_prices,
        )
        # A zone that covers the past moves the months of bills, but not a period of budgets that has begun.
        month_end_ms = period_bounds("month", self.start_ms, zone)[1]
        self.has_moved_months = self.ledger.bounds("month", self.start_ms)[1] != month_end_ms
        self.days_max = 35 if rng.happens(0.15) else 4  # Reports take longer with each day.
        self.classes: dict[str, str] = {}
        self.closed_nodes: list[str] = []
        self.live: list[types_pb2.Allocation] = []
        self.waiting: list[types_pb2.Allocation] = []
        self.reservations: list[Reservation] = []
        self.delegations: list[int] = []
        self.incomplete: Budget | None = None
        self._trace = trace

    def note(self, name: str, detail: object = "") -> None:
        self.counts[name] += 1
        hours = (self.ledger.now_ms - self.start_ms) / HOUR_MS
        self._trace(f"{self.ledger.now_ms} {hours:7.3f} h  {name} {' '.join(str(detail).split())}")

    # Commands

    async def send(self, name: str, request: Message) -> Any:
        """Return the response to a command, or None if it was rejected. Call `observe` afterwards."""
        self.note("command", f"{name} {request}")
        try:
            return await self.replica.call(name, request)
        except Rejected as rejection:
            self.note(rejection.code, rejection)
            return None

    async def submit(self, name: str, request: Message) -> Any:
        """Send a command, and observe its effects."""
        response = await self.send(name, request)
        await self.observe()
        return response

    async def wait_while(self, condition: Callable[[State], object]) -> None:
        async with asyncio.timeout(CALL_SECONDS):
            while await self.replica.inspect(condition):  # noqa: ASYNC110 - no event
                await asyncio.sleep(POLL_SECONDS)

    async def observe(self) -> None:
        """Fire the due timers, and give the ledger the present allocations and reservations."""
        ledger, replica = self.ledger, self.replica
        await self.wait_while(partial(due_calendars, now_ms=ledger.now_ms))
        while 0 < await replica.inspect(next_due_ms) <= ledger.now_ms:
            await replica.tick()
        listed = await replica.call("Allocator/List", allocator_pb2.ListRequest(page_size=1000))
        self.live = [each for each in listed.allocations if each.node_id]
        self.waiting = [each for each in listed.allocations if not each.node_id]
        booked = await replica.call("Reservations/List", reservations_pb2.ListReservationsRequest())
        self.reservations = [each for each in booked.reservations if not each.maintenance]
        before = ledger.jobs | ledger.bookings
        plans = ledger.plans()
        ledger.bookings = dict(self._list_bookings())
        ledger.jobs = {each.id: await self._to_job(each) for each in self.live}
        after = ledger.jobs | ledger.bookings
        for number, item in after.items():
            if item != before.get(number):
                self.note(_describe(item), (number, item))
        for number in before.keys() - after.keys():
            self.note("ended", number)
        self.checks.admissions(plans, self.incomplete)

    def _list_bookings(self) -> Iterator[tuple[int, Booking]]:
        for whole in self.reservations:
            for part in whole.nodes or [whole]:
                if part.state in (Reservation.STATE_BOOKED, Reservation.STATE_OPEN):
                    resources = tuple(sorted(part.resources.items()))
                    node_class = self.classes.get(part.node_id, "")
                    capacity = Job(whole.agent_type, node_class, resources, part.end_ms or NEVER, 0)
                    is_open = part.state == Reservation.STATE_OPEN
                    yield part.id, Booking(capacity, part.start_ms, is_open, bool(part.node_id))

    async def _to_job(self, allocation: types_pb2.Allocation) -> Job:
        reservation_id = allocation.reservation_id
        if reservation_id and reservation_id not in self.ledger.bookings:
            # A reservation that was changed is listed under its first ID.
            lookup = reservations_pb2.GetReservationRequest(id=reservation_id)
            found = (await self.replica.call("Reservations/Get", lookup)).reservation
            reservation_id = found.template_id
        booking = self.ledger.bookings.get(reservation_id)
        return Job(
            booking.capacity.agent_type if booking else allocation.agent_type,
            self.classes.get(allocation.node_id, ""),  # `Rebind` can leave work unplaced.
            tuple(sorted(allocation.resources.items())),
            allocation.ends_ms or NEVER,
            allocation.replaces_id,
            reservation_id,
            allocation.end_imposed,
        )

    # Time

    def skip_to(self, at_ms: int) -> None:
        self.ledger.advance(at_ms)
        self.replica.clock.now_ms = at_ms

    async def advance_to(self, until_ms: int) -> None:
        """Fire each timer on the way at its exact time, as a simulation does."""
        while self.ledger.now_ms < until_ms:
            due_ms = await self.replica.inspect(next_due_ms)
            self.skip_to(min(due_ms or NEVER, self.ledger.next_zone_ms(), until_ms))
            await self.replica.tick()  # Balances are shown as of the last entry.
            await self.observe()

    def pick_later_time(self) -> int:
        """Return a time that is often at a boundary, or a millisecond from one."""
        rng, now_ms = self.rng, self.ledger.now_ms
        if rng.happens(0.8):
            return now_ms + rng.randint(1, rng.choice((60_000, HOUR_MS, 8 * HOUR_MS)))
        entries = self.ledger.prices.entries
        dates = [each.effective_ms for each in entries if each.effective_ms > now_ms]
        boundary_ms = min([self.ledger.bounds("day", now_ms)[1], *dates])
        return max(now_ms + 1, boundary_ms + rng.choice((-1, 0, 0, 1)))


def _describe(item: Job | Booking) -> str:
    if isinstance(item, Booking):
        return "open window" if item.is_open else "booked window"
    if item.replaces:
        return "replacement"
    return "draw" if item.reservation else "job"
