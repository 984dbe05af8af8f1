"""Find when a sleeping holder should draw again, and drop those that have gone."""

from __future__ import annotations

from typing import Final

from raftalloc.core.decide.allocations import Decision
from raftalloc.core.model import throttle
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttle import DropClaims, Throttled
from raftalloc.core.model.throttle_events import ClaimDropped, RateDrawn
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.limits import Provider
from raftalloc.core.state.throttle.sleepers import awaited_scope
from raftalloc.core.throttle import health
from raftalloc.core.throttle.buckets import earliest_ms
from raftalloc.core.throttle.callers import check_cost, current_route
from raftalloc.core.throttle.circuits import Membership
from raftalloc.core.throttle.fair_queue import GRACE_MS, Line

DEADLINE_SLACK_MS: Final = 1_000
"""The error allowed in a stored deadline, which includes the time that its draw was in transit."""


def sleep_ms(state: State, record: RateDrawn, now_ms: int) -> int:
    """Return the expected time until a draw would change a sleeper's state, or 0 if it would now."""
    route = current_route(state, record)
    need = record.sleeps_for
    if isinstance(route, Rejection) or route.scopes != record.scopes:
        return 0
    limits = route.limits(state, now_ms)
    if check_cost(record.name, limits, need):
        return 0
    soonest_ms = earliest_ms(limits, need)
    member = Membership.of(state, route, record)
    if blocked := health.check(member, record.holder, now_ms, may_probe=not record.probe):
        wait_ms = blocked.retry_after_ms if _sleeps_through(route.provider, record, blocked) else 0
        soonest_ms = max(soonest_ms, wait_ms)
    else:
        line = Line(route, limits, record.holder, now_ms, record.tag)
        turn = line.take(need, need, wait=True, may_sleep=True)
        is_unchanged = turn.sleeps and turn.claim.depth == record.claim_depth
        wait_ms = turn.throttled.retry_after_ms if turn.throttled and is_unchanged else 0
    return 0 if 0 < record.deadline_ms < now_ms + soonest_ms - DEADLINE_SLACK_MS else wait_ms


def _sleeps_through(provider: Provider, record: RateDrawn, blocked: Throttled) -> bool:
    """Return whether a stop can be waited out without keeping tokens from callers that it spares."""
    if blocked.reason != throttle.PAUSED:
        return False
    is_same_scope = blocked.scope == awaited_scope(record)
    if not record.claim:
        return is_same_scope
    if blocked.retry_after_ms <= GRACE_MS and not blocked.scope:
        return True
    others = (limit for limit in provider.limits.values() if limit.scope != blocked.scope)
    return (is_same_scope or not blocked.scope) and not any(
        each.spec.own_account for each in others
    )


def drop_claims(state: State, command: DropClaims) -> Decision:
    for holder in command.holders:
        if holder in state.throttle.provider(command.name).sleepers.records:
            yield ClaimDropped(command.name, holder)
    return Outcome(DONE)
