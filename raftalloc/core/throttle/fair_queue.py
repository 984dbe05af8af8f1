"""Divide scarce tokens by priority, and max-min fairly within a priority.

This adapts start-time fair queuing to callers that request tokens. The queue is ordered by rank
(priority), then by team (`team_order`), and then by tag: a virtual time that advances with the tokens
that a holder receives. The team's clock is the tag that a newcomer gets.

A waiter earmarks some tokens, and a caller gets only those that are neither held nor earmarked by
anyone ahead of it. A waiter's tag stands still, so it reaches the front, where the refill
accumulates for it however large its call is.

A token request names two amounts: `need`, without which its next call cannot go, and `want`, the
most that it can use. The *service* of a grant, by which the tag advances, is the time that it takes
to refill.

For example, a bucket that gains 10 tokens a second is empty, and a caller waits for 8. Half a
second later it has 5, but a newcomer of the same rank gets none of them. At 0.8 s the waiter gets
its 8.

A caller's limits are listed narrowest first, and an earmark's depth is the number of them that it
covers: those up to the first one that is short. A caller that waits for its own limit therefore
holds up no one outside that limit.

A model's lowered rate cuts across the other limits, so no earmark covers both. A caller waits for the
model first. If it must then wait for another limit, it has had its turn at the model: it goes when that
limit allows, and later calls to the model make up for it. Otherwise it could lose each place to the other.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from raftalloc.core.model.quantities import DURATION_MS_MAX, Vector
from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import (
    Throttled,
    add_costs,
    cost_dimension,
    subtract_costs,
)
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.state.quotas.tenancy import tenant_filter
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.buckets import Bucket, Limit
from raftalloc.core.state.throttle.sleepers import awaited_scope, earmarked_scopes
from raftalloc.core.throttle.buckets import is_pace
from raftalloc.core.throttle.callers import ALLOCATION_RANK, Route
from raftalloc.core.throttle.team_order import TeamPosition, count_outranked, team_clock

EARMARKS_MAX: Final = 256
"""Places for polling waiters per provider and rank, since a token request visits each. Sleepers need none."""
SLEEP_MS_MIN: Final = 250
"""A shorter wait is timed by the client, which costs less than a wake-up."""
ROUND_MS: Final = 500
"""The span of refill that busy holders divide among their earmarks."""
GRACE_MS: Final = 1_000
"""How late a waiter may poll before its earmark lapses."""
_TAG_MAX: Final = 1 << 62
"""Keeps tags, which are in microseconds of service, within 64 bits."""


class Earmark(NamedTuple):
    """Tokens to leave on a holder's limits up to `depth`; see `earmarked_scopes`."""

    cost: Vector = ()
    depth: int = 0
    until_ms: int = 0


class Turn(NamedTuple):
    """The result of one attempt.

    Attributes:
        tag: The holder's new tag.
        clock: The team's new clock after a grant, and otherwise 0.
        throttled: Why nothing was granted, if so.
        sleeps: Whether the holder waits for a wake-up instead of polling.
    """

    tag: int
    granted: Vector = ()
    clock: int = 0
    earmark: Earmark = Earmark()
    throttled: Throttled | None = None
    sleeps: bool = False


class _BucketView(NamedTuple):
    """One bucket as the caller sees it.

    Attributes:
        depth: The position of its limit among the caller's, from 1.
        held: The tokens that were granted to any holder, but not yet charged.
        taken: The `held` tokens, plus those earmarked by holders ahead of the caller.
    """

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


class FairQueue:
    """One holder's view of the queue for its limits. Its *rivals* wait for one of those limits.

    The constructor finds the holder's position. `take` then decides from what those ahead of it leave of
    each bucket, without changing any state. The *sharers* are the holder and all of its rivals.
    """

    def __init__(
        self,
        state: State,
        route: Route,
        limits: Sequence[Limit],
        holder: str,
        now_ms: int,
        tag: int = 0,
        *,
        principal: str,
        freed_slots: int = 0,
    ) -> None:
        """Find the holder's position. `tag` is its current one, and is ignored for a new holder.

        `freed_slots` are those that this token request releases.
        """
        self._route = route
        self._limits = limits
        self._now_ms = now_ms
        self._holder = holder
        self._sleepers = route.provider.sleepers
        # Waiters that poll are scanned here. Those that sleep are looked up in their own index.
        others = [other for other in route.provider.pollers.values() if other.holder != holder]
        self._has_polling_place = sum(other.rank == route.rank for other in others) < EARMARKS_MAX
        # A rival's earmark has not lapsed, and the widest limit that it covers is one of this holder's.
        self._rivals = [
            other
            for other in others
            if other.claim_until_ms > now_ms and other.scopes[other.claim_depth - 1] in route.scopes
        ]
        self._sharers = 1 + len(self._rivals) + self._sleepers.count_rivals(route.scopes, holder)
        previous = route.provider.holders.get(holder)
        self._clock = team_clock(route)
        self._tag = tag if previous else self._first_tag(_namesake_filter(state, route, principal))
        # Holders with an earmark break ties by their IDs. One without an earmark loses all ties.
        self._tie_breaker = holder if previous and previous.claim else None
        # By depth, for the limits at which other teams wait. At the rest, the holders' tags give the order.
        self._positions: dict[int, TeamPosition] = {}
        self._teammates = self._sharers
        for depth, limit in enumerate(limits, 1):
            tree = route.provider.trees.get((limit.scope, route.rank))
            if tree and tree.has_rivals(route.agent_type):
                self._positions[depth] = TeamPosition(state, route, limit, holder, freed_slots)
                self._teammates = self._positions[depth].teammates
        if self._sharers > 1 and route.rank != ALLOCATION_RANK and not self._positions:
            self._teammates = max(1, self._sharers - count_outranked(route))
        self._views: list[_BucketView] = []
        self._has_passed_model = previous is not None and _has_passed_model(previous, route)

    def take(self, need: Vector, want: Vector, *, wait: bool, may_sleep: bool = False) -> Turn:
        """Grant between `need` and `want`, or explain why not and, with `wait`, leave an earmark."""
        # A holder that requests tokens in advance of its calls has no `need`. It asks for one of each dimension.
        least = need or tuple((dimension, 1) for dimension, _ in want)
        amounts = dict(least)
        self._views = self._find_views(least)
        shortages: list[tuple[_BucketView, int]] = []
        for view in self._views:
            if self._has_passed_model and view.depth == 1:
                continue
            amount = amounts.get(view.dimension, 0)
            if amount > view.bucket.burst and self._is_pace(view):
                amount = view.bucket.burst  # A batch of requests leaves the rest as a debt.
            # A bucket in debt does not stop a call that needs nothing from it.
            if amount > max(0, view.available):
                shortages.append((view, amount))
        if not shortages:
            return self._grant(least, want, wait=wait)
        reasons = [self._explain(view, amount) for view, amount in shortages]
        throttled = max(reasons, key=lambda reason: reason.retry_after_ms)
        # A call that cannot fit until allocations end would hold up the queue indefinitely.
        if not wait or any(amount > view.bucket.burst for view, amount in shortages):
            return Turn(self._tag, throttled=throttled)
        narrowest_short, _ = shortages[0]
        depth = narrowest_short.depth
        if may_sleep and need and self._should_sleep(throttled):
            earmark = Earmark(self._share(need, want), depth, self._now_ms + throttle.SLEEP_MS)
            return Turn(self._tag, earmark=earmark, throttled=throttled, sleeps=True)
        # The earmark must last until the holder's next poll.
        lasts_ms = min(throttled.retry_after_ms, throttle.POLL_MS) + GRACE_MS
        earmark = self._earmark(least, want, depth, lasts_ms)
        return Turn(self._tag, earmark=earmark, throttled=throttled)

    def _is_pace(self, view: _BucketView) -> bool:
        return is_pace(self._route.provider, self._limits[view.depth - 1].scope, view.bucket)

    def _should_sleep(self, throttled: Throttled) -> bool:
        """Return True if the holder already sleeps, its wait is long, or it has no place to poll from."""
        is_asleep = self._holder in self._sleepers.records
        return is_asleep or throttled.retry_after_ms > SLEEP_MS_MIN or not self._has_polling_place

    def _grant(self, need: Vector, want: Vector, *, wait: bool) -> Turn:
        """Grant `need`, and as much of `want` as the holder's share of each burst allows."""
        sharers = self._sharers
        caps = (
            (view.dimension, min(view.available, self._portion(view, view.bucket.burst)))
            for view in self._views
        )
        granted = need if want == need else _fit(need, want, caps)
        service = _service_time(self._limits, granted)
        # The clock advances by the service per teammate, and at least to the tag being served.
        clock = max(self._clock + service // self._teammates, self._tag)
        clock = min(_TAG_MAX, clock)
        # Catching up with the clock keeps an idle holder from saving up credit.
        tag = min(_TAG_MAX, max(self._tag + service, clock))
        # A holder that got less than it wants, and waits, also competes with later arrivals.
        is_contended = sharers > 1 or (wait and granted != want)
        if want == need or not is_contended:
            return Turn(tag, granted, clock)
        # A busy holder will be back. Without an earmark, faster pollers would take its share.
        wanted = dict(want)
        short_depths = (
            view.depth for view in self._views if view.available < wanted.get(view.dimension, 0)
        )
        # Earmark up to the first limit that has less than `want` available, or else on all of them.
        depth = next(short_depths, len(self._limits))
        earmark = self._earmark(need=(), want=want, depth=depth, lasts_ms=ROUND_MS)
        return Turn(tag, granted, clock, earmark)

    def _earmark(self, need: Vector, want: Vector, depth: int, lasts_ms: int) -> Earmark:
        """Return a polling holder's earmark, which is empty if the queue has no place for it."""
        cost = self._share(need, want)
        if not (cost and self._has_polling_place):
            return Earmark()
        return Earmark(cost, depth, self._now_ms + lasts_ms)

    def _share(self, need: Vector, want: Vector) -> Vector:
        """Return the size of an earmark: a share of `ROUND_MS` of refill, between `need` and `want`."""
        if want == need:
            return need
        caps = []
        for view in self._views:
            bucket = view.bucket
            round_refill = min(bucket.rate * ROUND_MS // bucket.scale, bucket.burst)
            caps.append((view.dimension, self._portion(view, round_refill)))
        return _fit(need, want, caps)

    def _portion(self, view: _BucketView, amount: int) -> int:
        """Return the holder's share of an amount of one bucket."""
        if position := self._positions.get(view.depth):
            return position.portion(amount, view.bucket.dimension)
        return amount // self._teammates

    def _first_tag(self, is_own_type: Callable[[str], bool]) -> int:
        """Start behind the agent's other waiters, so that parallel calls gain no extra share."""
        route = self._route
        own_earmarks = [
            (rival.tag, rival.claim)
            for rival in self._rivals
            if rival.agent == route.agent_id
            and rival.rank == route.rank
            and is_own_type(rival.agent_type)
        ]
        sleeper = self._last_own_sleeper(is_own_type)
        if sleeper and awaited_scope(sleeper) in route.scopes:
            own_earmarks.append((sleeper.tag, sleeper.claim))
        last_tag, last_earmark = max(own_earmarks, default=(0, ()))
        after_last = last_tag + _service_time(self._limits, last_earmark)
        return min(_TAG_MAX, max(self._clock, after_last))

    def _last_own_sleeper(self, is_own_type: Callable[[str], bool]) -> RateDrawn | None:
        """Return the agent's sleeping holder of this rank that is furthest back in the queue."""
        places = self._sleepers.by_agent.get((self._route.agent_id, self._route.rank), ())
        for _, _, holder in reversed(places):
            record = self._sleepers.records[holder]
            if is_own_type(record.agent_type):
                return record
        return None

    def _find_views(self, need: Vector) -> list[_BucketView]:
        """List the buckets of all limits, narrowest first, with what is held or earmarked of each."""
        rank = self._route.rank
        # Without a tie-breaker, the holder goes behind all others with its tag.
        in_team = (
            (self._tag + 1, "") if self._tie_breaker is None else (self._tag, self._tie_breaker)
        )
        views = []
        for depth, limit in enumerate(self._limits, 1):
            if position := self._positions.get(depth):
                earmarked = position.earmarked_before(in_team, need)
                place = (-rank, 0, "")  # Only the higher ranks remain to be counted.
            else:
                earmarked = {}
                place = (-rank, *in_team)
            for rival in self._rivals:
                is_ahead = (-rival.rank, rival.tag, rival.holder) < place
                if is_ahead and limit.scope in earmarked_scopes(rival):
                    for dimension, amount in rival.claim:
                        earmarked[dimension] = earmarked.get(dimension, 0) + amount
            for bucket in limit.buckets:
                held = limit.held_in(bucket)
                dimension = cost_dimension(bucket.dimension)
                taken = held + earmarked.get(dimension, 0)
                taken += self._sleepers.earmarked_before(
                    place, limit.scope, dimension, self._holder
                )
                views.append(_BucketView(depth, bucket, held, taken))
        return views

    def _explain(self, view: _BucketView, amount: int) -> Throttled:
        """Return why a bucket cannot supply `amount` now, and when to retry."""
        bucket = view.bucket
        scope = self._limits[view.depth - 1].scope
        if bucket.dimension == throttle.SLOTS:  # No one knows when a call will end.
            return Throttled(throttle.CONCURRENCY, ROUND_MS, scope, bucket.dimension)
        if amount > bucket.burst:  # Allocations or fallback leases have shrunk the burst.
            return Throttled(throttle.RESERVED, throttle.POLL_MS, scope, bucket.dimension)
        if bucket.tokens - view.held >= amount:
            reason = throttle.QUEUED  # The tokens exist, but others have earmarked them.
        elif scope == throttle.UNRESERVED_SCOPE:
            reason = throttle.RESERVED  # What allocations leave over is used up.
        else:
            reason = throttle.RATE
        wait_ms = min(bucket.wait_ms(view.taken + amount), DURATION_MS_MAX)
        return Throttled(reason, wait_ms, scope, bucket.dimension)


def _namesake_filter(state: State, route: Route, principal: str) -> Callable[[str], bool]:
    """Return a test for the agent types in which the caller's agent ID means the same agent."""
    if state.rules.team_limiter_shares and route.rank != ALLOCATION_RANK:
        return lambda agent_type: agent_type == route.agent_type
    return tenant_filter(state, principal, route.agent_type)


def _has_passed_model(record: RateDrawn, route: Route) -> bool:
    """Return whether a holder's model could admit its call, which now waits for another limit."""
    waits_for_another = bool(record.reason) and record.claim_depth > 1
    is_same_route = record.scopes == route.scopes
    return waits_for_another and is_same_route and route.scopes[0].startswith(throttle.MODEL_PREFIX)


def refund_tag(limits: Sequence[Limit], previous: RateDrawn, renewed: RateDrawn) -> int:
    """Return a holder's tag, less the service that it received but released unused."""
    no_longer_held = _service_time(limits, subtract_costs(previous.held, renewed.held))
    used = _service_time(limits, renewed.charged)
    unused = max(0, no_longer_held - used)
    return max(0, previous.tag - unused)


def _service_time(limits: Sequence[Limit], cost: Vector) -> int:
    """Return the microseconds that the widest limit takes to refill `cost`, in its slowest bucket."""
    amounts = dict(cost)
    times = []
    # Under a budget alone, only a model's pace has a bucket.
    for bucket in limits[-1].buckets or limits[0].buckets:
        level = amounts.get(cost_dimension(bucket.dimension), 0) * bucket.scale
        times.append(-(-level * 1_000 // bucket.rate))  # Rounded up.
    return min(max(times, default=0), throttle.DAY_MS * 1_000)


def _fit(need: Vector, want: Vector, caps: Iterable[tuple[str, int]]) -> Vector:
    """Return `need` plus the largest fraction of `want - need` that stays within every cap.

    One fraction for all dimensions keeps a holder from hoarding requests that it has no tokens for.
    For example, `need` is 1 request and 100 tokens, and `want` is 5 and 500. A cap of 350 tokens allows
    250/400 of the extra. That is 2.5 requests, rounded down to 2, so the result is 3 and 300.
    """
    base = dict(need)
    extra = dict(subtract_costs(want, need))
    numerator = 1
    denominator = 1
    for dimension, cap in caps:
        allowed = max(0, cap - base.get(dimension, 0))
        # This is `allowed / extra < numerator / denominator`, in integers.
        if allowed * denominator < extra.get(dimension, 0) * numerator:
            numerator = allowed
            denominator = extra[dimension]
    if calls := extra.get(throttle.REQUESTS):
        # Part of a call cannot be spent, but would advance the clock and so skew the shares.
        numerator = calls * numerator // denominator
        denominator = calls
    scaled = ((dimension, amount * numerator // denominator) for dimension, amount in extra.items())
    return add_costs(need, tuple((dimension, amount) for dimension, amount in scaled if amount))
