"""Find when a sleeping holder should request tokens again, and drop those that have gone.

A holder with a long wait sleeps instead of polling: it keeps its place in the fair queue, and the
leader wakes it. The leader never grants on its behalf. It only asks `sleep_ms` whether a token
request would change anything: a grant, a rejection, a different earmark or a timeout. Waking a
holder too early costs only a token request.

A sleeper's `record` is its latest token request. Its earmark applies to its `earmarked_scopes`.
A holder that went to sleep during a pause, or that waits for a budget, has no earmark.
"""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice
from typing import Final

from raftalloc.core import work
from raftalloc.core.decide.allocations import Decision
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import DropClaims, Throttled
from raftalloc.core.model.throttling.throttle_events import ClaimDropped, RateDrawn
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.limits import Provider
from raftalloc.core.state.throttle.sleepers import Group, awaited_scope, group_of
from raftalloc.core.throttle import budgets, health
from raftalloc.core.throttle.billing import new_meter
from raftalloc.core.throttle.buckets import current_limit, earliest_ms
from raftalloc.core.throttle.budget_queue import BudgetQueue
from raftalloc.core.throttle.callers import check_cost, current_route, recorded_route
from raftalloc.core.throttle.circuits import Membership
from raftalloc.core.throttle.fair_queue import GRACE_MS, FairQueue
from raftalloc.core.throttle.team_order import FRONT_MAX, TeamOrder

DEADLINE_SLACK_MS: Final = 1_000
"""The error allowed in a stored deadline, which includes the time that its token request was in transit."""


def in_turn(
    state: State, provider: Provider, group: Group, now_ms: int, front: int | None = FRONT_MAX
) -> Iterator[str]:
    """Yield a group's sleepers in queue order, which is exact for the first `front` waiters of each rank."""
    scope, dimensions = group
    places = provider.sleepers.groups[group]
    start = 0
    while start < len(places):
        first = provider.holders[places[start][2]]
        tree = provider.trees.get((scope, first.rank))
        seen: dict[str, None] = {}
        if dimensions and tree and tree.has_rivals(first.agent_type):
            order = TeamOrder(provider, tree, current_limit(state, provider, scope, now_ms))
            for record in islice(order.waiters(tree.root), front):
                work.spend(3)
                if record.sleeps_for and group_of(record) == group:
                    seen[record.holder] = None
                    yield record.holder
        end = bisect_left(places, (1 - first.rank, 0, ""))
        for position in range(start, end):
            if (holder := places[position][2]) not in seen:
                yield holder
        start = end


def sleep_ms(state: State, record: RateDrawn, now_ms: int) -> int:
    """Return the expected time until a token request would change a sleeper's state, or 0 if it would now."""
    route = current_route(state, record)
    need = record.sleeps_for
    # Wake it if a token request would now be rejected, or could use other limits.
    if isinstance(route, Rejection) or route.scopes != record.scopes or route.must_poll:
        return 0
    limits = route.limits(state, now_ms)
    if check_cost(record.name, limits, need):  # A rejection: the cost is now too large.
        return 0
    # Both are durations. `shortest_wait_ms` is a lower bound, and only tests the deadline. `wait_ms`
    # is the estimate to return.
    shortest_wait_ms = earliest_ms(limits, need) if record.deadline_ms else 0
    member = Membership.of(state, route, record)
    # As in a token request, a holder whose probe is still running may not start another.
    may_probe = not health.has_current_probe(record, now_ms)
    if blocked := health.check(member, record.holder, now_ms, may_probe=may_probe):
        wait_ms = blocked.retry_after_ms if _sleeps_through(route.provider, record, blocked) else 0
        shortest_wait_ms = max(shortest_wait_ms, wait_ms)
    elif record.awaited_budget:
        wait_ms = budgets.HELD_POLL_MS if _awaits_same_budget(state, record, now_ms) else 0
    else:
        # Try the token request at the holder's place in the queue (`tag`). The result is not stored.
        queue = FairQueue(
            state, route, limits, record.holder, now_ms, record.tag, principal=record.principal
        )
        turn = queue.take(need, need, wait=True, may_sleep=True)
        is_unchanged = turn.sleeps and turn.earmark.depth == record.claim_depth
        wait_ms = turn.throttled.retry_after_ms if turn.throttled and is_unchanged else 0
    # A call that cannot be admitted by its deadline is woken now, so that it fails early.
    # A `deadline_ms` of 0 means no deadline.
    would_time_out = 0 < record.deadline_ms < now_ms + shortest_wait_ms - DEADLINE_SLACK_MS
    return 0 if would_time_out else wait_ms


def _awaits_same_budget(state: State, record: RateDrawn, now_ms: int) -> bool:
    route = recorded_route(state.throttle.provider(record.name), record)
    payer = new_meter(route, principal=record.principal)
    queue = BudgetQueue(state, route, record.holder, now_ms)
    funding = budgets.fund(state, payer, record.awaited_bill, queue=queue)
    if isinstance(funding, Rejection) or funding.wait is None:
        return False
    return funding.wait.budget == record.awaited_budget


def _sleeps_through(provider: Provider, record: RateDrawn, blocked: Throttled) -> bool:
    """Return whether a holder can stay asleep while its calls are stopped.

    Only a pause can be slept through. A sleeper without an earmark stays asleep in the pause that it went
    to sleep for. One with an earmark must not keep tokens for long from callers that are not paused. It
    stays asleep only if the pause is provider-wide and brief, or stops everyone who shares its limit.
    """
    if blocked.reason != throttle.PAUSED or record.awaited_budget:
        return False
    # `awaited_scope` is the widest limit on which it has an earmark or, without one, the pause that it awaits.
    paused_scopes = (blocked.scope, throttle.Circuit.from_label(blocked.scope).slowed_scope)
    is_same_scope = awaited_scope(record) in paused_scopes
    if not record.claim:
        return is_same_scope
    is_whole_provider = not blocked.scope
    if is_whole_provider and blocked.retry_after_ms <= GRACE_MS:
        return True
    if not (is_same_scope or is_whole_provider):
        return False
    # Callers that have their own account with the provider are not paused.
    return all(scope == blocked.scope for scope in provider.separate_accounts)


def drop_claims(state: State, command: DropClaims) -> Decision:
    """Take those of the named holders that still sleep out of the queue.

    The command names sleepers that no longer listen, whose earmarks would keep tokens from others.
    """
    for holder in command.holders:
        if holder in state.throttle.provider(command.name).sleepers.records:
            yield ClaimDropped(command.name, holder)
    return Outcome(DONE)
