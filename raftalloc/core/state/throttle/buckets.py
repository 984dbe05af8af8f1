"""A token bucket, and the buckets of one limit."""

from typing import Final, NamedTuple

from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.throttling.throttle import (
    COPY_PREFIXES,
    NO_LIMIT_SPEC,
    RATES_MAX,
    REQUESTS,
    SLOTS,
    LimitSpec,
)

MILLI: Final = 1_000
RETIRED_MAX: Final = 2 * RATES_MAX
"""Retired buckets per limit. The oldest are dropped first."""


class Bucket(NamedTuple):
    """A token bucket in exact integer arithmetic.

    `rate` is in thousandths of a token per period. `level` is in units of 1/`scale` token, so it
    gains exactly `rate` per millisecond. Held tokens are part of the level until they are charged.
    For example, 60 tokens a minute give a `rate` of 60,000 and a `scale` of 60,000,000, so the level
    gains one token in 1,000 ms.
    """

    dimension: str
    period_ms: int
    rate: int
    burst: int
    level: int = 0

    @property
    def scale(self) -> int:
        """The level that equals one token."""
        return self.period_ms * MILLI

    @property
    def tokens(self) -> int:
        """The whole tokens in the bucket, which are negative while it is in debt."""
        return self.level // (self.period_ms * MILLI)

    @property
    def is_full(self) -> bool:
        return self.tokens >= self.burst

    def with_level(self, level: int) -> Bucket:
        """Return a copy at `level`, capped at the burst."""
        dimension, period_ms, rate, burst, _ = self
        return Bucket(dimension, period_ms, rate, burst, min(level, burst * period_ms * MILLI))

    def with_tokens(self, tokens: int) -> Bucket:
        return self.with_level(tokens * self.scale)

    def charge(self, tokens: int) -> Bucket:
        """Subtract tokens, or refund a negative number.

        The debt is capped at the burst or one period's refill, whichever is larger, so that one absurd
        report cannot block forever.
        """
        _, period_ms, rate, burst, level = self
        scale = period_ms * MILLI
        rest = level - tokens * scale
        if rest < 0:
            debt_max = max(burst, rate // MILLI) * scale
            lowest = min(level, -debt_max)  # A debt that is already larger is not forgiven.
            rest = max(rest, lowest)
        return self.with_level(rest)

    def wait_ms(self, tokens: int) -> int:
        """Return the time to refill to `tokens`, ignoring the burst."""
        missing = tokens * self.scale - self.level
        return max(0, -(-missing // max(self.rate, 1)))  # Round up.


class Limit(NamedTuple):
    """The state of one scope as of `updated_ms`.

    Attributes:
        spec: The configuration. It has no rates if the limit is deleted or derived.
        retired: Buckets removed from the configuration, kept until full in case they return.
        held: The sum of the holds on this scope, less their prepaid parts, and of the slots in use.
        leases: (lessee, end time) for each fallback share in use.
        leased_spec: The configuration under which those shares were issued.
        sweep_ms: When to check whether a deleted, derived or copied limit can be removed.
        prepaid: The sum of the prepaid parts, which may yet be refunded.
    """

    scope: str
    spec: LimitSpec = NO_LIMIT_SPEC
    updated_ms: int = 0
    buckets: tuple[Bucket, ...] = ()
    retired: tuple[Bucket, ...] = ()
    held: Vector = ()
    leases: tuple[tuple[str, int], ...] = ()
    leased_spec: LimitSpec = NO_LIMIT_SPEC
    sweep_ms: int = 0
    prepaid: Vector = ()

    @property
    def is_configured(self) -> bool:
        """Whether an operator set this limit. Any other is removed once its buckets are full."""
        return bool(self.spec.rates) and not self.scope.startswith(COPY_PREFIXES)

    def held_in(self, bucket: Bucket) -> int:
        """Return the tokens of one of this limit's buckets that are held."""
        held = dict(self.held)
        # A concurrency bucket also counts granted requests, which may be running already.
        granted = held.get(REQUESTS, 0) if bucket.dimension == SLOTS else 0
        return held.get(bucket.dimension, 0) + granted
