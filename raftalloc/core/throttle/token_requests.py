"""Decide token requests by limiters, and the one-call permits that are built on the same token holds.

A grant does not lower a token bucket's level. It adds to the holder's token hold, and only the part
of the level that no one holds can be granted. The client spends its hold locally. Each token
request then has three steps:

1. Settle: charge the use that the client reports, which lowers the level.
2. Renew: keep the part of the hold that the client still needs, and release the rest.
3. Extend: grant more, at least `need` and at most `want`, if the provider's health, the budgets and
   the fair queue allow it.

So every admitted call is either charged or covered by a hold, and a hold that expires is charged in
full.

For example, a bucket has 10 tokens, and a holder is granted 6. The level stays at 10, of which 4
can be granted. Its next token request reports 4 as used and keeps nothing. The level is then 6, and
all 6 can be granted.

A holder that gets nothing and waits either polls or sleeps, and keeps its place in `fair_queue`.

A permit is a holder with sequence number 0. `acquire` admits its call, and `settle` reports the cost.
"""

from collections.abc import Iterator, Sequence

from raftalloc.core.decide.allocations import Decision
from raftalloc.core.model import rejections
from raftalloc.core.model.accounting.billing import BUDGET_HELD
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.records import DONE, QUEUED, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.scheduling import blockers
from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import (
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
from raftalloc.core.model.throttling.throttle_events import (
    CallThrottled,
    HoldExpired,
    RateDrawn,
    amended,
)
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.buckets import Limit
from raftalloc.core.state.throttle.limits import Provider
from raftalloc.core.state.throttle.teams import slots_of
from raftalloc.core.throttle import billing, fallback, health, held_rates, reports
from raftalloc.core.throttle.allowed_models import check_model
from raftalloc.core.throttle.buckets import earliest_ms
from raftalloc.core.throttle.callers import (
    ALLOCATION_RANK,
    Route,
    check_cost,
    find_route,
    provider_name,
    recorded_route,
)
from raftalloc.core.throttle.circuits import Membership
from raftalloc.core.throttle.fair_queue import SLEEP_MS_MIN, FairQueue, Turn, refund_tag
from raftalloc.core.throttle.team_order import team_clock


def request_tokens(state: State, command: DrawRate, principal: str, now_ms: int) -> Decision:
    """Settle and renew a hold, then extend it. The holder's record carries the result."""
    name = provider_name(state, command.caller, command.holder)
    provider = state.throttle.provider(name)
    previous = provider.holders.get(command.holder)
    if rejection := _check_holder(provider, command.holder, principal, command.sequence):
        return rejection
    route = find_route(state, name, command.caller, principal)
    if previous and previous.sequence == command.sequence:
        return _answer_retry(state, route, previous, command, now_ms)
    if isinstance(route, Rejection) and not previous:
        # No record is stored, but the calls that were already made must still be billed.
        renewed = _renew(state, provider, command, principal, now_ms)
        yield from billing.read_meter(state, route, command, renewed)
        return route

    # Settle and renew, even if the token request is then rejected.
    if name in state.throttle.providers:  # Otherwise `provider` is a blank that is not stored.
        yield from reports.report_token_request(state, provider, route, command, principal)
    renewed = _renew(state, provider, command, principal, now_ms)
    payer = route
    if previous and isinstance(route, Rejection) and route.code == rejections.UNKNOWN_QUOTA:
        payer = recorded_route(provider, previous)  # The calls that were admitted are still billed.
    yield from billing.read_meter(state, payer, command, renewed)
    if isinstance(route, Rejection):
        yield renewed
        return route
    # `running` is the client's calls in flight, which only a concurrency limit records. `_renew` can
    # lower the count but not raise it, because it does not know the route.
    if command.running and provider.counts_running(route.scopes):
        renewed = amended(renewed, running=command.running)
    route = held_rates.choose_route(state, route, command, principal, now_ms, renewed)
    # `renewed` is not applied yet, so work out what its settlement leaves of each limit.
    limits = held_rates.renewed_limits(state, route, renewed, now_ms)
    funded = billing.FundedCalls(state, route, command, principal, now_ms)
    if rejection := check_cost(name, limits, command.need) or funded.rejection:
        yield renewed
        return rejection

    # Extend.
    tag = refund_tag(limits, previous, renewed) if previous else team_clock(route)
    member = Membership.of(state, route, renewed)
    extended = _extend(renewed, tag, member, limits, command.need, funded, command)
    record = _with_lifetimes(extended, member, limits, command, now_ms)
    yield record
    yield from funded.hold(command, record)
    yield from _count_sleep(previous, now_ms)
    if command.need and record.reason:  # A request in advance, without `need`, delays no call.
        yield _throttled_event(record, _expected_wait_ms(record, command))
    return Outcome(DONE)


def _answer_retry(
    state: State, route: Route | Rejection, previous: RateDrawn, command: DrawRate, now_ms: int
) -> Outcome | Rejection:
    """Answer a repeated token request without an event.

    `previous` holds the original grant, but rejections are not stored, so their checks are made again.
    """
    if isinstance(route, Rejection):
        return route
    route = held_rates.last_route(route, previous)
    over_budget = None
    if not previous.granted:
        over_budget = billing.FundedCalls(
            state, route, command, previous.principal, now_ms
        ).rejection
    too_large = check_cost(previous.name, route.limits(state, now_ms), command.need)
    return too_large or over_budget or Outcome(DONE)


def _with_lifetimes(
    record: RateDrawn, member: Membership, limits: Sequence[Limit], command: DrawRate, now_ms: int
) -> RateDrawn:
    """Return the record with the end of any fallback lease, and a later expiry for an idle sleeper."""
    if command.fallback and _may_lease_fallback(member, limits, record, command, now_ms):
        # The lease outlasts the `FALLBACK_MS` for which the client may use it.
        record = amended(record, fallback_until_ms=now_ms + throttle.FALLBACK_MS + HOLD_MS)
    # A sleeper that holds no tokens, slots, probe or budget need not renew, so its record lasts longer.
    if record.sleeps_for and not (needs_renewal(record) or command.billing.keep):
        record = amended(record, expires_ms=now_ms + throttle.SLEEP_MS)
    return record


def _may_lease_fallback(
    member: Membership, limits: Sequence[Limit], record: RateDrawn, command: DrawRate, now_ms: int
) -> bool:
    """Return whether a holder may have a share of the rate set aside for outages; see `fallback`."""
    if command.caller.allocation_id or not fallback.can_lease(limits, record):
        return False
    if record.held_rate and not any(limit.spec.rates for limit in limits):
        return False  # Only a configured limit can set a share aside.
    if billing.is_budgeted(member.state, member.route):
        return False  # No budget can be checked during an outage.
    if check_model(member.state, member.route.agent_type, member.route.model):
        return False
    return not health.check(member, command.holder, now_ms, may_probe=False)  # Not while stopped.


def acquire(state: State, command: AcquirePermit, principal: str, now_ms: int) -> Decision:
    """Admit one call. If it is throttled, `throttled_by` reads the reason from the outcome."""
    name = provider_name(state, command.caller, command.permit_id)
    provider = state.throttle.provider(name)
    cost = command.cost
    if rejection := _check_holder(provider, command.permit_id, principal):
        return rejection
    previous = provider.holders.get(command.permit_id)
    # A permit is used once. Asking for the same cost again before it is settled is a retry.
    if previous and (previous.granted or previous.settled):
        is_retry = previous.granted == cost
        return Outcome(DONE) if is_retry else Rejection(rejections.KEY_REUSED, "permit_id")
    route = find_route(state, name, command.caller, principal)
    if isinstance(route, Rejection):
        return route
    route = held_rates.choose_route(state, route, command, principal, now_ms)
    limits = route.limits(state, now_ms)
    funded = billing.FundedCalls(state, route, command, principal, now_ms)
    if funded.rejection and previous:  # The call gives up its place in the queue.
        yield HoldExpired(name, command.permit_id)
    if rejection := check_cost(name, limits, cost) or funded.rejection:
        return rejection

    # From here on, `previous` can only be an earlier attempt that was throttled.
    expires_ms = now_ms + (command.hold_ms or HOLD_MS)
    tag = previous.tag if previous else 0
    record = RateDrawn(
        name,
        command.permit_id,
        principal,
        sequence=0,
        expires_ms=expires_ms,
        metered=state.rules.billed_calls,
    )
    member = Membership.of(state, route, record)
    record = _extend(record, tag, member, limits, cost, funded, command)
    if record.granted:
        yield _admitted_permit(record, route, command)
        yield from funded.admit(command, principal)
        yield from _count_sleep(previous, now_ms)
        return Outcome(DONE)
    yield from _update_queue_place(record, previous, now_ms)
    yield from _count_sleep(previous, now_ms)
    yield _throttled_event(record, _expected_wait_ms(record, command))
    return _throttled_outcome(record)


def _admitted_permit(record: RateDrawn, route: Route, command: AcquirePermit) -> RateDrawn:
    """Split a granted permit's cost into what is charged now and what is held.

    The request is charged at once. With `hold_ms`, its tokens stay held until it is settled.
    """
    cost = command.cost
    held = _without_requests(cost) if command.hold_ms else ()
    charged = subtract_costs(cost, held)
    running = 0
    if route.provider.counts_running(route.scopes):
        running = dict(cost).get(throttle.REQUESTS, 0)
    return amended(record, held=held, charged=charged, used_total=charged, running=running)


def _update_queue_place(
    record: RateDrawn, previous: RateDrawn | None, now_ms: int
) -> Iterator[RateDrawn | HoldExpired]:
    """Store a throttled permit only while it waits, so that such calls cannot fill the table of holders."""
    if record.sleeps_for:
        yield amended(record, expires_ms=now_ms + throttle.SLEEP_MS)
    elif record.claim or record.awaited_budget:
        yield amended(record, expires_ms=record.claim_until_ms)
    elif previous:  # It no longer waits, so remove the record of its earlier attempt.
        yield HoldExpired(record.name, record.holder)


def _throttled_outcome(record: RateDrawn) -> Outcome:
    """Encode the reason that a permit was not granted. `throttled_by` decodes it."""
    numbers: Vector = (("retry_after_ms", record.retry_after_ms),)
    if record.earliest_ms:
        numbers += (("earliest_ms", record.earliest_ms),)
    # `Rejection` is only a container here, which lets the outcome be stored for retries.
    blocker = Rejection(record.reason, record.limiting_dimension, record.limiting_scope, numbers)
    return Outcome(QUEUED, rejection=blocker)


def needs_renewal(record: RateDrawn) -> bool:
    """Return whether a holder has anything that must be taken back soon if it dies."""
    return bool(record.held or record.running or record.probe)


def _expected_wait_ms(record: RateDrawn, command: DrawRate | AcquirePermit) -> int:
    """Return the waiting time to record for a caller that was just throttled."""
    would_time_out = 0 < command.timeout_ms < record.earliest_ms
    if not command.wait or record.reason == throttle.BILLING or would_time_out:
        return 0
    if record.sleeps_for:
        # 0 would mean that it does not wait. `_count_sleep` adds the rest when it requests tokens again.
        return 1
    # A polling holder requests tokens again within `POLL_MS`.
    return min(record.retry_after_ms or throttle.POLL_MS, throttle.POLL_MS)


def _count_sleep(previous: RateDrawn | None, now_ms: int) -> Iterator[CallThrottled]:
    """Count the time that a holder has slept, beyond the millisecond counted in advance."""
    if previous and previous.sleeps_for and now_ms > previous.asleep_since_ms + 1:
        yield _throttled_event(previous, now_ms - previous.asleep_since_ms - 1)


def _throttled_event(record: RateDrawn, wait_ms: int) -> CallThrottled:
    """Build the event that attributes a throttled call, or its wait, to a blocker."""
    scope = throttle.configured_scope(record.limiting_scope)
    if scope.startswith((throttle.ALLOCATION_PREFIX, throttle.CAPACITY_SCOPE)):
        scope = throttle.ALLOCATION_PREFIX  # One blocker for all allocations keeps rollups small.
    if record.reason == BUDGET_HELD:
        quota = scope.removeprefix(throttle.QUOTA_PREFIX)
        blocker = blockers.Blocker(blockers.BUDGET, record.limiting_dimension, quota)
    elif scope.startswith(throttle.SLOWED_PREFIXES) and record.limiting_dimension:
        # The provider's 429s cause this wait, and a higher limit would only bring more of them.
        blocker = blockers.Blocker(blockers.PROVIDER_HEALTH, throttle.PAUSED, record.name)
    elif record.limiting_dimension:
        limit_name = blockers.SCOPE_SEPARATOR.join(filter(None, (record.name, scope)))
        blocker = blockers.Blocker(blockers.RATE_LIMIT, record.limiting_dimension, limit_name)
    else:  # A pause, breaker or billing block.
        blocker = blockers.Blocker(blockers.PROVIDER_HEALTH, record.reason, record.name)
    return CallThrottled(record.name, blocker.encode(), record.agent_type, wait_ms)


def throttled_by(outcome: Outcome) -> Throttled | None:
    """Return the reason that `acquire` granted nothing, or None if it admitted the call."""
    blocker = outcome.rejection
    if blocker is None:
        return None
    return Throttled(
        blocker.code,
        blocker.number("retry_after_ms"),
        blocker.subject,
        blocker.field,
        dict(blocker.numbers).get("earliest_ms", 0),
    )


def settle(state: State, command: SettlePermit, principal: str) -> Decision:
    """Charge a permit's actual cost. The outcome's count is 1 if the permit was still open."""
    name = command.name
    permit_id = command.permit_id
    now_ms = state.now_ms
    provider = state.throttle.providers.get(name)
    if provider is None:
        return Rejection(rejections.UNKNOWN_RATE_LIMIT, "name", name)
    if rejection := _check_holder(provider, permit_id, principal):
        return rejection
    permit = provider.holders.get(permit_id)
    if permit and permit.settled:
        return Outcome(DONE)
    yield from reports.report_settlement(state, provider, command, principal)
    # The record stays for a while, so that a retry does not repeat the feedback.
    record = RateDrawn(
        name, permit_id, principal, sequence=0, expires_ms=now_ms + HOLD_MS, settled=True
    )
    if not permit or not permit.granted:  # It has expired and been charged, or was never admitted.
        yield record
        return Outcome(DONE)
    used = command.used if command.measured else permit.granted
    yield amended(
        record,
        scopes=permit.scopes,
        charged=subtract_costs(used, permit.used_total),  # Less what its admission charged.
        agent_type=permit.agent_type,
        workflow=permit.workflow,
        model=permit.model,
        rank=_kept_rank(state, permit),
        metered=permit.metered,
        rate_limited=command.feedback.rate_limited if state.rules.observed_pace else 0,
    )
    yield from billing.settle_permit(state, command)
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
    was_permit = previous.sequence == 0
    is_permit = sequence == 0
    if was_permit != is_permit:
        return Rejection(rejections.KEY_REUSED, "permit_id" if is_permit else rejections.HOLDER)
    if sequence < previous.sequence:
        sequences = (("given", sequence), ("latest", previous.sequence))
        return Rejection(rejections.STALE_DRAW, "sequence", holder, sequences)
    return None


def _renew(
    state: State, provider: Provider, command: DrawRate, principal: str, now_ms: int
) -> RateDrawn:
    """Build the record of a token request that settles and renews, but grants nothing."""
    previous = provider.holders.get(command.holder)
    # The client reports its cumulative use, and is charged for the increase over `baseline`.
    # An unknown holder's earlier use was charged when its hold expired.
    baseline = previous.used_total if previous else command.used_total
    held = min_costs(previous.held, command.keep) if previous else ()
    expires_ms = now_ms + HOLD_MS
    is_idle = not (held or command.need or command.want or command.running)
    # `sleep` says that the client can sleep instead of polling.
    if command.sleep and is_idle:
        # Round up to a second, so that idle holders share the log entry that removes them.
        expires_ms += -expires_ms % 1_000
    # A probe continues only if the client still runs it, and its circuit still awaits the result.
    is_probing = False
    probe_until_ms = previous.probe_until_ms if previous else 0
    if command.probe == throttle.PROBE_RUNNING and previous is not None:
        member = Membership.of(state, recorded_route(provider, previous), previous)
        is_probing = member.is_prober(command.holder)
        if is_probing:  # One that began under older rules has no expiry yet.
            probe_until_ms = probe_until_ms or health.probe_expiry_ms(member, now_ms)
    return RateDrawn(
        provider.name,
        command.holder,
        principal,
        command.sequence,
        expires_ms=expires_ms,
        scopes=previous.scopes if previous else (),
        used_total=max_costs(baseline, command.used_total),
        charged=subtract_costs(command.used_total, baseline),
        held=held,
        tag=previous.tag if previous else provider.clock,
        rank=_kept_rank(state, previous),
        keeps_fallback=command.fallback,
        fresh=previous is None,
        held_rate=previous is not None and previous.held_rate,
        probe=is_probing,
        probe_until_ms=probe_until_ms,
        agent_type=previous.agent_type if previous else "",
        workflow=previous.workflow if previous else "",
        model=command.caller.model,
        metered=state.rules.billed_calls,
        prepaid=min_costs(_without_requests(command.prepaid), held),
        running=min(previous.running, command.running) if previous else 0,
        rate_limited=command.feedback.rate_limited if state.rules.observed_pace else 0,
    )


def _kept_rank(state: State, previous: RateDrawn | None) -> int:
    """Return the rank of a record that only settles, so that its use counts where it was granted."""
    if previous and previous.rank != ALLOCATION_RANK and state.rules.team_limiter_shares:
        return previous.rank
    return 0


def _extend(
    record: RateDrawn,
    tag: int,
    member: Membership,
    limits: Sequence[Limit],
    need: Vector,
    funded: billing.FundedCalls,
    command: DrawRate | AcquirePermit,
) -> RateDrawn:
    """Add a grant to a record, or the reason for none.

    The provider's health is checked first, then the budgets (`funded`), and last the fair queue, in
    which the holder has the position `tag`.
    """
    route = member.route
    now_ms = limits[0].updated_ms  # The limits have just been refilled.
    previous = route.provider.holders.get(record.holder)
    has_moved = previous and (previous.agent_type, previous.rank) != (route.agent_type, route.rank)
    if has_moved and member.state.rules.team_limiter_shares:
        tag = team_clock(route)  # A tag means nothing in another team.
    would_probe = bool(member.awaiting_probe(now_ms))
    # A probe must be a real call, not a token request in advance, and a holder runs only one at a time.
    may_probe = bool(need) and not health.has_current_probe(record, now_ms)
    blocked = health.check(member, record.holder, now_ms, may_probe=may_probe)
    blocked = blocked or funded.blocked
    want = funded.want
    paused_ms = blocked.retry_after_ms if blocked and blocked.reason == throttle.PAUSED else 0
    may_sleep = command.sleep and command.wait and bool(need) and not route.must_poll
    if blocked or not want:  # Skip the fair queue.
        awaits_budget = funded.may_queue and blocked is funded.blocked
        is_long_wait = awaits_budget or paused_ms > SLEEP_MS_MIN
        turn = Turn(tag, throttled=blocked, sleeps=may_sleep and is_long_wait)
    else:
        freed_slots = 0 if has_moved else slots_of(previous) - slots_of(record)
        queue = FairQueue(
            member.state,
            route,
            limits,
            record.holder,
            now_ms,
            tag,
            principal=record.principal,
            freed_slots=freed_slots,
        )
        largest_grant = need if would_probe else want  # A probe is a single call.
        turn = queue.take(need, largest_grant, wait=command.wait, may_sleep=may_sleep)
    soonest_ms = 0  # The shortest possible wait, as a duration.
    if turn.throttled and (may_sleep or command.timeout_ms):
        soonest_ms = max(paused_ms, earliest_ms(limits, need))
    would_time_out = 0 < command.timeout_ms < soonest_ms
    if would_time_out:  # It takes no place.
        turn = Turn(turn.tag, throttled=turn.throttled)
    throttled = turn.throttled or Throttled(reason="")  # An empty reason means not throttled.
    deadline_ms = now_ms + command.timeout_ms if command.timeout_ms else 0
    record = amended(
        record,
        scopes=route.scopes,
        agent=route.agent_id,
        agent_type=route.agent_type,
        workflow=route.workflow,
        granted=turn.granted,
        held=add_costs(record.held, turn.granted),
        rank=route.rank,
        held_rate=route.held_rate,
        tag=turn.tag,
        clock=turn.clock,
        claim=turn.earmark.cost,
        claim_depth=turn.earmark.depth,
        claim_until_ms=turn.earmark.until_ms,
        reason=throttled.reason,
        retry_after_ms=throttled.retry_after_ms,
        limiting_scope=throttled.scope,
        limiting_dimension=throttled.dimension,
        model=route.model,
        sleeps_for=need if turn.sleeps else (),
        asleep_since_ms=now_ms if turn.sleeps else 0,
        deadline_ms=deadline_ms if turn.sleeps else 0,
        earliest_ms=soonest_ms,
    )
    if would_probe and turn.granted:
        record = amended(record, probe=True, probe_until_ms=health.probe_expiry_ms(member, now_ms))
    return record if would_time_out else funded.with_place(record)


def _without_requests(cost: Vector) -> Vector:
    return tuple(
        (dimension, amount) for dimension, amount in cost if dimension != throttle.REQUESTS
    )
