"""The rate set aside for clients that cannot reach a quorum.

It is split into a fixed number of shares, each leased to one holder. A lease outlasts the time for
which its holder may use it, so a partitioned client never shares it with a successor.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftalloc.core.model.throttle import LimitSpec, Rate
from raftalloc.core.model.throttle_events import RateDrawn
from raftalloc.core.state.throttle.limits import MILLI, Limit, join_subject


def share(spec: LimitSpec) -> tuple[Rate, ...]:
    """Return one client's buckets. The period is stretched to keep the amount whole."""
    if not spec.fallback_percent:
        return ()
    percent = spec.fallback_percent
    divisor = 100 * spec.fallback_clients
    return tuple(
        Rate(
            rate.dimension,
            rate.amount * percent,
            rate.period_ms * divisor,
            rate.burst * percent // divisor,
        )
        for rate in spec.rates
    )


def set_aside(spec: LimitSpec, rate: Rate) -> tuple[int, int]:
    """Return the refill and burst that all shares under `spec` can take from the bucket `rate`."""
    if not spec.fallback_percent:
        return 0, 0
    candidates = [each for each in spec.rates if each.dimension == rate.dimension]
    if not candidates:
        return 0, 0
    # A client obeys all of its buckets, so any one of them bounds it.
    source = min(candidates, key=lambda each: abs(each.period_ms - rate.period_ms))
    refill = source.amount * MILLI * spec.fallback_percent // 100
    return (
        -(-refill * rate.period_ms // source.period_ms),
        source.burst * spec.fallback_percent // 100,
    )


def lessee(record: RateDrawn) -> str:
    """Return a lease's key. It includes the principal because a lease outlives its holder."""
    return join_subject(record.principal, record.holder)


def can_lease(limits: Sequence[Limit], record: RateDrawn) -> bool:
    """Return whether every configured limit has a share for this holder."""
    return all(_has_share(limit, lessee(record)) for limit in limits if limit.spec.rates)


def _has_share(limit: Limit, key: str) -> bool:
    if limit.leases and share(limit.leased_spec) != share(limit.spec):
        return False  # Shares of the old size must run out first.
    others = sum(other != key for other, _ in limit.leases)
    return others < limit.spec.fallback_clients
