"""The usage that providers bill. The storage rules of `commands` and `events` apply.

A bill is a `Vector` over `BILLED_DIMENSIONS`. Unlike those of a rate limit's cost, they are
disjoint: `tokens` counts only the tokens that the caller did not split any further.

A call can also carry its own cost, `COST_NANOS`. Its tokens then go in the `COSTED` dimensions, so that
a sum of calls with and without a cost can still be priced either way.
"""

from dataclasses import dataclass
from typing import Final

from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quotas.periods import TOKENS

INPUT: Final = "input_tokens"
OUTPUT: Final = "output_tokens"
CACHE_READ: Final = "cache_read_tokens"
CACHE_WRITE: Final = "cache_write_tokens"
CACHE_WRITE_1H: Final = "cache_write_1h_tokens"
CACHE_DIMENSIONS: Final = (CACHE_READ, CACHE_WRITE, CACHE_WRITE_1H)
TOKEN_DIMENSIONS: Final = (INPUT, OUTPUT, TOKENS, *CACHE_DIMENSIONS)
BILLED_DIMENSIONS: Final = ("requests", *TOKEN_DIMENSIONS)
COSTED: Final = {f"costed_{name}": name for name in (INPUT, OUTPUT, *CACHE_DIMENSIONS)}
"""The dimensions for the tokens of calls that carry their cost, each with its plain dimension."""
COST_NANOS: Final = "cost_nanos"
UNMETERED_REQUESTS: Final = "unmetered_requests"
"""The dimension that counts the billed requests that reported no usage. It never has a price."""
COMMITTED: Final = "committed_"
"""Among estimates, the prefix of the dimensions for what settled calls may still cost. They are never billed."""
UNMETERED: Final = "unmetered"
"""In a cost report, the calls whose cost is unknown because they reported no usage."""

BUDGET_HELD: Final = "BUDGET_HELD"
"""The reason for granting nothing while the rest of a budget is held for other calls."""


def cost_to_bill(cost: Vector) -> Vector:
    """Convert a rate limit's cost, in which `tokens` includes the input and the output."""
    amounts = dict(cost)
    amounts[TOKENS] = amounts.get(TOKENS, 0) - amounts.get(INPUT, 0) - amounts.get(OUTPUT, 0)
    return tuple(sorted(pair for pair in amounts.items() if pair[1] > 0))


def committed_part(estimates: Vector) -> Vector:
    """Return the commitments among estimates, in the dimensions of a bill."""
    return tuple(
        (dimension.removeprefix(COMMITTED), count)
        for dimension, count in estimates
        if dimension.startswith(COMMITTED)
    )


@dataclass(frozen=True, slots=True)
class MeterReading:
    """See `MeterReading` in throttle.proto. `itemized` is false if the token request had none."""

    itemized: bool = False
    reported: Vector = ()
    estimated: Vector = ()
    confirmed_reported: Vector = ()
    confirmed_estimated: Vector = ()
    keep: Vector = ()
    need: Vector = ()
    want: Vector = ()
    least: Vector = ()
    start: Vector = ()
    accrued: Vector = ()


NO_READING: Final = MeterReading()


@dataclass(frozen=True, slots=True)
class CallsBilled:
    """A limiter or permit recorded billed usage, or changed the estimates that budgets hold for it.

    Attributes:
        name: The provider.
        holder: ID of the limiter or permit.
        principal: The holder's owner.
        model: The model, if the caller named one.
        agent: The calling agent.
        agent_type: The caller's agent type, or its allocation's quota.
        workflow: The caller's workflow, if any.
        allocated: Whether an allocation's rate has already paid for the requests.
        itemized: Whether the holder sends its own totals, apart from the rate limit's cost.
        sequence: Number of the draw, or 0 for a permit.
        reported: Usage added by this event that the provider reported.
        estimated: Usage added by this event that is an estimate. Dimensions that start with `committed_` are
            not billed: budgets keep them free for background calls.
        withdrawn: Earlier estimates that this event takes back.
        granted: Estimates added to the hold by this event.
        held: The resulting hold.
        margin: Tokens by which calls may exceed their estimates before the next draw.
        reported_total: The holder's cumulative reported usage.
        estimated_total: The holder's cumulative estimates.
        revocable: The estimates that the holder can still take back.
        estimated_ms: Time when the latest of them was added.
        accrued: The part of the hold to charge if the holder is lost. If empty, all of it.
        confirmed: Whether the limiter has shown that it knows these totals to be billed.
    """

    name: str
    holder: str
    principal: str
    model: str = ""
    agent: str = ""
    agent_type: str = ""
    workflow: str = ""
    allocated: bool = False
    itemized: bool = False
    sequence: int = 0
    reported: Vector = ()
    estimated: Vector = ()
    withdrawn: Vector = ()
    granted: Vector = ()
    held: Vector = ()
    margin: int = 0
    reported_total: Vector = ()
    estimated_total: Vector = ()
    revocable: Vector = ()
    estimated_ms: int = 0
    accrued: Vector = ()
    confirmed: bool = False
