"""Run one seed's mix of work, prices, quotas, budgets, zones and restarts, and record it in the ledger."""

import asyncio
from collections import Counter
from fractions import Fraction
from functools import partial
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from raftalloc.api.v1 import (
    admin_pb2,
    allocator_pb2,
    analytics_pb2,
    fleet_pb2,
    quotas_pb2,
    reservations_pb2,
    simulation_pb2,
    throttle_pb2,
)
from raftalloc.core.machine import next_due_ms
from raftalloc.errors import ConfigError, InvalidRequest, Rejected
from raftalloc.server.past_spending import list_incomplete
from raftalloc.service.billing_zone import due_calendars
from tools.money.checks import Checks, Mismatch, compare_bills
from tools.money.edits import MODELS, ZONES, Edits, Step
from tools.money.ledger import (
    BOOKER,
    DAY_MS,
    HOUR_MS,
    NEVER,
    ROLLING,
    UNIT,
    Budget,
    Job,
    Ledger,
    period_bounds,
)
from tools.money.prices import CACHE_WRITE, INPUT, OUTPUT, TOKENS, Edit, PriceList, Refused
from tools.money.replica import CALL_SECONDS, Replica
from tools.money.routes import PROVIDER, CommandFailed, Routes
from tools.simulation.rng import RandomSource

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from google.protobuf.message import Message

ACTIONS = 35
YEAR_START_MS = 1_798_761_600_000
NODES = {"n1": "spot", "n2": "spot", "n3": "dear", "n4": "plain"}
"""The class of each node. `plain` never has a price of its own."""
FIRST_QUOTAS = {"org": "root", "vision": "org", "speech": "root", BOOKER: "root"}
LATE_QUOTAS = ("early", "trial")
AGENT_TYPES = ("vision", "speech", *LATE_QUOTAS)
PERIODS = (("day", 0), ("day", 0), ("week", 0), ("month", 0))
WINDOWS = ((ROLLING, 12 * HOUR_MS), (ROLLING, 2 * DAY_MS))
CARRIED_NANOS = dict(zip(TOKENS, (3_100, 7_300, 290, 4_100, 5_900), strict=True))
"""The cost per token that calls report. It differs from every flat list price, as a higher tier does."""
BUDGETS_MAX = 6
POLL_SECONDS = 0.002


def run_seed(seed: int, trace: Callable[[str], None] = lambda _line: None) -> Counter[str]:
    """Run a seed, and return how often each thing happened. Raises `Mismatch`."""
    with TemporaryDirectory(prefix="raftalloc-money-") as directory:
        return asyncio.run(Workload(seed, directory, trace).run())


def _pick_boundary_ms(rng: RandomSource, zone: str, hours: int) -> int:
    """Return the end of a month or, if the zone has days of so many hours, the start of one."""
    at_ms = YEAR_START_MS + rng.randrange(365) * DAY_MS
    days = (period_bounds("day", at_ms + each * DAY_MS // 2, zone) for each in range(2 * 366))
    odd = (start for start, end in days if end - start == hours * HOUR_MS != DAY_MS)
    return next(odd, period_bounds("month", at_ms, zone)[1])


class Workload:
    """The actions of one seed. The ledger learns what runs where from the list of allocations."""

    def __init__(self, seed: int, directory: str, trace: Callable[[str], None]) -> None:
        rng = self._rng = RandomSource(seed, "money")
        # Any twelve consecutive seeds meet both clock changes and a month's end in each zone.
        zone, hours = ZONES[seed % len(ZONES)], 23 + seed % 3
        boundary_ms = _pick_boundary_ms(rng, zone, hours)
        self._start_ms = boundary_ms - rng.randrange(
            DAY_MS if zone != "UTC" and hours != 24 else 2 * DAY_MS
        )
        self._ledger = Ledger(self._start_ms)
        self._ledger.set_prices(PriceList(zones=((0, zone),)))
        self._replica = Replica(f"{directory}/data", self._start_ms)
        self._checks = Checks(self._replica, self._ledger, has_round_prices=rng.happens(0.7))
        self._trace = trace
        self._counts = Counter[str]()
        self._edits = Edits(
            rng,
            self._ledger,
            Routes(self._replica, directory, self._counts, trace),
            self._pick_later_time,
            has_round_prices=self._checks.has_round_prices,
        )
        # A zone that covers the past moves the months of bills, but not a period of budgets that has begun.
        month_end_ms = period_bounds("month", self._start_ms, zone)[1]
        self._has_moved_months = self._ledger.bounds("month", self._start_ms)[1] != month_end_ms
        self._days_max = 35 if rng.happens(0.15) else 4  # Reports take longer with each day.
        self._live: list[allocator_pb2.Allocation] = []
        self._quotas: dict[str, quotas_pb2.QuotaNode] = {}
        self._drained: list[str] = []
        self._incomplete: Budget | None = None

    async def run(self) -> Counter[str]:
        weights = {
            self._start_job: 10, self._call_model: 9, self._pass_time: 9, self._edit_prices: 12,
            self._release: 3, self._resize: 4, self._drain: 3, self._create_quota: 1,
            self._add_budget: 2, self._add_budget_with_paused_rollups: 1, self._restart: 1,
            self._check_reports: 1, self._extend: 2, self._miss_a_price_and_an_end: 1,
            self._reserve: 2, self._price_something_else: 2, self._close_month: 1,
        }  # fmt: skip
        await self._replica.open()
        try:
            await self._set_up()
            for action in self._rng.choices(list(weights), list(weights.values()), k=ACTIONS):
                await action()
                await self._checks.budgets()
            await self._checks.usage_report(1, 0)
            await self._checks.cost_report(1, 0, self._rng.choice(LATE_QUOTAS))
        finally:
            self._replica.rollups_running.set()
            await self._replica.close()
        return self._counts

    async def _set_up(self) -> None:
        for node_id, node_class in NODES.items():
            node = fleet_pb2.RegisterNodeRequest(
                node_id=node_id,
                capacity={"cpu": 32 * UNIT},
                devices=["a100"] * 4,
                attributes={"class": node_class},
                static=True,
            )
            await self._replica.call("Fleet/RegisterNode", node)
        node = fleet_pb2.RegisterNodeRequest(
            node_id="n5",
            capacity={"cpu": 32 * UNIT},
            attributes={"class": "spot", "pool": BOOKER},
            static=True,
        )
        await self._replica.call("Fleet/RegisterNode", node)
        limit = throttle_pb2.RateLimit(name=PROVIDER)
        limit.rates.add(dimension="requests", amount=10**6, period_ms=60_000)
        await self._replica.call("Throttle/SetLimit", throttle_pb2.SetLimitRequest(limit=limit))
        for name, parent in FIRST_QUOTAS.items():
            await self._set_quota(name, parent)
        zone = analytics_pb2.SetPricesRequest(prices={"timezone": self._ledger.zone})
        await self._replica.call("Analytics/SetPrices", zone)
        await self._observe()
        # A cluster without usage keeps no history, which the ledger does not model.
        actions = [self._call_model, lambda: self._take(self._edits.first())]
        self._rng.shuffle(actions)
        for action in actions:
            await action()

    # Commands and time

    def _note(self, name: str, detail: object = "") -> None:
        self._counts[name] += 1
        hours = (self._ledger.now_ms - self._start_ms) / HOUR_MS
        self._trace(f"{self._ledger.now_ms} {hours:7.3f} h  {name} {' '.join(str(detail).split())}")

    async def _submit(self, name: str, request: Message) -> Any:
        """Return the response to a command, or None if it was rejected."""
        self._note(name, request)
        try:
            response = await self._replica.call(name, request)
        except Rejected as rejection:
            self._note(rejection.code)
            return None
        await self._observe()
        return response

    async def _observe(self) -> None:
        """Fire the due timers, and give the ledger the allocations that are now live."""
        due = partial(due_calendars, now_ms=self._ledger.now_ms)
        async with asyncio.timeout(CALL_SECONDS):
            while await self._replica.inspect(due):  # noqa: ASYNC110 - no event
                await asyncio.sleep(POLL_SECONDS)
        while 0 < await self._replica.inspect(next_due_ms) <= self._ledger.now_ms:
            await self._replica.tick()
        listed = await self._replica.call("Allocator/List", allocator_pb2.ListRequest())
        self._live = [each for each in listed.allocations if each.node_id]
        before = self._ledger.jobs
        self._ledger.jobs = {
            each.id: Job(
                each.agent_type,
                NODES[each.node_id],
                tuple(sorted(each.resources.items())),
                each.ends_ms or NEVER,
                each.replaces_id,
            )
            for each in self._live
        }
        for number, job in self._ledger.jobs.items():
            if job != before.get(number):
                self._note("replacement" if job.replaces else "job", (number, job))
        for number in before.keys() - self._ledger.jobs.keys():
            self._note("ended", number)
        self._checks.admissions(before, self._incomplete)

    def _skip_to(self, at_ms: int) -> None:
        self._ledger.advance(at_ms)
        self._replica.clock.now_ms = at_ms

    async def _advance_to(self, until_ms: int) -> None:
        """Fire each timer on the way at its exact time, as a simulation does."""
        while self._ledger.now_ms < until_ms:
            due_ms = await self._replica.inspect(next_due_ms)
            self._skip_to(min(due_ms or NEVER, self._ledger.next_zone_ms(), until_ms))
            await self._replica.tick()  # Balances are shown as of the last entry.
            await self._observe()

    def _pick_later_time(self) -> int:
        """Return a time that is often at a boundary, or a millisecond from one."""
        rng, now_ms = self._rng, self._ledger.now_ms
        if rng.happens(0.8):
            return now_ms + rng.randint(1, rng.choice((60_000, HOUR_MS, 8 * HOUR_MS)))
        entries = self._ledger.prices.entries
        dates = [each.effective_ms for each in entries if each.effective_ms > now_ms]
        boundary_ms = min([self._ledger.bounds("day", now_ms)[1], *dates])
        return max(now_ms + 1, boundary_ms + rng.choice((-1, 0, 0, 1)))

    async def _pass_time(self) -> None:
        await self._advance_to(self._pick_later_time())
        self._note("time")
        start_ms, end_ms = period_bounds("day", self._ledger.now_ms, self._ledger.zone)
        if end_ms - start_ms != DAY_MS:
            self._note(f"time in a day of {(end_ms - start_ms) // HOUR_MS} hours")

    async def _close_month(self) -> None:
        """Be down until the month is nearly over, and check that its bill ends with its budgets' period."""
        ledger = self._ledger
        last_hour_ms = ledger.bounds("month", ledger.now_ms)[1] - HOUR_MS
        if last_hour_ms - self._start_ms > self._days_max * DAY_MS:
            return
        if last_hour_ms > ledger.now_ms:
            await self._restart(until_ms=last_hour_ms)
        await self._advance_to(ledger.now_ms + 2 * HOUR_MS)
        start_ms, _ = ledger.bounds("month", ledger.now_ms)
        if start_ms > self._start_ms and not self._has_moved_months:
            self._note("closed month")
            if (end_ms := (await self._checks.read_month("last"))[1]) != start_ms:
                raise Mismatch(f"a month's bill ends at {end_ms}, but its budgets at {start_ms}")

    async def _miss_a_price_and_an_end(self) -> None:
        """Schedule a price within a job's run, and be down from before that time until after its end."""
        rng, now_ms = self._rng, self._ledger.now_ms
        if ends := [each.ends_ms for each in self._live if each.ends_ms > now_ms + 1]:
            ends_ms = min(ends)
            price = self._edits.pick_price("cpu", "", rng.randint(now_ms + 1, ends_ms - 1))
            await self._take(self._edits.set_one(price))
            await self._restart(until_ms=ends_ms + rng.randint(1, HOUR_MS))

    async def _restart(self, until_ms: int = 0) -> None:
        rng = self._rng
        if rng.happens(0.5):
            await self._submit("Admin/Snapshot", admin_pb2.SnapshotRequest())
        await self._replica.tick()  # An outage counts from the last entry.
        self._replica.saves_rollups = rng.happens(0.7)
        await self._replica.close()
        if until_ms or rng.happens(0.7):
            # The ledger changes the zone of budgets on time.
            until_ms = min(until_ms or self._pick_later_time(), self._ledger.next_zone_ms() - 1)
            self._ledger.delay_bookings(until_ms)
            self._skip_to(until_ms)
        await self._replica.open()
        self._note("restart")
        await self._observe()

    # Work

    def _pick_resources(self) -> dict[str, int]:
        return {"gpu": self._rng.randint(1, 3) * UNIT, "cpu": self._rng.randint(1, 16) * UNIT // 2}

    def _pick_job(self) -> allocator_pb2.AllocateRequest:
        rng = self._rng
        agent_type = rng.choice(AGENT_TYPES)
        longest_ms = rng.choice((HOUR_MS, 8 * HOUR_MS, 30 * HOUR_MS))
        return allocator_pb2.AllocateRequest(
            agent_id=f"{agent_type}_1",
            agent_type=agent_type,
            resources=self._pick_resources(),
            duration_ms=rng.randint(60_000, longest_ms) if rng.happens(0.85) else 0,
            wait_ms=12 * HOUR_MS if rng.happens(0.2) else 0,
        )

    async def _start_job(self) -> None:
        response = await self._submit("Allocator/Allocate", self._pick_job())
        if response and response.HasField("rejected"):
            self._note(response.rejected.code)

    def _holder(self, allocation: allocator_pb2.Allocation) -> dict[str, Any]:
        return {
            "allocation_id": allocation.id,
            "fencing_token": allocation.fencing_token,
            "agent_id": allocation.agent_id,
        }

    async def _release(self) -> None:
        moving = [each for each in self._live if each.replacement_id]
        if candidates := (moving * 4 + self._live):
            request = allocator_pb2.ReleaseRequest(**self._holder(self._rng.choice(candidates)))
            await self._submit("Allocator/Release", request)

    async def _resize(self) -> None:
        if self._live:
            holder = self._holder(self._rng.choice(self._live))
            request = allocator_pb2.ResizeRequest(resources=self._pick_resources(), **holder)
            await self._submit("Allocator/Resize", request)

    async def _extend(self) -> None:
        if self._live:
            holder = self._holder(self._rng.choice(self._live))
            extension_ms = self._rng.randint(60_000, 12 * HOUR_MS)
            request = allocator_pb2.RenewRequest(extension_ms=extension_ms, **holder)
            await self._submit("Allocator/Renew", request)

    async def _drain(self) -> None:
        rng = self._rng
        if len(self._drained) > rng.randrange(2):
            request = fleet_pb2.UncordonRequest(node_id=self._drained.pop(0))
            await self._submit("Fleet/Uncordon", request)
        if self._live:
            node_id = rng.choice(self._live).node_id
            deadline_ms = self._pick_later_time() if rng.happens(0.7) else 0
            request = fleet_pb2.DrainRequest(node_id=node_id, deadline_ms=deadline_ms)
            if await self._submit("Fleet/Drain", request):
                self._drained.append(node_id)

    async def _reserve(self) -> None:
        """Book cores on a node that no job can use."""
        rng, ledger = self._rng, self._ledger
        if any(each.quota == "root" for each in ledger.budgets):
            return  # The ledger's budgets count no reservations.
        start_ms = self._pick_later_time()
        duration_ms, cores = rng.randint(60_000, 20 * HOUR_MS), rng.randint(1, 4) * UNIT
        request = reservations_pb2.ReserveRequest(
            workflow_id="booking",
            agent_type=BOOKER,
            resources={"cpu": cores},
            pool=BOOKER,
            start_ms=start_ms,
            duration_ms=duration_ms,
        )
        if await self._submit("Reservations/Reserve", request):
            booked = Job(BOOKER, "spot", (("cpu", cores),), start_ms + duration_ms, 0)
            ledger.bookings.append((start_ms, booked))

    def _pick_counts(self) -> dict[str, int]:
        rng = self._rng
        counts = {name: rng.randint(1, 300_000) for name in TOKENS if rng.happens(0.6)}
        return counts | {"requests": 1, INPUT: rng.randint(1, 100_000)}

    async def _call_model(self) -> None:
        rng = self._rng
        agent_type, model = rng.choice(AGENT_TYPES), rng.choice(MODELS)
        await self._call(agent_type, model, self._pick_counts(), has_cost=rng.happens(0.5))

    async def _call(
        self, agent_type: str, model: str, counts: dict[str, int], *, has_cost: bool
    ) -> bool:
        """Make a call, and return whether it was admitted. Its cost leaves out the tokens with an own price."""
        caller = throttle_pb2.ThrottleCaller(
            name=PROVIDER, agent_id=f"{agent_type}_1", agent_type=agent_type, model=model
        )
        cost = throttle_pb2.Cost(requests=1, input_tokens=counts[INPUT])
        permit = await self._submit(
            "Throttle/Acquire", throttle_pb2.AcquireRequest(caller=caller, cost=cost)
        )
        if not (permit and permit.granted):
            return False
        own = self._ledger.prices.of_model(model, self._ledger.now_ms).own
        carried = tuple(name for name in TOKENS if has_cost and name in counts and name not in own)
        nanos = sum(CARRIED_NANOS[name] * counts[name] for name in carried)
        self._ledger.add_call(agent_type, model, counts, carried, nanos)
        usage = {"costed_" * (name in carried) + name: count for name, count in counts.items()}
        report = throttle_pb2.SettleRequest(
            name=PROVIDER,
            permit_id=permit.permit_id,
            used=cost,
            usage=usage | {"cost_nanos": nanos},
        )
        self._note("call with its cost" if carried else "call without its cost")
        await self._submit("Throttle/Settle", report)
        return True

    # Prices

    async def _read_prices(self) -> analytics_pb2.GetPricesResponse:
        response = await self._replica.call("Analytics/GetPrices", analytics_pb2.GetPricesRequest())
        assert isinstance(response, analytics_pb2.GetPricesResponse)
        return response

    async def _edit_prices(self) -> None:
        await self._take(self._edits.draw())

    async def _take(self, step: Step) -> None:
        """Send an edit, and check that only a past date changes an earlier bill."""
        ledger, checks = self._ledger, self._checks
        await self._replica.tick()
        until_ms = ledger.now_ms - 1  # A period that ends now would take in later calls.
        stored = await self._read_prices()
        # Usage of the present millisecond keeps its price.
        if not ledger.now_ms < stored.now_ms <= ledger.now_ms + 2:
            raise Mismatch(f"an edit at {ledger.now_ms} would apply from {stored.now_ms}")
        is_correction = ledger.prices.has_past_date(step.edit, stored.now_ms)
        month = ledger.closed_month()
        bills = None
        if ledger.prices.entries and not is_correction:
            bills = await checks.read_bills(until_ms, month)
        self._note("correction" if is_correction else "edit")
        if not await self._send(step, stored):
            return
        self._has_moved_months |= is_correction and bool(step.edit.zone)
        await self._observe()
        await self._advance_to(stored.now_ms + 1)
        checks.price_list(await self._read_prices())
        if step.is_file:
            await self._send(step._replace(edit=Edit(), is_export=True), await self._read_prices())
        if bills:
            compare_bills(bills, await checks.read_bills(until_ms, month))

    async def _send(self, step: Step, stored: analytics_pb2.GetPricesResponse) -> bool:
        """Give an edit to the cluster and the ledger. Return False if both refuse it."""
        try:
            expected = self._ledger.prices.edited(step.edit, stored.now_ms)
        except Refused as refusal:
            try:
                await step.send()
            except CommandFailed, ConfigError, InvalidRequest, Rejected:
                if (await self._read_prices()).digest != stored.digest:
                    raise Mismatch("a refused edit changed the prices") from None
                self._note("refused edit", refusal)
                return False
            raise Mismatch(f"an edit was accepted, although {refusal}") from None
        has_changes = await step.send()
        if step.is_export and (has_changes or (await self._read_prices()).digest != stored.digest):
            raise Mismatch("an export, or a file that was applied already, made a change")
        self._ledger.set_prices(expected)
        return True

    async def _price_something_else(self) -> None:
        """Make one call before and after a price is added for something that it does not use."""
        rng, ledger = self._rng, self._ledger
        await self._advance_to(ledger.now_ms + 1)
        first_ms = ledger.now_ms
        model, counts = rng.choice(MODELS), self._pick_counts()
        name = rng.choice((*TOKENS[1:], "other model"))
        key = name, rng.choice(("", model, model))
        if name == "other model":
            key = rng.choice(TOKENS), "large" if model == "small" else "small"
        # A missing price follows that of input, output or a shorter cache write, which the call then uses.
        unused = {OUTPUT: TOKENS[1:], CACHE_WRITE: TOKENS[3:]}.get(name, (name,))
        counts = {each: count for each, count in counts.items() if each not in unused}
        if name == OUTPUT and INPUT not in ledger.prices.of_model(model, first_ms).stated:
            return
        if any(0 < each.effective_ms - first_ms < 10 for each in ledger.prices.entries):
            return
        call = partial(
            self._call, rng.choice(AGENT_TYPES), model, counts, has_cost=rng.happens(0.7)
        )
        if not await call():
            return
        await self._advance_to(first_ms + 1)
        cost = await self._checks.read_call_cost(first_ms)
        price = self._edits.pick_price(*key, rng.choice((0, first_ms - rng.randrange(HOUR_MS))))
        await self._take(self._edits.set_one(price))
        times = [first_ms, ledger.now_ms] if await call() else [first_ms]
        await self._advance_to(ledger.now_ms + 1)
        for at_ms in times:
            if (found := await self._checks.read_call_cost(at_ms)) != cost:
                raise Mismatch(f"{price} changed a call from {cost} to {found}")
        self._note("unused price")

    # Quotas and budgets

    async def _set_quota(self, name: str, parent: str) -> None:
        node = self._quotas.setdefault(name, quotas_pb2.QuotaNode(name=name))
        node.parent = self._ledger.parents[name] = parent
        self._note("quota", node)
        await self._replica.call("Quotas/ApplyQuotas", quotas_pb2.ApplyQuotasRequest(nodes=[node]))
        await self._observe()

    async def _create_quota(self) -> None:
        """Create the quota of a type that may have run already, or move that quota."""
        await self._set_quota(self._rng.choice(LATE_QUOTAS), self._rng.choice(("root", "org")))

    def _pick_budget(self) -> tuple[quotas_pb2.ApplyQuotasRequest, tuple[Any, ...]] | None:
        """Return a request that adds a budget, and perhaps its quota, and the arguments of `_record_budget`."""
        rng = self._rng
        quota = rng.choice((*FIRST_QUOTAS, *LATE_QUOTAS, "default", "root"))
        if quota == BOOKER or (quota == "root" and self._ledger.bookings):
            return None  # The ledger's budgets count no reservations.
        period, length_ms = rng.choice(PERIODS + WINDOWS)
        taken = [(each.quota, each.period, each.length_ms) for each in self._ledger.budgets]
        if (quota, period, length_ms) in taken or len(taken) >= BUDGETS_MAX:
            return None
        parent = self._ledger.parents.get(quota, rng.choice(("root", "org")))
        node = self._quotas.setdefault(quota, quotas_pb2.QuotaNode(name=quota, parent=parent))
        amount = rng.choice((30, 100, 200, 400, 1500))
        node.allowance.budgets.add(
            kind="cost",
            amount_unit_s=amount * 10**9,
            period=f"PERIOD_{period.upper()}",
            length_ms=length_ms,
            at_zero=rng.choice(quotas_pb2.Budget.AtZero.values()),
        )
        return quotas_pb2.ApplyQuotasRequest(nodes=[node]), (node, period, length_ms, amount)

    def _record_budget(
        self, node: quotas_pb2.QuotaNode, period: str, length_ms: int, amount: int
    ) -> Budget:
        self._ledger.parents[node.name] = node.parent
        self._note("rolling budget" if length_ms else "calendar budget", node)
        return self._ledger.add_budget(node.name, period, length_ms, Fraction(amount))

    async def _add_budget(self) -> None:
        """Simulate a new budget, perhaps after a job and a wait, and then take the same steps."""
        if not (picked := self._pick_budget()):
            return
        request, arguments = picked
        job, until_ms = self._pick_job(), self._pick_later_time()
        if self._rng.happens(0.4):  # Part of the simulated spending then falls before the period.
            until_ms = self._ledger.bounds("day", until_ms)[1] + self._rng.randint(1, 13 * HOUR_MS)
        simulation = simulation_pb2.WhatIfRequest()
        if is_later := self._rng.happens(0.5):
            simulation.steps.add(allocate=job)
            simulation.steps.add(advance_ms=until_ms - self._ledger.now_ms)
        simulation.steps.add(apply_quotas=request)
        outcomes = (await self._replica.call("Simulation/WhatIf", simulation)).outcomes
        if is_later:
            real = await self._submit("Allocator/Allocate", job)
            if real.WhichOneof("outcome") != outcomes[0].allocated.WhichOneof("outcome"):
                raise Mismatch(f"what-if gave {outcomes[0].allocated}, but the cluster {real}")
            await self._advance_to(until_ms)
        budget = self._record_budget(*arguments)
        self._checks.simulation(outcomes[-1], budget)
        await self._set_budget(request, budget, ())

    async def _add_budget_with_paused_rollups(self) -> None:
        """Go on spending while a new budget waits for its earlier spending."""
        if picked := self._pick_budget():
            request, arguments = picked
            actions = self._rng.choices((self._call_model, self._start_job, self._pass_time), k=4)
            self._note("rollups paused")
            await self._set_budget(request, self._record_budget(*arguments), actions)

    async def _set_budget(
        self, request: Message, budget: Budget, actions: Sequence[Callable[[], Awaitable[None]]]
    ) -> None:
        """Set a budget, and take some actions before the rollup worker can answer."""
        self._incomplete = budget
        self._replica.rollups_running.clear()
        setting = asyncio.create_task(self._replica.call("Quotas/ApplyQuotas", request))
        while not (setting.done() or await self._replica.inspect(list_incomplete)):  # noqa: ASYNC110 - no event
            await asyncio.sleep(POLL_SECONDS)
        await self._observe()
        for action in actions:
            await action()
        await self._advance_to(budget.set_ms + 1)  # The leader waits for that millisecond to end.
        self._replica.rollups_running.set()
        await setting
        async with asyncio.timeout(CALL_SECONDS):
            while await self._replica.inspect(list_incomplete):  # noqa: ASYNC110 - no event
                await asyncio.sleep(POLL_SECONDS)
        await self._observe()
        self._incomplete = None

    async def _check_reports(self) -> None:
        rng, now_ms = self._rng, self._ledger.now_ms
        from_ms = rng.choice(
            (self._ledger.bounds("day", now_ms)[0], rng.randint(self._start_ms, now_ms))
        )
        if from_ms < now_ms - 1:
            until_ms = rng.choice((0, rng.randint(from_ms + 1, now_ms - 1)))
            self._note("reports", (from_ms, until_ms))
            await self._checks.usage_report(from_ms, until_ms)
            await self._checks.cost_report(from_ms, until_ms, rng.choice((*AGENT_TYPES, "org")))
