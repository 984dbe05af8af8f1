"""Run one seed's mix of jobs, calls, prices, quotas, budgets, zones and restarts, and record it in the ledger."""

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
    simulation_pb2,
    throttle_pb2,
)
from raftalloc.core.machine import next_due_ms
from raftalloc.errors import Rejected
from raftalloc.server.past_spending import list_incomplete
from raftalloc.service.billing_zone import due_calendars
from tools.money.checks import RESOURCES, Checks, Mismatch
from tools.money.ledger import (
    DAY_MS,
    HOUR_MS,
    NEVER,
    ROLLING,
    TOKENS,
    UNIT,
    Budget,
    Job,
    Ledger,
    Price,
    period_bounds,
)
from tools.money.replica import CALL_SECONDS, Replica
from tools.simulation.rng import RandomSource

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from google.protobuf.message import Message

ACTIONS = 70
YEAR_START_MS = 1_798_761_600_000
PROVIDER = "acme"
MODELS = ("small", "large")
NODES = {"n1": "spot", "n2": "spot", "n3": "dear", "n4": "plain"}
"""The class of each node. `plain` never has a price of its own."""
FIRST_QUOTAS = {"org": "root", "vision": "org", "speech": "root"}
LATE_QUOTAS = ("early", "trial")
AGENT_TYPES = ("vision", "speech", *LATE_QUOTAS)
PERIODS = (("day", 0), ("day", 0), ("week", 0), ("month", 0))
WINDOWS = ((ROLLING, 12 * HOUR_MS), (ROLLING, 2 * DAY_MS))
PRICE_KEYS = (
    *(("gpu", name) for name in ("", "spot", "dear") * 2),
    ("cpu", ""),
    *((name, model) for name in (*TOKENS, "requests") for model in ("", "large")),
)
ZONES = ("", "Europe/Berlin", "America/Santiago", "Australia/Adelaide")
"""Santiago changes its clocks at midnight, and Adelaide's days begin on the half hour."""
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
        self._start_ms = boundary_ms - rng.randrange(DAY_MS if zone and hours != 24 else 2 * DAY_MS)
        self._ledger = Ledger(self._start_ms)
        self._ledger.set_zone(zone)
        self._replica = Replica(directory, self._start_ms)
        self._checks = Checks(self._replica, self._ledger, has_round_prices=rng.happens(0.7))
        self._trace = trace
        self._counts = Counter[str]()
        self._live: list[allocator_pb2.Allocation] = []
        self._quotas: dict[str, quotas_pb2.QuotaNode] = {}
        self._drained: list[str] = []
        self._incomplete: Budget | None = None

    async def run(self) -> Counter[str]:
        weights = {
            self._start_job: 10, self._call_model: 6, self._pass_time: 9, self._set_price: 5,
            self._release: 3, self._resize: 4, self._drain: 3, self._create_quota: 1,
            self._add_budget: 2, self._add_budget_with_paused_rollups: 1, self._restart: 1,
            self._check_reports: 1, self._extend: 2, self._miss_a_price_and_an_end: 1,
        }  # fmt: skip
        if self._ledger.zone:
            weights[self._change_zone] = 1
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
        limit = throttle_pb2.RateLimit(name=PROVIDER)
        limit.rates.add(dimension="requests", amount=10**6, period_ms=60_000)
        await self._replica.call("Throttle/SetLimit", throttle_pb2.SetLimitRequest(limit=limit))
        for name, parent in FIRST_QUOTAS.items():
            await self._set_quota(name, parent)
        keys = [("gpu", ""), ("gpu", "dear"), ("cpu", ""), ("input_tokens", "")]
        keys += [("output_tokens", "")] * self._rng.happens(0.9)
        self._ledger.prices += [Price(*key, 0, self._pick_price(key[0])) for key in keys]
        await self._send_prices()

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
            self._skip_to(min(due_ms or NEVER, until_ms))
            await self._replica.tick()  # Balances are shown as of the last entry.
            await self._observe()

    def _pick_later_time(self) -> int:
        """Return a time that is often at a boundary, or a millisecond from one."""
        rng, now_ms = self._rng, self._ledger.now_ms
        if rng.happens(0.8):
            return now_ms + rng.randint(1, rng.choice((60_000, HOUR_MS, 8 * HOUR_MS)))
        dates = [each.effective_ms for each in self._ledger.prices if each.effective_ms > now_ms]
        boundary_ms = min([self._ledger.bounds("day", now_ms)[1], *dates])
        return max(now_ms + 1, boundary_ms + rng.choice((-1, 0, 0, 1)))

    async def _pass_time(self) -> None:
        await self._advance_to(self._pick_later_time())
        self._note("time")
        start_ms, end_ms = period_bounds("day", self._ledger.now_ms, self._ledger.zone)
        if end_ms - start_ms != DAY_MS:
            self._note(f"time in a day of {(end_ms - start_ms) // HOUR_MS} hours")

    async def _miss_a_price_and_an_end(self) -> None:
        """Schedule a price within a job's run, and be down from before that time until after its end."""
        rng, now_ms = self._rng, self._ledger.now_ms
        if ends := [each.ends_ms for each in self._live if each.ends_ms > now_ms + 1]:
            ends_ms = min(ends)
            price = Price("cpu", "", rng.randint(now_ms + 1, ends_ms - 1), self._pick_price("cpu"))
            self._ledger.prices.append(price)
            self._note("scheduled price", price)
            await self._send_prices()
            await self._restart(until_ms=ends_ms + rng.randint(1, HOUR_MS))

    async def _restart(self, until_ms: int = 0) -> None:
        rng = self._rng
        if rng.happens(0.5):
            await self._submit("Admin/Snapshot", admin_pb2.SnapshotRequest())
        await self._replica.tick()  # An outage counts from the last entry.
        self._replica.saves_rollups = rng.happens(0.7)
        await self._replica.close()
        if until_ms or rng.happens(0.7):
            self._skip_to(until_ms or self._pick_later_time())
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

    async def _call_model(self) -> None:
        rng = self._rng
        agent_type, model = rng.choice(AGENT_TYPES), rng.choice(MODELS)
        counts = {name: rng.randint(1, 400_000) * rng.happens(0.7) for name in TOKENS}
        counts |= {"requests": 1, "input_tokens": rng.randint(1, 100_000)}
        caller = throttle_pb2.ThrottleCaller(
            name=PROVIDER, agent_id=f"{agent_type}_1", agent_type=agent_type, model=model
        )
        cost = throttle_pb2.Cost(requests=1, input_tokens=counts["input_tokens"])
        permit = await self._submit(
            "Throttle/Acquire", throttle_pb2.AcquireRequest(caller=caller, cost=cost)
        )
        if permit and permit.granted:
            self._ledger.add_call(agent_type, model, counts)
            report = throttle_pb2.SettleRequest(
                name=PROVIDER, permit_id=permit.permit_id, used=cost, usage=counts
            )
            await self._submit("Throttle/Settle", report)

    # Prices

    def _pick_price(self, name: str) -> Fraction:
        if name != "gpu" and self._rng.happens(0.1):
            return Fraction()
        # 0.009 an hour for half a unit is a whole number of 10^-12 per millisecond.
        micros = 9_000 if self._checks.has_round_prices else 9_001
        most = {"cpu": 20, "requests": 10**6}.get(name, 700)
        return Fraction(micros * self._rng.randint(1, most), 10**6)

    async def _set_price(self) -> None:
        rng, now_ms = self._rng, self._ledger.now_ms
        name, variant = rng.choice(PRICE_KEYS)
        times = {
            "past price": rng.randint(self._start_ms - HOUR_MS, now_ms),
            "present price": now_ms,
            "scheduled price": self._pick_later_time() + rng.randrange(2) * 4 * HOUR_MS,
        }
        when = rng.choice(list(times))
        self._ledger.prices.append(Price(name, variant, times[when], self._pick_price(name)))
        self._note(when, self._ledger.prices[-1])
        await self._send_prices()

    async def _change_zone(self) -> None:
        self._ledger.set_zone(
            self._rng.choice([each for each in ZONES if each != self._ledger.zone])
        )
        self._note("zone", self._ledger.zone)
        await self._send_prices()

    async def _send_prices(self) -> None:
        request = analytics_pb2.SetPricesRequest()
        request.prices.timezone = self._ledger.zone
        latest = {each[:3]: int(each.amount * 10**6) for each in self._ledger.prices}
        for (name, variant, at_ms), micros in latest.items():
            if name in RESOURCES:
                request.prices.rates.add(
                    kind=name, node_class=variant, micros_per_hour=micros, effective_ms=at_ms
                )
            else:
                request.prices.token_rates.add(
                    provider=PROVIDER,
                    dimension=name,
                    model=variant,
                    micros_per_million=micros,
                    effective_ms=at_ms,
                )
        await self._replica.call("Analytics/SetPrices", request)
        await self._observe()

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
