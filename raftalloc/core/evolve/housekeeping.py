"""Shrink tables and caches between log entries.

These steps emit no events. They depend only on the state and on the entry's time, so a replica that
decides an entry, replays its events or was just restored takes the same ones. Periodic steps run in
the first entry of each period. Caches affect no decision, so they are also dropped by their size.
"""

from typing import Final

from raftalloc.core.evolve import invalidation
from raftalloc.core.state.root import State

STRING_SWEEP_MS: Final = 60_000
CACHE_LIFETIME_MS: Final = 3_600_000
CACHED_SELECTOR_CHARACTERS_MAX: Final = 1 << 21


def shrink_tables(state: State, previous_ms: int) -> None:
    """Drop the entries that are no longer needed. `previous_ms` is the time of the previous entry."""
    state.strings.sweep()
    state.deadlines.compact()
    state.throttle.deadlines.compact()
    if state.fleet.filters.is_full:
        state.fleet.filters.clear()
    _compact_quotas(state)
    if _begins_period(state, previous_ms, STRING_SWEEP_MS):
        state.queue.buckets.sweep_names()
        if state.rules.timed_sweeps:
            state.strings.sweep_periodically()
            # Not the current time: this entry may end an outage, which extends the retention.
            state.meters.drop_old(previous_ms)
    are_large = state.caches.selector_characters > CACHED_SELECTOR_CHARACTERS_MAX
    if are_large or _begins_period(state, previous_ms, CACHE_LIFETIME_MS):
        _drop_request_caches(state)
        state.budgets.deadlines.drop_stale()


def _begins_period(state: State, previous_ms: int, period_ms: int) -> bool:
    return previous_ms // period_ms != state.now_ms // period_ms


def _compact_quotas(state: State) -> None:
    quotas = state.quotas
    quotas.was_collecting = quotas.is_collecting
    quotas.is_collecting = False
    if quotas.was_collecting:
        quotas.compact()
        invalidation.on_quota_rows_dropped(state)


def _drop_request_caches(state: State) -> None:
    """Empty the caches whose keys come from requests, and so may never be looked up again."""
    state.caches.selector_characters = 0
    state.caches.demands.clear()
    state.caches.member_counts.clear()
    state.caches.price_classes.clear()
    state.caches.card_sizes.clear()
    state.caches.shares.dominant.clear()
    state.meters.tariffs.clear()
    state.budgets.prices.calls.forget_models()
