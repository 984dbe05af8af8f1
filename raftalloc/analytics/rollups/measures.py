"""The measures that rollups keep, and the dimensions of each.

A *level*, such as allocated capacity, has a value at every instant, and a query returns its integral
in unit-ms. A *count* is added to by events, and a query returns its sum.
"""

from dataclasses import dataclass
from typing import Final

MINUTE_MS: Final = 60_000
HOUR_MS: Final = 60 * MINUTE_MS
DAY_MS: Final = 24 * HOUR_MS

KIND: Final = "kind"
POOL: Final = "pool"
NODE_CLASS: Final = "node_class"
GPU_MODEL: Final = "gpu_model"
AGENT_TYPE: Final = "agent_type"
TEAM: Final = "team"
CAUSE: Final = "cause"
PRIORITY: Final = "priority"
BLOCKER: Final = "blocker"
PROVIDER: Final = "provider"
MODEL: Final = "model"
BUCKET: Final = "bucket"
AGENT: Final = "agent"
WORKFLOW: Final = "workflow"
NODE: Final = "node"
DIMENSIONS: Final = (
    KIND, POOL, NODE_CLASS, AGENT_TYPE, TEAM, CAUSE, PRIORITY, BLOCKER, PROVIDER, BUCKET, AGENT, WORKFLOW, NODE,
    MODEL, GPU_MODEL,
)  # fmt: skip
WIDE_DIMENSIONS: Final = (AGENT, WORKFLOW, NODE)
"""Dimensions with many values. Each has its own table, so a query can use only one of them."""

PATH: Final = "path"
"""Stored in place of `agent_type` and `team`: the quota and its ancestors at the time, root first."""
PRICE_CLASS: Final = "price_class"
"""Internal: the stored value of `node_class`, which includes the node's GPU models."""
HEIRS: Final = "heirs"
"""Internal: the child quotas that share the cost of a group's reservation."""
SHAPE: Final = "shape"
"""Internal: the (kind, node class, amount) parts of one holder, for billing by the costliest."""
SIZE: Final = "size"
"""Internal: the amount of a kind that one allocation requested."""
MEASURE: Final = "measure"
"""Internal: the name of the count that a span belongs to."""
NEED: Final = "need"
"""Internal: the encoded requirements of a blocked request."""
FLEET: Final = "fleet"
"""Internal: the cause in the fleet that the request met, whatever its `cause`."""
SHORT_POOL: Final = "short_pool"
"""Internal: the pool that would have to grow to remove that cause."""
ACCOUNT: Final = "account"
"""Internal: the amount of which a peak is taken."""
EPOCH: Final = "epoch"
"""Internal: the start of the capacity model. A rollback to 0.2.0 leaves its earlier levels open."""

OTHERS: Final = "(others)"
BUCKETS_PER_DOUBLING: Final = 8


@dataclass(frozen=True, slots=True, eq=False)
class Measure:
    """A stored measure. Its tables have all of `dimensions` and at most one of `wide`."""

    name: str
    is_level: bool
    dimensions: tuple[str, ...]
    wide: tuple[str, ...]


_SUPPLY: Final = (KIND, POOL, NODE_CLASS)
_OWNER: Final = (AGENT, WORKFLOW)


def _level(name: str, dimensions: tuple[str, ...], wide: tuple[str, ...] = _OWNER) -> Measure:
    return Measure(name, is_level=True, dimensions=dimensions, wide=wide)


def _count(name: str, dimensions: tuple[str, ...], wide: tuple[str, ...] = _OWNER) -> Measure:
    return Measure(name, is_level=False, dimensions=dimensions, wide=wide)


CAPACITY: Final = _level("capacity", _SUPPLY, (NODE,))
OUT_OF_SERVICE: Final = _level("out_of_service", _SUPPLY, (NODE,))
OVERDRAWN: Final = _level("overdrawn", _SUPPLY, (NODE,))
MEASURED: Final = _level("measured", _SUPPLY, (NODE,))
MEASURED_CAPACITY: Final = _level("measured_capacity", _SUPPLY, (NODE,))
ALLOCATED: Final = _level("allocated", (*_SUPPLY, PATH, CAUSE), WIDE_DIMENSIONS)
RESERVED: Final = _level("reserved", (*_SUPPLY, PATH, HEIRS), WIDE_DIMENSIONS)
ALLOCATIONS: Final = _level("allocations", (PATH, CAUSE, SHAPE))
RESERVATIONS: Final = _level("reservations", (PATH, HEIRS, SHAPE))
PENDING: Final = _level("pending", (KIND, POOL, PATH, PRIORITY))
WAITING: Final = _level("waiting", (POOL, PATH, PRIORITY, BLOCKER))
BLOCKED_DEMAND: Final = _level("blocked_demand", (POOL, PATH, BLOCKER))
GRANTS: Final = _count("grants", (POOL, PATH, PRIORITY, BUCKET))
GRANTED: Final = _count("granted", (KIND, POOL, PATH), ())
WAITED_MS: Final = _count("waited_ms", (POOL, PATH, PRIORITY))
BLOCKED: Final = _count("blocked", (POOL, PATH, BLOCKER))
THROTTLED_MS: Final = _count("throttled_ms", (PATH, BLOCKER), ())
REJECTIONS: Final = _count("rejections", (PATH, BLOCKER))
PREEMPTIONS: Final = _count("preemptions", (POOL, PATH))
LOST_WORK: Final = _count("lost_work", (*_SUPPLY, PATH))
API_USAGE: Final = _count("api_usage", (PROVIDER, KIND, PATH))
API_METERED: Final = _count("api_metered", (PROVIDER, KIND, PATH))
"""The part of `api_usage` whose bill is in `api_billed`: all of it from rules version 3."""
API_BILLED: Final = _count("api_billed", (PROVIDER, MODEL, KIND, PATH))
API_ESTIMATED: Final = _count("api_estimated", (PROVIDER, MODEL, KIND, PATH))
REPORTED_MS: Final = _count("reported_ms", (KIND, POOL, PATH, BUCKET))
REPORTED_REQUESTED: Final = _count("reported_requested", (*_SUPPLY, PATH))
REPORTED_USED: Final = _count("reported_used", (*_SUPPLY, PATH))
SIZE_MS: Final = _count("size_ms", (KIND, POOL, PATH, SIZE, BUCKET), ())
"""The time that use reports cover, by the amount that the holder needed."""
SIZE_USED: Final = _count("size_used", (KIND, POOL, PATH, SIZE, BUCKET), ())
"""The mean use multiplied by that time, by peak use."""
SPAN_RATE: Final = _count("span_rate", (*_SUPPLY, PATH, SIZE, MEASURE, BUCKET), ())
SPAN_DELAY: Final = _count("span_delay", SPAN_RATE.dimensions, ())
WITHDRAWALS: Final = _count("withdrawals", (POOL, PATH, BUCKET), ())
"""The requests that left the queue without a grant, by their wait."""
OPEN_WAITS: Final = "open_waits"
"""Not stored: the oldest pending request of each quota and pool, with its wait so far as `bucket`."""

_BLOCKED: Final = (EPOCH, PATH, POOL, SHORT_POOL, BLOCKER, CAUSE, FLEET, NEED, BUCKET)
_SERIES: Final = (EPOCH, ACCOUNT, KIND, POOL, MODEL)
UNMET: Final = _level("unmet", _BLOCKED, ())
REFUSED: Final = _count("refused", _BLOCKED, ())
PEAK: Final = _count("peak", _SERIES, ())
PLATEAU: Final = _level("plateau", _SERIES, ())
_CAPACITY_MODEL: Final = (UNMET, REFUSED, PEAK, PLATEAU)
"""Internal. The first two are `waiting` and `rejections` by their cause at the time."""

MEASURES: Final = {
    measure.name: measure
    for measure in (
        CAPACITY, OUT_OF_SERVICE, OVERDRAWN, MEASURED, MEASURED_CAPACITY, ALLOCATED, RESERVED, ALLOCATIONS,
        RESERVATIONS, PENDING, WAITING, BLOCKED_DEMAND, GRANTS, GRANTED, WAITED_MS, BLOCKED, THROTTLED_MS,
        REJECTIONS, PREEMPTIONS, LOST_WORK, API_USAGE, REPORTED_MS, REPORTED_REQUESTED, REPORTED_USED,
        API_METERED, API_BILLED, API_ESTIMATED,
    )
}  # fmt: skip

IDLE: Final = "idle"
IDLE_TERMS: Final = (
    (CAPACITY, 1), (OVERDRAWN, 1), (ALLOCATED, -1), (RESERVED, -1), (OUT_OF_SERVICE, -1),
)  # fmt: skip
"""Idle capacity is not stored. It is this signed sum, which saves a row for every grant."""
MEASURE_NAMES: Final = (*MEASURES, IDLE)
"""The measures of the public API. The others serve the analyses."""
MEASURES.update(
    {
        each.name: each
        for each in (SIZE_MS, SIZE_USED, SPAN_RATE, SPAN_DELAY, WITHDRAWALS, *_CAPACITY_MODEL)
    }
)


def bucket_bound(value: int) -> int:
    """Round a non-negative value up to its histogram bucket's upper bound, by less than 12.5%."""
    step = 1 << max(0, value.bit_length() - BUCKETS_PER_DOUBLING.bit_length())
    return -(-value // step) * step
