"""Burst: a quota node may pass its limits for a while, by requests that are important enough.

`burst` says how far, in thousandths of each limit; `burst_ms` for how long at a time. The time runs while more is held
than a limit allows, and comes back as fast as it ran once that is over. When it is up, nothing more is granted beyond
the limits, and the node is overrun (`overruns`): its holders have their grace.

Allocations in progress are what counts: windows are booked, and allocations resized, within the limits.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftalloc.core.model.quota_spec import NO_ALLOWANCE, QuotaBurst
from raftalloc.core.state.quotas import NO_LIMIT
from raftalloc.core.state.root import State

ONE = 1000


def limit_of(state: State, row: int, column: int) -> int:
    """The limit as it is now, by what a burst that is open allows."""
    limit = state.quotas.limit.item(row, column)
    burst = state.quotas.bursts.get(row)
    if limit == NO_LIMIT or burst is None or burst.until_ms <= state.now_ms:
        return limit
    return _raised(state, row, limit)


def allows(state: State, priority: int, row: int, column: int, charged: int) -> bool:
    """Whether a request of this priority may take a node to so much, beyond its limit."""
    limit = state.quotas.limit.item(row, column)
    most = most_of(state, priority, row, column)
    return most > limit and charged <= most and left_ms(state, row) > 0


def most_of(state: State, priority: int, row: int, column: int) -> int:
    """What a request of this priority may take a node to while time is left for it; its limit, without a burst."""
    allowance = state.quotas.allowances.get(row, NO_ALLOWANCE)
    limit = state.quotas.limit.item(row, column)
    may = allowance.burst_ms > 0 and priority >= allowance.burst_priority
    return _raised(state, row, limit) if may and limit != NO_LIMIT else limit


def _raised(state: State, row: int, limit: int) -> int:
    return limit * max(ONE, state.quotas.allowances.get(row, NO_ALLOWANCE).burst) // ONE


def left_ms(state: State, row: int) -> int:
    """For how long the node may pass its limits from now on."""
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
    """Bursts that begin, and those that are over."""
    quotas = state.quotas
    for row in sorted({**quotas.bursting, **quotas.bursts}):  # as in a state that was read back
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
    """The time of a burst is up; or all of it is there again, and who waits for it may try."""
    burst = state.quotas.bursts[state.quotas.row(name)]
    return QuotaBurst(name, spent=burst.until_ms > 0)
