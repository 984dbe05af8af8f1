"""Bounds and choices of cluster settings, shared by the API, the clients and the set-up file.

An exported file must load again, so none of these may accept less than another. Bounds are
inclusive, and in the units of the API. Those of quotas are in `api/quota_fields.py`.
"""

from enum import StrEnum
from typing import Final, NamedTuple

from raftalloc.core.model.quantities import DURATION_MS_MAX


class Bounds(NamedTuple):
    """The lowest and highest value of an integer setting."""

    low: int
    high: int


QUEUE_BOUNDS: Final = {
    "ageing_ms": Bounds(0, DURATION_MS_MAX),
    "backfill_depth": Bounds(1, 256),  # The scheduler keeps at most this many planned starts.
    "grace_ms": Bounds(0, DURATION_MS_MAX),
    "min_run_ms": Bounds(0, DURATION_MS_MAX),
    "preemptions_per_hour": Bounds(0, 1_000_000),
    "half_life_ms": Bounds(0, DURATION_MS_MAX),
    "past_weight": Bounds(0, 100_000),  # In thousandths: up to 100 times the current usage.
    "cpu_threshold": Bounds(0, 100),
    "memory_threshold": Bounds(0, 100),
    "lost_timeout_ms": Bounds(0, DURATION_MS_MAX),
}
HALF_LIFE_MS_MIN: Final = 600_000
"""The shortest half-life other than 0, which turns decay off."""

POOL_NODES_MAX: Final = 10_000
"""Largest maximum size of an elastic pool."""
POOL_PREFERENCE_MAX: Final = 100
PRINCIPAL_LIMIT_MAX: Final = 1 << 30
WHAT_IF_STEPS_MAX: Final = 1_000


class Order(StrEnum):
    """Order in which pending requests are scheduled."""

    FIFO = "fifo"
    PRIORITY = "priority"
    FAIR_SHARE = "fair_share"
    PRIORITY_WITH_FAIRSHARE = "priority_with_fairshare"
    FAIR_TREE = "fair_tree"
    PRIORITY_WITH_FAIR_TREE = "priority_with_fair_tree"


class Backfill(StrEnum):
    """Rule for starting later requests ahead of a blocked one."""

    GREEDY = "greedy"
    EASY = "easy"
    CONSERVATIVE = "conservative"
    NONE = "none"


class Preemption(StrEnum):
    """Priority preemption mode."""

    NONE = "none"
    LOWER_PRIORITY = "lower_priority"


class Reclaim(StrEnum):
    """Rule for reclaiming capacity from quotas above their nominal quota."""

    NONE = "none"
    OWN = "own"
    FAIR = "fair"


class Reset(StrEnum):
    """Schedule for resetting historical usage."""

    NONE = "none"
    DAILY = "daily"
    WEEKLY = "weekly"
    MONTHLY = "monthly"


def choice_names(choices: type[StrEnum]) -> tuple[str, ...]:
    return tuple(choice.value for choice in choices)
