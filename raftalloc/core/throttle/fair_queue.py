"""Divide scarce tokens by priority, and max-min fairly within a priority.

This adapts start-time fair queuing to callers that draw. A holder's tag advances with the tokens
that it receives, and the line is ordered by rank and then by tag. A waiter leaves a claim, and a
caller gets only the tokens that those ahead of it have not claimed. A waiter's tag stands still, so
it reaches the front, where the refill accumulates for it however large its call is.

A claim covers only the limits up to the narrowest one that is short. A caller that waits for its
own limit therefore holds up no one outside that limit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from raftalloc.core.model import throttle
from raftalloc.core.model.quantities import DURATION_MS_MAX, Vector
from raftalloc.core.model.throttle import Throttled, add_costs, cost_dimension, subtract_costs
from raftalloc.core.model.throttle_events import RateDrawn
from raftalloc.core.state.throttle.limits import Bucket, Limit
from raftalloc.core.state.throttle.sleepers import awaited_scope
from raftalloc.core.throttle.callers import Route

CLAIMS_MAX: Final = 256
"""Places for polling waiters per provider and rank, since a draw visits each. Sleepers need none."""
SLEEP_MS_MIN: Final = 250
"""A shorter wait is timed by the client, which costs less than a wake-up."""
ROUND_MS: Final = 500
"""The span of refill that busy holders divide among their claims."""
GRACE_MS: Final = 1_000
"""How late a waiter may poll before its claim lapses."""
_TAG_MAX: Final = 1 << 62


class Claim(NamedTuple):
    """Tokens to leave on the first `depth` of a holder's limits."""

    cost: Vector = ()
    depth: int = 0
    until_ms: int = 0


class Turn(NamedTuple):
    """The result of one attempt. See `RateDrawn` for the fields."""

    tag: int
    granted: Vector = ()
    clock: int = 0
    claim: Claim = Claim()
    throttled: Throttled | None = None
    sleeps: bool = False


class _Supply(NamedTuple):
    """One bucket as the caller sees it. `taken` counts holds and the claims ahead."""

    depth: int
    bucket: Bucket
    held: int
    taken: int

    @property
    def dimension(self) -> str:
        return cost_dimension(self.bucket.dimension)

    @property
    def available(self) -> int:
        return self.bucket.tokens - self.taken


class Line:
    """One holder's view of the line for its limits."""

    def __init__(
        self,
        route: Route,
        limits: Sequence[Limit],
        holder: str,
        now_ms: int,
        tag: int = 0,
        *,
        in_tenant: Callable[[str], bool] = lambda _: True,
    ) -> None:
        """`tag` is ignored for a new holder. `in_tenant` tests the agent type of another waiter."""
        self._route = route
        self._limits = limits
        self._now_ms = now_ms
        others = [each for each in route.provider.claimants.values() if each.holder != holder]
        self._has_place = sum(each.rank == route.rank for each in others) < CLAIMS_MAX
        self._rivals = [
            each
            for each in others
            if each.claim_until_ms > now_ms and each.scopes[each.claim_depth - 1] in route.scopes
        ]
        self._holder, self._sleepers = holder, route.provider.sleepers
        self._sharers = 1 + len(self._rivals) + self._sleepers.count_rivals(route.scopes, holder)
        previous = route.provider.holders.get(holder)
        self._tag = tag if previous else self._first_tag(in_tenant)
        # A holder without a place loses ties.
        self._supplies = self._find_supplies(holder if previous and previous.claim else None)

    def take(self, need: Vector, want: Vector, *, wait: bool, may_sleep: bool = False) -> Turn:
        """Grant between `need` and `want`, or explain why not."""
        least = need or tuple((dimension, 1) for dimension, _ in want)
        amounts = dict(least)
        short = [
            (supply, amount)
            for supply in self._supplies
            if (amount := amounts.get(supply.dimension, 0)) > max(0, supply.available)
        ]
        if not short:
            return self._grant(least, want, wait=wait)
        throttled = max(
            (self._explain(supply, amount) for supply, amount in short),
            key=lambda each: each.retry_after_ms,
        )
        # A call that cannot fit until allocations end would hold up the line indefinitely.
        if not wait or any(amount > supply.bucket.burst for supply, amount in short):
            return Turn(self._tag, throttled=throttled)
        if may_sleep and need and self._should_sleep(throttled):
            claim = Claim(
                self._share(need, want), short[0][0].depth, self._now_ms + throttle.SLEEP_MS
            )
            return Turn(self._tag, claim=claim, throttled=throttled, sleeps=True)
        lasts_ms = min(throttled.retry_after_ms, throttle.POLL_MS) + GRACE_MS
        claim = self._claim(least, want, short[0][0].depth, lasts_ms)
        return Turn(self._tag, claim=claim, throttled=throttled)

    def _should_sleep(self, throttled: Throttled) -> bool:
        is_asleep = self._holder in self._sleepers.records
        return is_asleep or throttled.retry_after_ms > SLEEP_MS_MIN or not self._has_place

    def _grant(self, need: Vector, want: Vector, *, wait: bool) -> Turn:
        sharers = self._sharers
        caps = (
            (each.dimension, min(each.available, each.bucket.burst // sharers))
            for each in self._supplies
        )
        granted = need if want == need else _fit(need, want, caps)
        service = _service_time(self._limits, granted)
        clock = min(_TAG_MAX, max(self._route.provider.clock + service // sharers, self._tag))
        # Catching up with the clock keeps an idle holder from saving up credit.
        tag = min(_TAG_MAX, max(self._tag + service, clock))
        if want == need or not (sharers > 1 or (wait and granted != want)):
            return Turn(tag, granted, clock)
        # A busy holder will be back. Without a claim, faster pollers would take its share.
        wanted = dict(want)
        short = (s.depth for s in self._supplies if s.available < wanted.get(s.dimension, 0))
        claim = self._claim((), want, next(short, len(self._limits)), ROUND_MS)
        return Turn(tag, granted, clock, claim)

    def _claim(self, need: Vector, want: Vector, depth: int, lasts_ms: int) -> Claim:
        cost = self._share(need, want)
        return Claim(cost, depth, self._now_ms + lasts_ms) if cost and self._has_place else Claim()

    def _share(self, need: Vector, want: Vector) -> Vector:
        """Return `need`, or the holder's part of one round of refill if that is more."""
        sharers = self._sharers
        caps = (
            (
                cost_dimension(bucket.dimension),
                min(bucket.rate * ROUND_MS // bucket.scale, bucket.burst) // sharers,
            )
            for _, bucket, _, _ in self._supplies
        )
        return _fit(need, want, caps)

    def _first_tag(self, in_tenant: Callable[[str], bool]) -> int:
        """Start behind the agent's other waiters, so that parallel calls gain no extra share."""
        route = self._route
        own = [
            (each.tag, each.claim)
            for each in self._rivals
            if each.agent == route.agent_id
            and each.rank == route.rank
            and in_tenant(each.agent_type)
        ]
        places = self._sleepers.by_agent.get((route.agent_id, route.rank), ())
        asleep = (self._sleepers.records[place[2]] for place in reversed(places))
        last = next((each for each in asleep if in_tenant(each.agent_type)), None)
        if last and awaited_scope(last) in route.scopes:
            own.append((last.tag, last.claim))
        tag, claim = max(own, default=(0, ()))
        return min(_TAG_MAX, max(route.provider.clock, tag + _service_time(self._limits, claim)))

    def _find_supplies(self, tie_breaker: str | None) -> list[_Supply]:
        claimed: dict[tuple[str, str], int] = {}
        for rival in self._rivals:
            if self._is_ahead(rival, tie_breaker):
                for scope in rival.scopes[: rival.claim_depth]:
                    for dimension, amount in rival.claim:
                        claimed[scope, dimension] = claimed.get((scope, dimension), 0) + amount
        place = (-self._route.rank, self._tag + (tie_breaker is None), tie_breaker or "")
        supplies = []
        for depth, limit in enumerate(self._limits, 1):
            for bucket in limit.buckets:
                held = limit.held_in(bucket)
                dimension = cost_dimension(bucket.dimension)
                taken = held + claimed.get((limit.scope, dimension), 0)
                taken += self._sleepers.claimed_before(place, limit.scope, dimension, self._holder)
                supplies.append(_Supply(depth, bucket, held, taken))
        return supplies

    def _is_ahead(self, rival: RateDrawn, tie_breaker: str | None) -> bool:
        if rival.rank != self._route.rank:
            return rival.rank > self._route.rank
        if rival.tag != self._tag:
            return rival.tag < self._tag
        return tie_breaker is None or rival.holder < tie_breaker

    def _explain(self, supply: _Supply, amount: int) -> Throttled:
        bucket = supply.bucket
        scope = self._limits[supply.depth - 1].scope
        if bucket.dimension == throttle.SLOTS:  # No one knows when a call will end.
            return Throttled(throttle.CONCURRENCY, ROUND_MS, scope, bucket.dimension)
        if amount > bucket.burst:
            return Throttled(throttle.RESERVED, throttle.POLL_MS, scope, bucket.dimension)
        if bucket.tokens - supply.held >= amount:
            reason = throttle.QUEUED
        else:
            reason = throttle.RESERVED if scope == throttle.UNRESERVED_SCOPE else throttle.RATE
        wait_ms = min(bucket.wait_ms(supply.taken + amount), DURATION_MS_MAX)
        return Throttled(reason, wait_ms, scope, bucket.dimension)


def refund_tag(limits: Sequence[Limit], previous: RateDrawn, renewed: RateDrawn) -> int:
    """Return a holder's tag, less the service that it drew but gave back unused."""
    ended = _service_time(limits, subtract_costs(previous.held, renewed.held))
    return max(0, previous.tag - max(0, ended - _service_time(limits, renewed.charged)))


def _service_time(limits: Sequence[Limit], cost: Vector) -> int:
    """Return the microseconds that the widest limit takes to refill the dominant dimension."""
    amounts = dict(cost)
    times = (
        -(-amounts.get(cost_dimension(bucket.dimension), 0) * bucket.scale * 1_000 // bucket.rate)
        for bucket in limits[-1].buckets
    )
    return min(max(times), throttle.DAY_MS * 1_000)


def _fit(need: Vector, want: Vector, caps: Iterable[tuple[str, int]]) -> Vector:
    """Return `need` plus the largest fraction of `want - need` that stays within every cap.

    One fraction for all dimensions keeps a holder from hoarding requests that it has no tokens for.
    """
    base = dict(need)
    extra = dict(subtract_costs(want, need))
    numerator = denominator = 1
    for dimension, cap in caps:
        room = max(0, cap - base.get(dimension, 0))
        if room * denominator < extra.get(dimension, 0) * numerator:
            numerator = room
            denominator = extra[dimension]
    if calls := extra.get(throttle.REQUESTS):
        # Part of a call cannot be spent, but would advance the clock and so skew the shares.
        numerator = calls * numerator // denominator
        denominator = calls
    scaled = ((name, amount * numerator // denominator) for name, amount in extra.items())
    return add_costs(need, tuple(pair for pair in scaled if pair[1]))
