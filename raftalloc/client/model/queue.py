"""Queue settings of the Python API and their protobuf conversions."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Self

from raftalloc.api.v1 import queue_pb2
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import parse_keyword
from raftalloc.values.numbers import check_integer, parse_thousandths
from raftalloc.values.settings import (
    QUEUE_BOUNDS,
    Backfill,
    Order,
    Preemption,
    Reclaim,
    Reset,
    choice_names,
)
from raftalloc.values.text import quote
from raftalloc.values.times import Duration, to_duration_ms

if TYPE_CHECKING:
    from enum import StrEnum

    from raftalloc.values.quantities import Amount

WEIGHT_MAX: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class QueueSettings:
    """Scheduling settings for pending requests. See docs/concepts/scheduling.md.

    Attributes:
        order: "fifo", "priority", "fair_share", "priority_with_fairshare", "fair_tree" or
            "priority_with_fair_tree".
        ageing: Seconds per priority class after which a starved request goes first; 0 disables ageing.
        backfill: "greedy", "easy", "conservative" or "none".
        backfill_depth: Number of queue buckets protected by conservative backfill, 1 to 256.
        preemption: "none" or "lower_priority".
        grace: Seconds between a preemption notice and the end of the allocation.
        min_run: Seconds an allocation must run before it can be preempted.
        preemptions_per_hour: Maximum victims per agent type per hour; 0 means unlimited.
        half_life: Half-life of historical usage, in seconds; 0 disables decay.
        reset: When historical usage is cleared: "none", "daily", "weekly" or "monthly".
        past_weight: Weight of historical usage in fair-share ordering.
        reclaim: Policy for reclaiming borrowed quota: "none", "own" or "fair".
        cpu_threshold: Measured CPU use, in percent, above which a node accepts only critical work;
            0 means off.
        memory_threshold: The same for memory.
        lost_timeout: Seconds after which the allocations on a lost node end; 0 means never.
    """

    order: str
    ageing: float
    backfill: str
    backfill_depth: int
    preemption: str
    grace: float
    min_run: float
    preemptions_per_hour: int
    half_life: float = 0
    reset: str = "none"
    past_weight: float = 0
    reclaim: str = "none"
    cpu_threshold: int = 0
    memory_threshold: int = 0
    lost_timeout: float = 0.0

    @classmethod
    def of(cls, message: queue_pb2.QueueSettings) -> Self:
        """Convert from the protobuf message."""
        return cls(
            order=_enum_name(Order, message.order),
            ageing=message.ageing_ms / 1000,
            backfill=_enum_name(Backfill, message.backfill),
            backfill_depth=message.backfill_depth,
            preemption=_enum_name(Preemption, message.preemption),
            grace=message.grace_ms / 1000,
            min_run=message.min_run_ms / 1000,
            preemptions_per_hour=message.preemptions_per_hour,
            half_life=message.half_life_ms / 1000,
            reset=_enum_name(Reset, message.reset),
            past_weight=message.past_weight / 1000,
            reclaim=_enum_name(Reclaim, message.reclaim),
            cpu_threshold=message.cpu_threshold,
            memory_threshold=message.memory_threshold,
            lost_timeout=message.lost_timeout_ms / 1000,
        )


def build_set_queue_request(
    *,
    order: str = "",
    ageing: Duration | None = None,
    backfill: str = "",
    backfill_depth: int | None = None,
    preemption: str = "",
    grace: Duration | None = None,
    min_run: Duration | None = None,
    preemptions_per_hour: int | None = None,
    half_life: Duration | None = None,
    reset: str = "",
    past_weight: Amount | None = None,
    reclaim: str = "",
    cpu_threshold: int | None = None,
    memory_threshold: int | None = None,
    lost_timeout: Duration | None = None,
) -> queue_pb2.SetQueueRequest:
    """Build a request that changes only the given settings, or raise `InvalidRequest`."""
    return queue_pb2.SetQueueRequest(
        order=_enum_value("order", order, Order),
        backfill=_enum_value("backfill", backfill, Backfill),
        preemption=_enum_value("preemption", preemption, Preemption),
        reclaim=_enum_value("reclaim", reclaim, Reclaim),
        backfill_depth=_check_count("backfill_depth", backfill_depth),
        preemptions_per_hour=_check_count("preemptions_per_hour", preemptions_per_hour),
        reset=_enum_value("reset", reset, Reset),
        past_weight=None if past_weight is None else parse_weight(past_weight, field="past_weight"),
        cpu_threshold=_check_threshold("cpu_threshold", cpu_threshold),
        memory_threshold=_check_threshold("memory_threshold", memory_threshold),
        ageing_ms=parse_optional_duration(ageing, field="ageing"),
        grace_ms=parse_optional_duration(grace, field="grace"),
        lost_timeout_ms=parse_optional_duration(lost_timeout, field="lost_timeout"),
        min_run_ms=parse_optional_duration(min_run, field="min_run"),
        half_life_ms=parse_optional_duration(half_life, field="half_life"),
    )


def parse_optional_duration(value: Duration | None, *, field: str) -> int | None:
    """Convert to milliseconds. None leaves the protobuf field unset."""
    return None if value is None else to_duration_ms(value, field=field)


def _check_count(field: str, count: int | None) -> int | None:
    return None if count is None else check_integer(count, field=field)


def _check_threshold(field: str, percent: int | None) -> int | None:
    if percent is None:
        return None
    low, high = QUEUE_BOUNDS[field]
    if isinstance(percent, bool) or percent not in range(low, high + 1):
        problem = f"{quote(percent)} is not a whole percentage"
        raise InvalidRequest(field, problem, "use 1 to 100, such as 80, or 0 to turn it off")
    return int(percent)


def choice_number(choice: StrEnum) -> int:
    """Return the protobuf value of a choice: that of `ORDER_FIFO` for `Order.FIFO`."""
    prefix = type(choice).__name__.upper()
    return int(getattr(queue_pb2.QueueSettings, f"{prefix}_{choice.name}"))


def _enum_value(field: str, name: str, choices: type[StrEnum]) -> Any:
    """Return the protobuf value for a name, or None for an empty name."""
    if not name:
        return None
    return choice_number(choices(parse_keyword(name, choice_names(choices), field=field)))


def _enum_name(choices: type[StrEnum], number: int) -> str:
    return next((choice.value for choice in choices if choice_number(choice) == number), "")


def parse_weight(weight: Amount, *, field: str = "weight") -> int:
    """Convert a weight to thousandths, or raise `InvalidRequest`.

    A quota weight of 0 means "leave unchanged".
    """
    return parse_thousandths(weight, field=field, maximum=WEIGHT_MAX)
