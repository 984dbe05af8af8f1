"""Let high-priority requests exceed a quota's limits for a bounded time.

`burst` is the raised limit, in thousandths of the normal one, and `burst_ms` is the maximum
duration. Burst time drains while usage is above a limit and refills at the same rate afterwards.
Once it is exhausted, grants above the limit stop and the quota's grace period starts (see
`preemption.over_quota`).

Only new allocations can burst. Reservations and resizes must stay within the normal limits.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftalloc.core.model.quota_spec import NO_ALLOWANCE, QuotaBurst
from raftalloc.core.state.quotas import NO_LIMIT
from raftalloc.core.state.root import State

ONE = 1000


def limit_of(state: State, row: int, column: int) -> int:
    """Return the limit, raised if a burst is in progress."""
    limit = state.quotas.limit.item(row, column)
    burst = state.quotas.bursts.get(row)
    if limit == NO_LIMIT or burst is None or burst.until_ms <= state.now_ms:
        return limit
    return _raised(state, row, limit)


def allows(state: State, priority: int, row: int, column: int, charged: int) -> bool:
    """Return whether a request of this priority may burst to a total usage of `charged`."""
    limit = state.quotas.limit.item(row, column)
    most = most_of(state, priority, row, column)
    return most > limit and charged <= most and left_ms(state, row) > 0


def most_of(state: State, priority: int, row: int, column: int) -> int:
    """Return the limit for this priority, assuming that burst time remains."""
    allowance = state.quotas.allowances.get(row, NO_ALLOWANCE)
    limit = state.quotas.limit.item(row, column)
    may = allowance.burst_ms > 0 and priority >= allowance.burst_priority
    return _raised(state, row, limit) if may and limit != NO_LIMIT else limit


def _raised(state: State, row: int, limit: int) -> int:
    return limit * max(ONE, state.quotas.allowances.get(row, NO_ALLOWANCE).burst) // ONE


def left_ms(state: State, row: int) -> int:
    """Return how much longer the quota may exceed its limits."""
    whole_ms = state.quotas.allowances.get(row, NO_ALLOWANCE).burst_ms
    burst = state.quotas.bursts.get(row)
    if burst is None:
        return whole_ms
    if burst.spent:
        return 0
    if burst.until_ms:
        return max(0, min(burst.until_ms - state.now_ms, whole_ms))
    return max(0, whole_ms - max(0, burst.full_ms - state.now_ms))


def check(state: State) -> Iterator[QuotaBurst]:
    """Emit events for bursts that have started or finished."""
    quotas = state.quotas
    for row in sorted({**quotas.bursting, **quotas.bursts}):  # Same order after a restore.
        name, burst = quotas.names[row], quotas.bursts.get(row)
        passes = any(
            quotas.taken(row, column) > limit for column, limit in quotas.limits_of(row).items()
        )
        is_open = burst is not None and (burst.until_ms > 0 or burst.spent)
        if passes and not is_open and left_ms(state, row) > 0:
            yield QuotaBurst(name, until_ms=state.now_ms + left_ms(state, row))
        elif is_open and not passes:
            whole_ms = quotas.allowances.get(row, NO_ALLOWANCE).burst_ms
            gone_ms = whole_ms - left_ms(state, row)
            yield QuotaBurst(name, full_ms=state.now_ms + gone_ms if gone_ms else 0)


def fall_due(state: State, name: str) -> QuotaBurst:
    """Mark burst time as exhausted, or as refilled so that pending requests are retried."""
    burst = state.quotas.bursts[state.quotas.row(name)]
    return QuotaBurst(name, spent=burst.until_ms > 0)
