"""Compute the rate set aside for clients that cannot reach a quorum.

It is split into a fixed number of shares, each leased to one holder. A lease outlasts the time for
which its holder may use it, so a partitioned client never shares it with a successor. The set-aside
is taken out of the replicated buckets, so both together stay within the limit.

For example, a limit of 1,000 per minute sets aside 10% for four clients. Each share is 25 per
minute, and the replicated bucket refills at 900.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftalloc.core.model.throttling.throttle import LimitSpec, Rate
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.state.throttle.buckets import MILLI, Limit
from raftalloc.core.state.throttle.limits import join_subject


class SetAside(NamedTuple):
    """What all shares can take from a bucket.

    Attributes:
        refill: Thousandths of a token per period of that bucket, like `Bucket.rate`.
        burst: Whole tokens.
    """

    refill: int
    burst: int


_NOTHING: Final = SetAside(0, 0)


def share(spec: LimitSpec) -> tuple[Rate, ...]:
    """Return one client's buckets. The period is stretched to keep the amount whole.

    In the module's example, 25 per minute is returned as 10,000 per 400 minutes.
    """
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


def set_aside(spec: LimitSpec, rate: Rate) -> SetAside:
    """Return what all shares under `spec` can take from the bucket `rate`.

    `spec` may be an earlier configuration, whose buckets have other periods.
    """
    if not spec.fallback_percent:
        return _NOTHING
    candidates = [other for other in spec.rates if other.dimension == rate.dimension]
    if not candidates:
        return _NOTHING
    # A client obeys all of its buckets, so any one of them bounds it. Take the one with the nearest
    # period, and convert its refill to the period of `rate`.
    source = min(candidates, key=lambda other: abs(other.period_ms - rate.period_ms))
    refill_per_source_period = source.amount * MILLI * spec.fallback_percent // 100
    refill = -(-refill_per_source_period * rate.period_ms // source.period_ms)  # Rounded up.
    burst = source.burst * spec.fallback_percent // 100
    return SetAside(refill, burst)


def lessee(record: RateDrawn) -> str:
    """Return the key of the lease for a holder's token request.

    It includes the principal because a lease outlives its holder, whose ID another client could reuse.
    """
    return join_subject(record.principal, record.holder)


def can_lease(limits: Sequence[Limit], record: RateDrawn) -> bool:
    """Return whether every configured limit has a share for this holder."""
    return all(_has_share(limit, lessee(record)) for limit in limits if limit.spec.rates)


def _has_share(limit: Limit, lease_key: str) -> bool:
    """Return whether a lease can be granted or renewed. `leased_spec` sized the current leases."""
    if limit.leases and share(limit.leased_spec) != share(limit.spec):
        return False  # Shares of the old size must run out first.
    other_leases = sum(key != lease_key for key, _until_ms in limit.leases)
    return other_leases < limit.spec.fallback_clients
