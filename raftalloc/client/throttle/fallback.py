"""Local token buckets for a limiter's share of the rate that is set aside for outages."""

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftalloc.client.model.rate_limits import DIMENSIONS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1 import throttle_pb2
    from raftalloc.client.throttle.cost import Cost


@dataclass(slots=True)
class _Bucket:
    """A bucket whose level is the refill since `empty_at`, up to `burst`."""

    dimension: int
    seconds_per_token: float
    burst: int
    empty_at: float

    def ready_at(self, cost: Cost) -> float:
        amount = cost[self.dimension]
        return self.empty_at + amount * self.seconds_per_token if amount <= self.burst else math.inf

    def charge(self, cost: Cost, now: float) -> None:
        self.empty_at = max(self.empty_at, now - self.burst * self.seconds_per_token)
        self.empty_at += cost[self.dimension] * self.seconds_per_token


class Fallback:
    """A leased share of the fallback rate. It admits nothing before `paused_until`."""

    def __init__(self) -> None:
        self.paused_until = -math.inf
        self._rates: list[throttle_pb2.BucketRate] = []
        self._buckets: list[_Bucket] = []
        self._expires_at = -math.inf

    def renew(
        self, rates: Sequence[throttle_pb2.BucketRate], expires_at: float, now: float
    ) -> None:
        """Extend the lease. A new share starts empty: its last holder may have just spent it."""
        if now >= self._expires_at or list(rates) != self._rates:
            self._rates = list(rates)
            self._buckets = [
                _Bucket(
                    DIMENSIONS.index(rate.dimension),
                    rate.period_ms / 1000 / rate.amount,
                    rate.burst,
                    empty_at=now,
                )
                for rate in rates
            ]
        self._expires_at = expires_at

    def is_leased(self, now: float) -> bool:
        return bool(self._buckets) and now < self._expires_at

    def ready_at(self, cost: Cost, now: float) -> float:
        """Return the earliest time at which the share can admit a call, or infinity."""
        refilled = max((bucket.ready_at(cost) for bucket in self._buckets), default=math.inf)
        ready = max(refilled, self.paused_until, now)
        return ready if ready < self._expires_at else math.inf

    def charge(self, cost: Cost, now: float) -> None:
        for bucket in self._buckets:
            bucket.charge(cost, now)
