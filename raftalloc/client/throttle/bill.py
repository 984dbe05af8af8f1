"""Bills packed into one integer, with a 64-bit lane for each of `BILL_FIELDS`.

Every call adds and compares bills, and this takes one operation for all dimensions. A lane
that a subtraction makes negative has its top bit set.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import throttle_pb2
from raftalloc.client.model.rate_limits import BILL_FIELDS
from raftalloc.client.throttle.pricing.billable import Counts
from raftalloc.client.throttle.pricing.calls import PricedUsage, counts_of
from raftalloc.client.throttle.usage import BilledElsewhere, TokenUsage
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.client.throttle.cost import Cost

Bill = int

LANE: Final = (1 << 64) - 1
"""The mask of the first lane, which counts requests."""
_SHIFTS: Final = range(0, 64 * len(BILL_FIELDS), 64)
_NAMED_SHIFTS: Final = tuple(zip(BILL_FIELDS, _SHIFTS, strict=True))
SIGNS: Final = sum(1 << 63 << shift for shift in _SHIFTS)
_INPUT_SHIFT: Final = _SHIFTS[BILL_FIELDS.index("input_tokens")]
_OUTPUT_SHIFT: Final = _SHIFTS[BILL_FIELDS.index("output_tokens")]
_UNSPLIT_SHIFT: Final = _SHIFTS[BILL_FIELDS.index("tokens")]
_CACHE_READ_SHIFT: Final = _SHIFTS[BILL_FIELDS.index("cache_read_tokens")]
_CACHE_WRITE_SHIFT: Final = _SHIFTS[BILL_FIELDS.index("cache_write_tokens")]
_CACHE_WRITE_1H_SHIFT: Final = _SHIFTS[BILL_FIELDS.index("cache_write_1h_tokens")]
_PLAIN_SHIFTS: Final = [_SHIFTS[BILL_FIELDS.index(f"{kind}_tokens")] for kind in Counts._fields]
_COSTED_SHIFTS: Final = [
    _SHIFTS[BILL_FIELDS.index(f"costed_{kind}_tokens")] for kind in Counts._fields
]
PLAIN_MAX: Final = (1 << min(_COSTED_SHIFTS)) - 1
"""Any larger bill carries a cost."""
_NANOS_SHIFT: Final = _SHIFTS[BILL_FIELDS.index("cost_nanos")]
UNSPLIT: Final = LANE << _UNSPLIT_SHIFT
_SPLIT_TOKENS: Final = ~(LANE | UNSPLIT)
_COUNTS: Final = (1 << _NANOS_SHIFT) - 1
_NANOS_PER_MICRO: Final = 1_000


def pack(counts: Iterable[int]) -> Bill:
    return sum([count << shift for count, shift in zip(counts, _SHIFTS, strict=True) if count])


def unpack(bill: Bill) -> list[int]:
    return [bill >> shift & LANE for shift in _SHIFTS]


def of_cost(cost: Cost) -> Bill:
    """Convert a limiter's cost, whose `tokens` include its input and output."""
    requests, tokens, inputs, outputs = cost
    if inputs or outputs:
        unsplit = max(0, tokens - inputs - outputs)
        return (
            requests | inputs << _INPUT_SHIFT | outputs << _OUTPUT_SHIFT | unsplit << _UNSPLIT_SHIFT
        )
    return requests | tokens << _UNSPLIT_SHIFT


def of_usage(requests: int, usage: object) -> Bill:
    """Pack a call's usage. Its cost is left out unless it has been priced."""
    if type(usage) is not TokenUsage:
        if isinstance(usage, PricedUsage):
            costed = _place(counts_of(usage).less(usage.own), _COSTED_SHIFTS)
            nanos = (usage.cost_nanos or 0) << _NANOS_SHIFT
            return requests | _place(usage.own, _PLAIN_SHIFTS) | costed | nanos
        if isinstance(usage, BilledElsewhere):
            return 0
        if not isinstance(usage, TokenUsage):
            raise InvalidRequest(
                "usage", "is not a TokenUsage", "e.g. TokenUsage(input=900, output=40)"
            )
    return (
        requests
        | usage.input << _INPUT_SHIFT
        | usage.output << _OUTPUT_SHIFT
        | usage.cache_read << _CACHE_READ_SHIFT
        | usage.cache_write << _CACHE_WRITE_SHIFT
        | usage.cache_write_1h << _CACHE_WRITE_1H_SHIFT
    )


def _place(counts: Counts, shifts: list[int]) -> Bill:
    return sum([count << shift for count, shift in zip(counts, shifts, strict=True) if count])


def split_tokens(bill: Bill) -> Counts:
    """Return the tokens whose kind is known, whether or not they carry a cost."""
    pairs = zip(_PLAIN_SHIFTS, _COSTED_SHIFTS, strict=True)
    return Counts(*((bill >> plain & LANE) + (bill >> costed & LANE) for plain, costed in pairs))


def without_cost(bill: Bill) -> Bill:
    return bill & (LANE | UNSPLIT) | _place(split_tokens(bill), _PLAIN_SHIFTS)


def of_counts(
    estimate: Bill, tokens: int | None, inputs: int | None, outputs: int | None
) -> tuple[Bill, bool]:
    """Complete the counts of a settlement from its estimate. Return whether any of it was needed."""
    requests = estimate & LANE
    if (inputs is not None and outputs is not None) or (
        tokens is not None and not estimate & _SPLIT_TOKENS
    ):
        return of_cost((requests, tokens or 0, inputs or 0, outputs or 0)), False
    _, guessed_inputs, guessed_outputs, unsplit, *cached = unpack(estimate)
    if tokens is not None:
        is_guess = tokens > 0 and inputs is outputs is None
        if inputs is None:
            inputs = min(guessed_inputs, tokens) if outputs is None else max(0, tokens - outputs)
        return of_cost((requests, 0, inputs, max(outputs or 0, tokens - inputs))), is_guess
    known = (inputs or 0) + (outputs or 0)
    parts = (
        guessed_inputs if inputs is None else inputs,
        guessed_outputs if outputs is None else outputs,
    )
    bill = pack((requests, *parts, max(0, unsplit - known), *cached))
    return bill, count_tokens(bill) > known


def count_tokens(bill: Bill) -> int:
    return ((bill & _COUNTS) >> 64) % LANE  # 2^64 is 1 modulo `LANE`, so this sums the lanes.


def has_cost(bill: Bill) -> bool:
    return bill > PLAIN_MAX


def weigh(bill: Bill, weights: throttle_pb2.Bill) -> int:
    """Return what a bill spends of the budget that has these weights."""
    total = 0
    for name, shift in _NAMED_SHIFTS:  # Every call is weighed, and most lanes are empty.
        if count := bill >> shift & LANE:
            total += count * getattr(weights, name)
    return total


def count_margin(bill: Bill) -> int:
    """Measure a bill in the unit of `BudgetGrant.margin`."""
    return count_tokens(bill) + (bill >> _NANOS_SHIFT) // _NANOS_PER_MICRO


def fits(bill: Bill, bound: Bill) -> bool:
    return not (bound - bill) & SIGNS


def excess(a: Bill, b: Bill) -> Bill:
    """Return the amount by which `a` exceeds `b` in each dimension, or 0."""
    if fits(b, a):
        return a - b
    return pack(max(0, x - y) for x, y in zip(unpack(a), unpack(b), strict=True))


def scale(bill: Bill, requests: int) -> Bill:
    """Return the bill of `requests` calls that are like the mean of those in `bill`, rounded up."""
    calls = bill & LANE
    return (
        pack(-(-count * requests // calls) for count in unpack(bill)) if calls and requests else 0
    )


def to_proto(bill: Bill, largest: int = 1 << 62) -> throttle_pb2.Bill | None:
    if not bill:
        return None
    *counts, nanos = unpack(bill)
    fields = zip(BILL_FIELDS, counts, strict=False)
    return throttle_pb2.Bill(
        **{name: min(count, largest) for name, count in fields if count},
        cost_nanos=min(nanos, largest * _NANOS_PER_MICRO, 1 << 62),
    )


def from_proto(message: throttle_pb2.Bill) -> Bill:
    return pack(getattr(message, name) for name in BILL_FIELDS)
