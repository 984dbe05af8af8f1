"""Steps that edit the prices, and check what the edit has changed."""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import analytics_pb2
from raftalloc.errors import ConfigError, InvalidRequest, Rejected
from tools.money.checks import Mismatch, compare_bills
from tools.money.ledger import HOUR_MS
from tools.money.prices import CACHE_WRITE, INPUT, OUTPUT, TOKENS, Edit, Refused
from tools.money.routes import CommandFailed
from tools.money.steps import calls

if TYPE_CHECKING:
    from tools.money.edits import Step
    from tools.money.scenario import Scenario


async def set_first(scenario: Scenario) -> None:
    await take(scenario, scenario.edits.first())


async def edit(scenario: Scenario) -> None:
    await take(scenario, scenario.edits.draw())


async def _read(scenario: Scenario) -> analytics_pb2.GetPricesResponse:
    response = await scenario.replica.call("Analytics/GetPrices", analytics_pb2.GetPricesRequest())
    assert isinstance(response, analytics_pb2.GetPricesResponse)
    return response


async def take(scenario: Scenario, step: Step) -> None:
    """Send an edit, and check that only a past date changes an earlier bill."""
    ledger, checks = scenario.ledger, scenario.checks
    await scenario.replica.tick()
    until_ms = ledger.now_ms - 1  # A period that ends now would take in later calls.
    stored = await _read(scenario)
    # Usage of the present millisecond keeps its price.
    if not ledger.now_ms < stored.now_ms <= ledger.now_ms + 2:
        raise Mismatch(f"an edit at {ledger.now_ms} would apply from {stored.now_ms}")
    is_correction = ledger.prices.has_past_date(step.edit, stored.now_ms)
    month = ledger.closed_month()
    bills = None
    if ledger.prices.entries and not is_correction:
        bills = await checks.read_bills(until_ms, month)
    scenario.note("correction" if is_correction else "edit")
    if not await _send(scenario, step, stored):
        return
    scenario.has_moved_months |= is_correction and bool(step.edit.zone)
    await scenario.observe()
    await scenario.advance_to(stored.now_ms + 1)
    checks.price_list(await _read(scenario))
    if step.is_file:
        await _send(scenario, step._replace(edit=Edit(), is_export=True), await _read(scenario))
    if bills:
        compare_bills(bills, await checks.read_bills(until_ms, month))
    else:
        checks.skip_growth()


async def _send(scenario: Scenario, step: Step, stored: analytics_pb2.GetPricesResponse) -> bool:
    """Give an edit to the cluster and the ledger. Return False if both refuse it."""
    try:
        expected = scenario.ledger.prices.edited(step.edit, stored.now_ms)
    except Refused as refusal:
        try:
            await step.send()
        except CommandFailed, ConfigError, InvalidRequest, Rejected:
            if (await _read(scenario)).digest != stored.digest:
                raise Mismatch("a refused edit changed the prices") from None
            scenario.note("refused edit", refusal)
            return False
        raise Mismatch(f"an edit was accepted, although {refusal}") from None
    has_changes = await step.send()
    if step.is_export and (has_changes or (await _read(scenario)).digest != stored.digest):
        raise Mismatch("an export, or a file that was applied already, made a change")
    scenario.ledger.set_prices(expected)
    return True


async def price_something_else(scenario: Scenario) -> None:
    """Make one call before and after a price is added for something that it does not use."""
    rng, ledger = scenario.rng, scenario.ledger
    await scenario.advance_to(ledger.now_ms + 1)
    first_ms = ledger.now_ms
    call = calls.pick_call(rng)
    name = rng.choice((*TOKENS[1:], "other model"))
    key = name, rng.choice(("", call.model, call.model))
    if name == "other model":
        key = rng.choice(TOKENS), "large" if call.model == "small" else "small"
    # A missing price follows that of input, output or a shorter cache write, which the call then uses.
    for unused in {OUTPUT: TOKENS[1:], CACHE_WRITE: TOKENS[3:]}.get(name, (name,)):
        call.counts.pop(unused, None)
    if name == OUTPUT and INPUT not in ledger.prices.of_model(call.model, first_ms).stated:
        return
    if any(0 < each.effective_ms - first_ms < 10 for each in ledger.prices.entries):
        return
    if not await calls.make(scenario, call):
        return
    await scenario.advance_to(first_ms + 1)
    cost = await scenario.checks.read_call_cost(first_ms)
    price = scenario.edits.pick_price(*key, rng.choice((0, first_ms - rng.randrange(HOUR_MS))))
    await take(scenario, scenario.edits.set_one(price))
    times = [first_ms, ledger.now_ms] if await calls.make(scenario, call) else [first_ms]
    await scenario.advance_to(ledger.now_ms + 1)
    for at_ms in times:
        if (found := await scenario.checks.read_call_cost(at_ms)) != cost:
            raise Mismatch(f"{price} changed a call from {cost} to {found}")
    scenario.note("unused price")
