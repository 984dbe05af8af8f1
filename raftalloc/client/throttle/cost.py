"""Arithmetic on costs. Functions that run for every call are unrolled for speed."""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import throttle_pb2
from raftalloc.client.model.rate_limits import DIMENSIONS, check_count
from raftalloc.values.rates import COUNT_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable

Cost = tuple[int, ...]
"""One amount for each of `DIMENSIONS`."""

ZERO: Final[Cost] = (0, 0, 0, 0)
LARGEST: Final[Cost] = (COUNT_MAX,) * 4


def check_cost(requests: int, tokens: int, input_tokens: int, output_tokens: int) -> Cost:
    """Return a valid cost, or raise `InvalidRequest`."""
    cost = (requests, tokens, input_tokens, output_tokens)
    if (
        type(requests) is type(tokens) is type(input_tokens) is type(output_tokens) is int
        and requests
        and 0 <= requests | tokens | input_tokens | output_tokens <= COUNT_MAX
    ):
        return cost
    return tuple(map(check_count, cost, DIMENSIONS, (1, 0, 0, 0)))


def fits(cost: Cost, bound: Cost) -> bool:
    return (
        cost[0] <= bound[0] and cost[1] <= bound[1] and cost[2] <= bound[2] and cost[3] <= bound[3]
    )


def add(a: Cost, b: Cost) -> Cost:
    return (a[0] + b[0], a[1] + b[1], a[2] + b[2], a[3] + b[3])


def subtract(a: Cost, b: Cost) -> Cost:
    return (a[0] - b[0], a[1] - b[1], a[2] - b[2], a[3] - b[3])


def total(costs: Iterable[Cost]) -> Cost:
    return tuple(map(sum, zip(ZERO, *costs, strict=True)))


def minimum(a: Cost, b: Cost) -> Cost:
    return tuple(map(min, a, b))


def maximum(a: Cost, b: Cost) -> Cost:
    return tuple(map(max, a, b))


def cap_tokens(cost: Cost, bound: Cost) -> Cost:
    """Lower every amount except the requests to `bound`."""
    return (cost[0], *minimum(cost, bound)[1:])


def excess(a: Cost, b: Cost) -> Cost:
    """Return the amount by which `a` exceeds `b` in each dimension, or 0."""
    return maximum(subtract(a, b), ZERO)


def to_proto(cost: Cost) -> throttle_pb2.Cost:
    return throttle_pb2.Cost(**dict(zip(DIMENSIONS, cost, strict=True)))


def from_proto(message: throttle_pb2.Cost) -> Cost:
    return tuple(getattr(message, dimension) for dimension in DIMENSIONS)
