"""Choose the rate that serves an agent that holds allocations, but names none.

Such a caller has a route through each allocation's rate, and one through the unreserved rate. Every
token request takes one of them. A held rate is already paid for, so it goes first, unless the
unreserved rate would grant more. If none has tokens, the caller waits for the one that refills first.

It polls while it waits, because a sleeper is woken only for the limits of one route.
"""

from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.throttling.throttle import (
    ALLOCATION_PREFIX,
    REQUESTS,
    AcquirePermit,
    DrawRate,
    max_costs,
)
from raftalloc.core.model.throttling.throttle_events import RateDrawn, amended
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.buckets import Limit
from raftalloc.core.throttle.billing import FundedCalls
from raftalloc.core.throttle.buckets import renew_hold
from raftalloc.core.throttle.callers import Route, check_cost
from raftalloc.core.throttle.fair_queue import FairQueue


def choose_route(
    state: State,
    route: Route,
    command: DrawRate | AcquirePermit,
    principal: str,
    now_ms: int,
    renewed: RateDrawn | None = None,
) -> Route:
    """Return `route` or one of its alternatives. `renewed` is a limiter's record before any new grant."""
    if not route.alternatives:
        return route
    if isinstance(command, DrawRate):
        holder = command.holder
        need = command.need
        want = max_costs(command.need, command.want)
    else:
        holder = command.permit_id
        need = want = command.cost
    previous = route.provider.holders.get(holder)
    if not want:
        return last_route(route, previous)

    def merit(option: Route) -> tuple[int, int]:
        """Rank a rejection lowest, then a wait by its length, then a grant by its size."""
        limits = renewed_limits(state, option, renewed, now_ms)
        is_too_large = check_cost(route.provider.name, limits, need)
        if is_too_large or FundedCalls(state, option, command, principal, now_ms).rejection:
            return 0, 0
        tag = previous.tag if previous else 0
        queue = FairQueue(state, option, limits, holder, now_ms, tag, principal=principal)
        turn = queue.take(need, want, wait=False)
        if turn.throttled:
            return 1, -turn.throttled.retry_after_ms
        # A full bucket loses its refill, so use it even for a small grant.
        return 3 if _has_full_allocation(limits) else 2, _requests(turn.granted)

    merits = [(merit(option), option) for option in (*route.alternatives, route)]
    (grade, _), best = max(merits, key=lambda pair: pair[0])  # The first wins a tie.
    # If all are rejected, the caller gets the reason that it would get without an allocation.
    return best if grade else route


def last_route(route: Route, previous: RateDrawn | None) -> Route:
    """Return the alternative that a holder's last token request took, or else `route`."""
    same = (each for each in route.alternatives if previous and each.scopes == previous.scopes)
    return next(same, route)


def renewed_limits(
    state: State, route: Route, renewed: RateDrawn | None, now_ms: int
) -> list[Limit]:
    """Return a route's limits as they will be once a limiter's settlement is applied."""
    limits = route.limits(state, now_ms)
    if renewed is None:
        return limits
    if renewed.held_rate != route.held_rate:
        renewed = amended(renewed, held_rate=route.held_rate)
    previous = route.provider.holders.get(renewed.holder)
    return [renew_hold(limit, previous, renewed) for limit in limits]


def _has_full_allocation(limits: list[Limit]) -> bool:
    own = (limit for limit in limits if limit.scope.startswith(ALLOCATION_PREFIX))
    return any(bucket.is_full for limit in own for bucket in limit.buckets)


def _requests(cost: Vector) -> int:
    return dict(cost).get(REQUESTS, 0)
