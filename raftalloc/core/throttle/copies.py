"""Change and read the copies of a limit without visiting each one. See `state.throttle.copies`."""

from collections.abc import Iterator

from raftalloc.core import work
from raftalloc.core.model.throttling.throttle import COST_MAX, LimitSpec
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.buckets import Limit
from raftalloc.core.state.throttle.limits import Provider
from raftalloc.core.throttle.buckets import current_limit, reconfigure, with_changes


def reconfigure_copies(state: State, provider: Provider, scope: str, spec: LimitSpec) -> None:
    """Give the copies of a limit its new configuration."""
    copies = provider.copies[scope]
    if spec == copies.spec:
        copies.repeat(state.now_ms)
        return
    leased = [
        reconfigure(provider, current_limit(state, provider, each, state.now_ms), spec)
        for each in work.counted(copies.leased(), 30)
    ]
    copies.reconfigure(spec, reconfigure(provider, Limit(scope), spec).buckets, state.now_ms)
    for limit in work.counted(leased, 5):
        provider.put_limit(limit)


def capture_limits(provider: Provider) -> Iterator[Limit]:
    """Capture the stored limits now, and return an iterator that brings them up to date one by one."""
    limits = list(provider.limits.values())
    copies = {scope: each.capture() for scope, each in provider.copies.items()}
    captured = Provider(provider.name, copies=copies)
    return (with_changes(captured, each) for each in limits)


def most_used(state: State, provider: Provider, scope: str, now_ms: int) -> Limit:
    """Return whichever of a limit and its copies has the smallest share of a bucket left."""
    copies = provider.copies.get(scope)
    scopes = [scope, *copies.most_used(now_ms)] if copies else [scope]
    limits = (current_limit(state, provider, each, now_ms) for each in work.counted(scopes, 10))
    return min(limits, key=_share_left)


def _share_left(limit: Limit) -> int:
    return min(
        (bucket.tokens - limit.held_in(bucket)) * COST_MAX // max(bucket.burst, 1)
        for bucket in limit.buckets
    )
