"""Steps that make LLM calls, and that change their rate limit meanwhile."""

from typing import TYPE_CHECKING, NamedTuple

from raftalloc.api.v1 import throttle_pb2
from tools.money.edits import MODELS
from tools.money.prices import INPUT, TOKENS
from tools.money.routes import PROVIDER
from tools.money.scenario import AGENT_TYPES

if TYPE_CHECKING:
    from tools.money.scenario import Scenario
    from tools.simulation.rng import RandomSource

CARRIED_NANOS = dict(zip(TOKENS, (3_100, 7_300, 290, 4_100, 5_900), strict=True))
"""The cost per token that calls report. It differs from every flat list price, as a higher tier does."""
HOLD_MS = 60_000


class Call(NamedTuple):
    """A call, which `has_cost` if it reports its own list price."""

    agent_type: str
    model: str
    counts: dict[str, int]
    has_cost: bool

    @property
    def caller(self) -> throttle_pb2.ThrottleCaller:
        agent_id = f"{self.agent_type}_1"
        return throttle_pb2.ThrottleCaller(
            name=PROVIDER, agent_id=agent_id, agent_type=self.agent_type, model=self.model
        )

    @property
    def estimate(self) -> dict[str, int]:
        return {"requests": 1, INPUT: self.counts[INPUT]}


def pick_call(rng: RandomSource) -> Call:
    counts = {name: rng.randint(1, 300_000) for name in TOKENS if rng.happens(0.6)}
    counts |= {"requests": 1, INPUT: rng.randint(1, 100_000)}
    return Call(rng.choice(AGENT_TYPES), rng.choice(MODELS), counts, has_cost=rng.happens(0.5))


def _record(scenario: Scenario, call: Call) -> dict[str, int]:
    """Add a call to the ledger, and return its bill. Its cost leaves out the tokens with an own price."""
    ledger, counts = scenario.ledger, call.counts
    own = ledger.prices.of_model(call.model, ledger.now_ms).own
    carried = tuple(name for name in TOKENS if call.has_cost and name in counts and name not in own)
    nanos = sum(CARRIED_NANOS[name] * counts[name] for name in carried)
    ledger.add_call(call.agent_type, call.model, counts, carried, nanos)
    scenario.note("call with its cost" if carried else "call without its cost")
    usage = {"costed_" * (name in carried) + name: count for name, count in counts.items()}
    return usage | {"cost_nanos": nanos}


async def _acquire(scenario: Scenario, call: Call, hold_ms: int = HOLD_MS) -> str:
    """Return the ID of a permit, or nothing if the call was not admitted."""
    request = throttle_pb2.AcquireRequest(caller=call.caller, cost=call.estimate, hold_ms=hold_ms)
    permit = await scenario.submit("Throttle/Acquire", request)
    return permit.permit_id if permit and permit.granted else ""


async def _settle(scenario: Scenario, call: Call, permit_id: str) -> None:
    report = throttle_pb2.SettleRequest(
        name=PROVIDER,
        permit_id=permit_id,
        caller=call.caller,
        used=call.estimate,
        usage=_record(scenario, call),
    )
    await scenario.submit("Throttle/Settle", report)


async def make(scenario: Scenario, call: Call) -> bool:
    """Make a call, and return whether it was admitted."""
    if permit_id := await _acquire(scenario, call, scenario.rng.choice((0, HOLD_MS))):
        await _settle(scenario, call, permit_id)
    return bool(permit_id)


async def acquire_and_settle(scenario: Scenario) -> None:
    await make(scenario, pick_call(scenario.rng))


async def acquire_without_hold(scenario: Scenario) -> None:
    """Make a call that is never settled, so that its estimate stands."""
    call = pick_call(scenario.rng)
    call = call._replace(counts=call.estimate, has_cost=False)
    if await _acquire(scenario, call, hold_ms=0):
        _record(scenario, call)
        await scenario.advance_to(scenario.ledger.now_ms + HOLD_MS)


async def draw(scenario: Scenario) -> None:
    """Draw for a call and report it, as the Python client does."""
    call = pick_call(scenario.rng)
    holder = {"caller": call.caller, "holder": scenario.rng.token(8).hex()}
    request = throttle_pb2.DrawRequest(
        sequence=1, need=call.estimate, billing={"need": call.estimate}, **holder
    )
    response = await scenario.submit("Throttle/Draw", request)
    if response and response.granted.requests:
        billing = throttle_pb2.MeterReading(reported=_record(scenario, call))
        report = throttle_pb2.DrawRequest(
            sequence=2, used_total=call.estimate, billing=billing, **holder
        )
        await scenario.submit("Throttle/Draw", report)


async def set_limit(scenario: Scenario) -> None:
    limit = throttle_pb2.RateLimit(name=PROVIDER)
    limit.rates.add(dimension="requests", amount=10**6, period_ms=60_000)
    await scenario.submit("Throttle/SetLimit", throttle_pb2.SetLimitRequest(limit=limit))


async def edit_limit_during_call(scenario: Scenario) -> None:
    call = pick_call(scenario.rng)
    if permit_id := await _acquire(scenario, call):
        patch = throttle_pb2.LimitPatch(name=PROVIDER)
        patch.rates.add(dimension=INPUT, amount=10**9, period_ms=60_000)
        await scenario.submit("Throttle/EditLimit", throttle_pb2.EditLimitRequest(patch=patch))
        await _settle(scenario, call, permit_id)


async def delete_limit_during_call(scenario: Scenario) -> None:
    call = pick_call(scenario.rng)
    if permit_id := await _acquire(scenario, call):
        deletion = throttle_pb2.DeleteLimitRequest(name=PROVIDER)
        await scenario.submit("Throttle/DeleteLimit", deletion)
        await _settle(scenario, call, permit_id)
        await set_limit(scenario)
