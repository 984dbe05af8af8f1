"""Steps that pass time, with the replica running or down, and that read reports of the past."""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import admin_pb2
from tools.money.checks import Mismatch
from tools.money.ledger import DAY_MS, HOUR_MS, period_bounds
from tools.money.scenario import AGENT_TYPES
from tools.money.steps import prices

if TYPE_CHECKING:
    from tools.money.scenario import Scenario


async def pass_time(scenario: Scenario) -> None:
    await scenario.advance_to(scenario.pick_later_time())
    scenario.note("time")
    start_ms, end_ms = period_bounds("day", scenario.ledger.now_ms, scenario.ledger.zone)
    if end_ms - start_ms != DAY_MS:
        scenario.note(f"time in a day of {(end_ms - start_ms) // HOUR_MS} hours")


async def close_month(scenario: Scenario) -> None:
    """Be down until the month is nearly over, and check that its bill ends with its budgets' period."""
    ledger = scenario.ledger
    last_hour_ms = ledger.bounds("month", ledger.now_ms)[1] - HOUR_MS
    if last_hour_ms - scenario.start_ms > scenario.days_max * DAY_MS:
        return
    if last_hour_ms > ledger.now_ms:
        await restart(scenario, until_ms=last_hour_ms)
    await scenario.advance_to(ledger.now_ms + 2 * HOUR_MS)
    start_ms, _ = ledger.bounds("month", ledger.now_ms)
    if start_ms > scenario.start_ms and not scenario.has_moved_months:
        scenario.note("closed month")
        if (end_ms := (await scenario.checks.read_month("last"))[1]) != start_ms:
            raise Mismatch(f"a month's bill ends at {end_ms}, but its budgets at {start_ms}")


async def miss_a_price_and_an_end(scenario: Scenario) -> None:
    """Schedule a price before the end of a job or a window, and be down until after both."""
    rng, now_ms = scenario.rng, scenario.ledger.now_ms
    ends = [each.ends_ms for each in scenario.live]
    ends += [each.end_ms for each in scenario.reservations]
    if ends_ms := min((each for each in ends if each > now_ms + 1), default=0):
        price = scenario.edits.pick_price("cpu", "", rng.randint(now_ms + 1, ends_ms - 1))
        await prices.take(scenario, scenario.edits.set_one(price))
        await restart(scenario, until_ms=ends_ms + rng.randint(1, HOUR_MS))


async def snapshot_and_restart(scenario: Scenario) -> None:
    await scenario.submit("Admin/Snapshot", admin_pb2.SnapshotRequest())
    await restart(scenario)


async def restart(scenario: Scenario, until_ms: int = 0) -> None:
    rng, replica = scenario.rng, scenario.replica
    await replica.tick()  # An outage counts from the last entry.
    replica.saves_rollups = rng.happens(0.7)
    await replica.close()
    if until_ms or rng.happens(0.7):
        # The ledger changes the zone of budgets on time.
        zone_ms = scenario.ledger.next_zone_ms()
        scenario.skip_to(min(until_ms or scenario.pick_later_time(), zone_ms - 1))
    await replica.open()
    scenario.note("restart")
    await scenario.observe()


async def check_reports(scenario: Scenario) -> None:
    rng, now_ms = scenario.rng, scenario.ledger.now_ms
    from_ms = rng.choice(
        (scenario.ledger.bounds("day", now_ms)[0], rng.randint(scenario.start_ms, now_ms))
    )
    if from_ms < now_ms - 1:
        until_ms = rng.choice((0, rng.randint(from_ms + 1, now_ms - 1)))
        scenario.note("reports", (from_ms, until_ms))
        await scenario.checks.usage_report(from_ms, until_ms)
        await scenario.checks.cost_report(from_ms, until_ms, rng.choice((*AGENT_TYPES, "org")))
