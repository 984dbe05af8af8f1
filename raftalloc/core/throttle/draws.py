"""Decide draws by limiters, and the one-call permits that are built on the same holds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from raftalloc.core.decide.allocations import Decision
from raftalloc.core.model import blockers, rejections, throttle
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.records import DONE, QUEUED, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttle import (
    HOLD_MS,
    AcquirePermit,
    DrawRate,
    SettlePermit,
    Throttled,
    add_costs,
    max_costs,
    min_costs,
    subtract_costs,
)
from raftalloc.core.model.throttle_events import CallThrottled, HoldExpired, RateDrawn
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle import Limit, Provider
from raftalloc.core.throttle import fallback, health
from raftalloc.core.throttle.buckets import settle_hold
from raftalloc.core.throttle.callers import Route, check_cost, find_route, provider_name
from raftalloc.core.throttle.fair_queue import Line, Turn, refund_tag


def draw(state: State, command: DrawRate, principal: str) -> Decision:
    """Settle and renew a hold, then extend it. The holder's record carries the result."""
    name = provider_name(state, command.caller, command.holder)
    provider, now_ms = state.throttle.provider(name), state.now_ms
    previous = provider.holders.get(command.holder)
    if rejection := _check_holder(provider, command.holder, principal, command.sequence):
        return rejection
    route = find_route(state, name, command.caller, principal)
    if previous and previous.sequence == command.sequence:
        if isinstance(route, Rejection):
            return route
        return check_cost(name, route.limits(state, now_ms), command.need) or Outcome(DONE)
    if isinstance(route, Rejection) and not previous:
        return route

    if name in state.throttle.providers:
        yield from health.report(provider, command.feedback, principal, now_ms)
        yield from health.report_probe(provider, command.holder, command.probe, now_ms)
    record = _renew(provider, command, principal, now_ms)
    if isinstance(route, Rejection):
        yield record
        return route
    limits = [_after_renewal(limit, previous, record) for limit in route.limits(state, now_ms)]
    if rejection := check_cost(name, limits, command.need):
        yield record
        return rejection

    if previous:
        record = replace(record, tag=refund_tag(limits, previous, record))
    want = max_costs(command.need, command.want)
    record = _extend(record, route, limits, command.need, want, wait=command.wait)
    is_healthy = not health.check(provider, command.holder, now_ms, may_probe=False)
    wants_share = command.fallback and not command.caller.allocation_id
    if wants_share and is_healthy and fallback.can_lease(limits, record):
        record = replace(record, fallback_until_ms=now_ms + throttle.FALLBACK_MS + HOLD_MS)
    yield record
    if command.need and record.reason:
        yield _throttled_event(record, wait=command.wait)
    return Outcome(DONE)


def acquire(state: State, command: AcquirePermit, principal: str) -> Decision:
    """Admit one call. If it is throttled, `throttled_by` reads the reason from the outcome."""
    name, now_ms = provider_name(state, command.caller, command.permit_id), state.now_ms
    provider, cost = state.throttle.provider(name), command.cost
    if rejection := _check_holder(provider, command.permit_id, principal):
        return rejection
    previous = provider.holders.get(command.permit_id)
    if previous and (previous.granted or previous.settled):
        is_retry = previous.granted == cost
        return Outcome(DONE) if is_retry else Rejection(rejections.KEY_REUSED, "permit_id")
    route = find_route(state, name, command.caller, principal)
    if isinstance(route, Rejection):
        return route
    limits = route.limits(state, now_ms)
    if rejection := check_cost(name, limits, cost):
        return rejection

    expires_ms, tag = now_ms + (command.hold_ms or HOLD_MS), previous.tag if previous else 0
    record = RateDrawn(name, command.permit_id, principal, 0, expires_ms, tag=tag)
    record = _extend(record, route, limits, cost, cost, wait=command.wait)
    if record.granted:
        held = _without_requests(cost) if command.hold_ms else ()
        charged = subtract_costs(cost, held)
        yield replace(record, held=held, charged=charged, used_total=charged)
        return Outcome(DONE)
    # Only a place in line needs state, so refused calls cannot fill the table of holders.
    if record.claim:
        yield replace(record, expires_ms=record.claim_until_ms)
    elif previous:
        yield HoldExpired(name, command.permit_id)
    yield _throttled_event(record, wait=command.wait)
    numbers = (("retry_after_ms", record.retry_after_ms),)
    blocker = Rejection(record.reason, record.limiting_dimension, record.limiting_scope, numbers)
    return Outcome(QUEUED, rejection=blocker)


def _throttled_event(record: RateDrawn, *, wait: bool) -> CallThrottled:
    """Attribute a refusal. A waiter asks again within `POLL_MS`, so the waits add up."""
    scope = record.limiting_scope
    if scope.startswith(throttle.ALLOCATION_PREFIX):
        scope = throttle.ALLOCATION_PREFIX  # One blocker for all allocations keeps rollups small.
    name = blockers.SCOPE_SEPARATOR.join(filter(None, (record.name, scope)))
    blocker = (
        blockers.Blocker(blockers.RATE_LIMIT, record.limiting_dimension, name)
        if record.limiting_dimension
        else blockers.Blocker(blockers.PROVIDER_HEALTH, record.reason, record.name)
    )
    waits = wait and record.reason != throttle.BILLING
    wait_ms = min(record.retry_after_ms or throttle.POLL_MS, throttle.POLL_MS) if waits else 0
    return CallThrottled(record.name, blocker.encode(), record.agent_type, wait_ms)


def throttled_by(outcome: Outcome) -> Throttled | None:
    """Return the reason that `acquire` granted nothing, or None if it admitted the call."""
    blocker = outcome.rejection
    if blocker is None:
        return None
    return Throttled(blocker.code, blocker.number("retry_after_ms"), blocker.subject, blocker.field)


def settle(state: State, command: SettlePermit, principal: str) -> Decision:
    """Charge a permit's actual cost. The outcome's count is 1 if the permit was still open."""
    name, permit_id, now_ms = command.name, command.permit_id, state.now_ms
    provider = state.throttle.providers.get(name)
    if provider is None:
        return Rejection(rejections.UNKNOWN_RATE_LIMIT, "name", name)
    if rejection := _check_holder(provider, permit_id, principal):
        return rejection
    permit = provider.holders.get(permit_id)
    if permit and permit.settled:
        return Outcome(DONE)
    feedback = command.feedback
    yield from health.report(provider, feedback, principal, now_ms)
    if not permit and feedback.successes and not feedback.failures:
        # If every probe outlasts its permit, only late results can close the breaker.
        yield from health.count_probe_success(provider)
    elif feedback.successes or feedback.failures:
        probe = throttle.PROBE_FAILED if feedback.failures else throttle.PROBE_SUCCEEDED
        yield from health.report_probe(provider, permit_id, probe, now_ms)
    # The record stays for a while, so that a retry does not repeat the feedback.
    record = RateDrawn(name, permit_id, principal, 0, now_ms + HOLD_MS, settled=True)
    if not permit or not permit.granted:
        yield record
        return Outcome(DONE)
    used = command.used if command.measured else permit.granted
    yield replace(
        record,
        scopes=permit.scopes,
        charged=subtract_costs(used, permit.used_total),
        agent_type=permit.agent_type,
        workflow=permit.workflow,
    )
    return Outcome(DONE, count=1)


def _check_holder(
    provider: Provider, holder: str, principal: str, sequence: int = 0
) -> Rejection | None:
    """Check that the caller may create or update a holder. A permit has no sequence number."""
    previous = provider.holders.get(holder)
    if previous is None:
        if len(provider.holders) < throttle.HOLDERS_MAX:
            return None
        numbers = (("limit", throttle.HOLDERS_MAX),)
        return Rejection(rejections.THROTTLE_FULL, rejections.HOLDER, provider.name, numbers)
    if previous.principal != principal:
        return Rejection(rejections.WRONG_OWNER, rejections.HOLDER, holder)
    if bool(previous.sequence) != bool(sequence):
        return Rejection(rejections.KEY_REUSED, rejections.HOLDER if sequence else "permit_id")
    if sequence < previous.sequence:
        sequences = (("given", sequence), ("latest", previous.sequence))
        return Rejection(rejections.STALE_DRAW, "sequence", holder, sequences)
    return None


def _renew(provider: Provider, command: DrawRate, principal: str, now_ms: int) -> RateDrawn:
    """Build the record of a draw that settles and renews, but grants nothing."""
    previous = provider.holders.get(command.holder)
    # An unknown holder's earlier use was charged when its hold expired.
    baseline = previous.used_total if previous else command.used_total
    return RateDrawn(
        provider.name,
        command.holder,
        principal,
        command.sequence,
        expires_ms=now_ms + HOLD_MS,
        scopes=previous.scopes if previous else (),
        used_total=max_costs(baseline, command.used_total),
        charged=subtract_costs(command.used_total, baseline),
        held=min_costs(previous.held, command.keep) if previous else (),
        tag=previous.tag if previous else provider.clock,
        keeps_fallback=command.fallback,
        fresh=previous is None,
        probe=command.probe == throttle.PROBE_RUNNING and command.holder in provider.health.probers,
        agent_type=previous.agent_type if previous else "",
        workflow=previous.workflow if previous else "",
    )


def _after_renewal(limit: Limit, previous: RateDrawn | None, record: RateDrawn) -> Limit:
    released = previous.held if previous and limit.scope in previous.scopes else ()
    return settle_hold(limit, released=released, charged=record.charged, held=record.held)


def _extend(
    record: RateDrawn,
    route: Route,
    limits: Sequence[Limit],
    need: Vector,
    want: Vector,
    *,
    wait: bool,
) -> RateDrawn:
    """Add a grant to a record, or the reason for none."""
    provider, now_ms = route.provider, limits[0].updated_ms
    probing = provider.health.breaker == throttle.HALF_OPEN
    may_probe = bool(need) and not record.probe
    blocked = health.check(provider, record.holder, now_ms, may_probe=may_probe)
    if blocked or not want:
        turn = Turn(record.tag, throttled=blocked)
    else:
        line = Line(route, limits, record.holder, now_ms, record.tag)
        turn = line.take(need, need if probing else want, wait=wait)
    throttled = turn.throttled or Throttled("")
    return replace(
        record,
        scopes=route.scopes,
        agent=route.agent_id,
        agent_type=route.agent_type,
        workflow=route.workflow,
        granted=turn.granted,
        held=add_costs(record.held, turn.granted),
        rank=route.rank,
        tag=turn.tag,
        clock=turn.clock,
        claim=turn.claim.cost,
        claim_depth=turn.claim.depth,
        claim_until_ms=turn.claim.until_ms,
        reason=throttled.reason,
        retry_after_ms=throttled.retry_after_ms,
        limiting_scope=throttled.scope,
        limiting_dimension=throttled.dimension,
        probe=record.probe or (probing and bool(turn.granted)),
    )


def _without_requests(cost: Vector) -> Vector:
    return tuple(pair for pair in cost if pair[0] != throttle.REQUESTS)
