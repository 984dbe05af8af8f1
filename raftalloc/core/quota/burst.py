"""Let high-priority requests exceed a quota's limits for a bounded time.

`burst` is the raised limit, in thousandths of the normal one, and `burst_ms` is the maximum
duration. Burst time drains while usage is above a limit and refills at the same rate afterwards.
Once it is exhausted, grants above the limit stop and the quota's grace period starts (see
`preemption.over_quota`). From rules 3, exhausted burst time must refill completely before it is used.

Only new allocations can burst. Reservations, resizes and, from rules 6, extensions must stay within
the normal limits.
"""

from collections.abc import Iterator

from raftalloc.core.model.quotas.quota_spec import NO_QUOTA_SPEC, QuotaBurst
from raftalloc.core.state.quotas.tree import NO_LIMIT
from raftalloc.core.state.root import State

ONE = 1000


def effective_limit(state: State, row: int, column: int) -> int:
    """Return the limit, raised if a burst is in progress."""
    limit = state.quotas.limit.item(row, column)
    burst = state.quotas.bursts.get(row)
    if limit == NO_LIMIT or burst is None or burst.until_ms <= state.now_ms:
        return limit
    return _burst_limit(state, row, limit)


def allows(state: State, priority: int, row: int, column: int, charged: int) -> bool:
    """Return whether a request of this priority may burst to a total usage of `charged`."""
    limit = state.quotas.limit.item(row, column)
    ceiling = max_limit(state, priority, row, column)
    return ceiling > limit and charged <= ceiling and burst_remaining_ms(state, row) > 0


def max_limit(state: State, priority: int, row: int, column: int) -> int:
    """Return the limit for this priority, assuming that burst time remains."""
    spec = state.quotas.specs.get(row, NO_QUOTA_SPEC)
    limit = state.quotas.limit.item(row, column)
    eligible = spec.burst_ms > 0 and priority >= spec.burst_priority
    return _burst_limit(state, row, limit) if eligible and limit != NO_LIMIT else limit


def _burst_limit(state: State, row: int, limit: int) -> int:
    return limit * max(ONE, state.quotas.specs.get(row, NO_QUOTA_SPEC).burst) // ONE


def burst_remaining_ms(state: State, row: int) -> int:
    """Return how much longer the quota may exceed its limits."""
    total_ms = state.quotas.specs.get(row, NO_QUOTA_SPEC).burst_ms
    burst = state.quotas.bursts.get(row)
    if burst is None:
        return total_ms
    if burst.spent:
        return 0
    if burst.until_ms:
        return max(0, min(burst.until_ms - state.now_ms, total_ms))
    return max(0, total_ms - max(0, burst.full_ms - state.now_ms))


def refilled_since(state: State, since_ms: int) -> list[int]:
    """Return the quotas whose burst time has risen from zero by the clock alone."""
    specs = state.quotas.specs
    return [
        row
        for row, burst in state.quotas.bursts.items()
        if since_ms <= burst.full_ms - specs.get(row, NO_QUOTA_SPEC).burst_ms < state.now_ms
    ]


def update_bursts(state: State) -> Iterator[QuotaBurst]:
    """Emit events for bursts that have started or finished."""
    quotas = state.quotas
    for row in sorted({**quotas.burstable, **quotas.bursts}):  # Same order after a restore.
        name = quotas.names[row]
        burst = quotas.bursts.get(row)
        over_limit = any(
            quotas.charged(row, column) > limit
            for column, limit in quotas.effective_limits(row).items()
        )
        is_open = burst is not None and not burst.full_ms
        if over_limit and not is_open and burst_remaining_ms(state, row) > 0:
            yield QuotaBurst(name, until_ms=state.now_ms + burst_remaining_ms(state, row))
        elif is_open and not over_limit:
            total_ms = quotas.specs.get(row, NO_QUOTA_SPEC).burst_ms
            spent_ms = total_ms - burst_remaining_ms(state, row)
            is_locked = state.rules.full_burst_refill and 0 < spent_ms == total_ms
            yield QuotaBurst(name, spent=is_locked, full_ms=spent_ms and state.now_ms + spent_ms)


def on_deadline(state: State, name: str) -> QuotaBurst:
    """Mark burst time as exhausted, or as refilled so that pending requests are retried."""
    burst = state.quotas.bursts[state.quotas.row(name)]
    return QuotaBurst(name, spent=burst.until_ms > 0)
