"""Rate limiting events. The storage rules of `events` apply."""

from dataclasses import dataclass, fields
from operator import attrgetter
from typing import Final

from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.throttling.throttle import Circuit, LimitSpec


@dataclass(frozen=True, slots=True)
class RateLimitSet:
    """A rate limit was created or replaced.

    Attributes:
        name: The provider.
        scope: Empty for the whole provider, `quota:NAME`, `each_agent:QUOTA` or `agent:ID`.
        spec: Rates, fallback set-aside, and breaker and AIMD settings.
    """

    name: str
    scope: str
    spec: LimitSpec


@dataclass(frozen=True, slots=True)
class RateLimitDeleted:
    """A rate limit was deleted. Its levels are kept until they have refilled.

    Attributes:
        name: The provider.
        scope: The limit's scope.
    """

    name: str
    scope: str


@dataclass(frozen=True, slots=True)
class RateLimitSwept:
    """The levels of a deleted limit, of a copy, or of one derived from allocations, were checked for removal.

    Attributes:
        name: The provider.
        scope: The limit's scope.
        next_ms: Time of the next check, or 0 if the levels were removed.
    """

    name: str
    scope: str
    next_ms: int = 0


@dataclass(frozen=True, slots=True)
class RateDrawn:
    """A holder settled, renewed or extended its hold on a provider's limits.

    Attributes:
        name: The provider.
        holder: ID of the limiter or permit.
        principal: The hold's owner.
        sequence: Number of the draw, or 0 for a permit.
        expires_ms: Time when the hold is charged in full unless renewed.
        scopes: The limits that the hold counts against, narrowest first.
        agent: The calling agent.
        used_total: The holder's cumulative use.
        charged: Use charged by this event.
        granted: Tokens granted by this event.
        held: The resulting hold.
        rank: The priority class, or 5 for an allocation's own rate.
        tag: Virtual time that orders holders of equal rank.
        clock: The provider's virtual time after a grant, otherwise 0.
        claim: Tokens that callers behind this one must leave.
        claim_depth: Number of leading `scopes` that the claim applies to. It covers a model's scope only if this is 1.
        claim_until_ms: Time when the claim lapses.
        reason: The reason that nothing was granted, if any.
        retry_after_ms: Estimated wait.
        limiting_scope: The limit that was short of tokens.
        limiting_dimension: The dimension that was short.
        keeps_fallback: Whether the holder may still be using a fallback share.
        fallback_until_ms: End of the fallback lease, if this event granted or renewed one.
        fresh: Whether the holder was unknown before this draw.
        probe: Whether the holder is probing a half-open breaker.
        settled: Whether the permit has been settled.
        agent_type: The caller's agent type, or its allocation's quota.
        workflow: The workflow of the caller or its allocation, if any.
        model: The model that the holder calls, if it names one.
        prepaid: The part of `held` that has already been taken out of the buckets.
        running: Requests in flight, under a concurrency limit.
        sleeps_for: The cost for which the holder awaits a wake-up, if it does.
        asleep_since_ms: Time of this event, if the holder sleeps.
        deadline_ms: Time when the sleeping call gives up, or 0.
        earliest_ms: The shortest possible wait.
        metered: Whether `CallsBilled` events record the bill for this use.
        rate_limited: Number of 429 responses that the holder reported.
        awaited_budget: The budget in whose queue the holder has a place until `claim_until_ms`, if any.
        awaited_bill: The estimate that must fit the budgets for its next call to start.
        budget_claim: The part of that budget, in unit-ms, that later callers of equal rank must leave.
        budget_since_ms: Time when it began to wait for a budget.
        probe_until_ms: Time from which its latest probe makes way for another, or 0 if it had none.
        held_rate: Whether it uses an allocation's rate without having named the allocation.
    """

    name: str
    holder: str
    principal: str
    sequence: int
    expires_ms: int
    scopes: tuple[str, ...] = ()
    # Not `agent_id`, which would index every draw in the agent's allocation history.
    agent: str = ""
    used_total: Vector = ()
    charged: Vector = ()
    granted: Vector = ()
    held: Vector = ()
    rank: int = 0
    tag: int = 0
    clock: int = 0
    claim: Vector = ()
    claim_depth: int = 0
    claim_until_ms: int = 0
    reason: str = ""
    retry_after_ms: int = 0
    limiting_scope: str = ""
    limiting_dimension: str = ""
    keeps_fallback: bool = False
    fallback_until_ms: int = 0
    fresh: bool = False
    probe: bool = False
    settled: bool = False
    agent_type: str = ""
    workflow: str = ""
    model: str = ""
    prepaid: Vector = ()
    running: int = 0
    sleeps_for: Vector = ()
    asleep_since_ms: int = 0
    deadline_ms: int = 0
    earliest_ms: int = 0
    metered: bool = False
    rate_limited: int = 0
    awaited_budget: str = ""
    awaited_bill: Vector = ()
    budget_claim: int = 0
    budget_since_ms: int = 0
    probe_until_ms: int = 0
    held_rate: bool = False


_POSITIONS: Final = {field.name: position for position, field in enumerate(fields(RateDrawn))}
_values_of: Final = attrgetter(*_POSITIONS)


def amended(record: RateDrawn, **changes: object) -> RateDrawn:
    """Copy a record with changes. Each token request does so repeatedly, and `dataclasses.replace` is slow."""
    values = list(_values_of(record))
    for name, value in changes.items():
        values[_POSITIONS[name]] = value
    return RateDrawn(*values)


@dataclass(frozen=True, slots=True)
class HoldExpired:
    """A holder was removed, and any tokens that it still held were charged.

    Attributes:
        name: The provider.
        holder: ID of the limiter or permit.
        charged: The remaining hold.
        agent_type: The holder's agent type, or its allocation's quota.
        workflow: The workflow of the holder or its allocation, if any.
        metered: Whether `CallsBilled` events record the bill for this use.
    """

    name: str
    holder: str
    charged: Vector = ()
    agent_type: str = ""
    workflow: str = ""
    metered: bool = False


@dataclass(frozen=True, slots=True)
class CallThrottled:
    """A caller needed tokens and got none.

    Attributes:
        name: The provider.
        blocker: The limit that was short, as `TYPE:KIND:NAME`.
        agent_type: The caller's agent type, or its allocation's quota.
        wait_ms: Time until the caller asks again, or 0 if it does not wait. A sleeping caller
            gets a second event with the time that it slept.
    """

    name: str
    blocker: str
    agent_type: str
    wait_ms: int


@dataclass(frozen=True, slots=True)
class CallsReported:
    """A provider's circuit breaker counted the outcomes of calls.

    Attributes:
        name: The provider.
        successes: Number of successful calls.
        failures: Number of server errors and timeouts.
        quota: The quota concerned, or empty for all.
        agent: The agent concerned, or empty for all.
        model: The model concerned, or empty for all.
        team: The configured quota that the calls count towards. Empty for a probe.
    """

    name: str
    successes: int
    failures: int = 0
    quota: str = ""
    agent: str = ""
    model: str = ""
    team: str = ""


@dataclass(frozen=True, slots=True)
class BreakerChanged:
    """A provider's circuit breaker changed state.

    Attributes:
        name: The provider.
        state: `closed`, `open` or `half_open`.
        cause: `FAILURES`, `TIMEOUT`, `PROBE_FAILED`, `PROBES_SUCCEEDED`, `OTHERS_SUCCEED` or `OPERATOR`.
        until_ms: Time when an open breaker becomes half-open.
        quota: The quota concerned, or empty for all.
        agent: The agent concerned, or empty for all.
        model: The model concerned, or empty for all.
        suspect: Quota, agent and model of the only caller that failed, if there was just one.
    """

    name: str
    state: str
    cause: str
    until_ms: int = 0
    quota: str = ""
    agent: str = ""
    model: str = ""
    suspect: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RateAdapted:
    """Adaptive throttling changed the rate of a provider or of one of its models.

    Attributes:
        name: The provider.
        percent: The new rate, as a percentage of `base_rate` if that is set, and of the configured rate.
        cause: `RATE_LIMITED`, `RECOVERY` or `OPERATOR`.
        next_ms: Time of the next increase, or 0 at the full rate.
        episode_until_ms: For a cut, the time until which further 429s cause no other cut.
        model: The model, or empty for the whole provider.
        base_rate: Calls per minute, derived from the observed rate, or 0 if only configured rates apply.
        quota: The quota whose account is concerned, or empty for the shared account.
        agent: The agent whose account is concerned, if any.
        suspect: The quota, agent and model of the caller whose 429 caused a cut.
    """

    name: str
    percent: int
    cause: str
    next_ms: int = 0
    episode_until_ms: int = 0
    model: str = ""
    base_rate: int = 0
    quota: str = ""
    agent: str = ""
    suspect: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ProviderPaused:
    """A 429 or Retry-After paused calls to a provider.

    Attributes:
        name: The provider.
        until_ms: End of the pause.
        principal: The client that reported it.
        quota: The quota concerned, or empty for all.
        agent: The agent concerned, or empty for all.
        model: The model concerned, or empty for all.
        probe_ms: Time of the next probe, or 0 to leave it as it is.
        suspect: Quota, agent and model to which a repeat of the error is confined.
    """

    name: str
    until_ms: int
    principal: str
    quota: str = ""
    agent: str = ""
    model: str = ""
    probe_ms: int = 0
    suspect: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ProviderBlocked:
    """A billing error blocked calls to a provider.

    Attributes:
        name: The provider.
        error: The provider's error code.
        principal: The client that reported it.
        quota: The quota concerned, or empty for all.
        agent: The agent concerned, or empty for all.
        model: The model concerned, or empty for all.
        probe_ms: Time of the next probe, or 0 to leave it as it is.
        suspect: Quota, agent and model to which a repeat of the error is confined.
    """

    name: str
    error: str
    principal: str
    quota: str = ""
    agent: str = ""
    model: str = ""
    probe_ms: int = 0
    suspect: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ProviderResumed:
    """An operator or a probe cleared a provider's billing block and pause.

    Attributes:
        name: The provider.
        quota: The quota concerned, or empty for all.
        agent: The agent concerned, or empty for all.
        model: The model concerned, or empty for all.
        cause: `PROBES_SUCCEEDED`, or empty for an operator.
    """

    name: str
    quota: str = ""
    agent: str = ""
    model: str = ""
    cause: str = ""


@dataclass(frozen=True, slots=True)
class ClaimDropped:
    """A sleeping holder lost its place in line, because it was no longer listening.

    Attributes:
        name: The provider.
        holder: ID of the limiter or permit.
    """

    name: str
    holder: str


@dataclass(frozen=True, slots=True)
class CircuitRemoved:
    """The health record of a quota, agent or model was removed after a time without errors.

    Attributes:
        name: The provider.
        quota: The quota concerned, or empty for all.
        agent: The agent concerned, or empty for all.
        model: The model concerned, or empty for all.
    """

    name: str
    quota: str = ""
    agent: str = ""
    model: str = ""


@dataclass(frozen=True, slots=True)
class LevelsLowered:
    """A provider reported that less is left than a limit had available.

    Attributes:
        name: The provider.
        scope: The limit's scope.
        remaining: The reported amounts.
        age_ms: Their age. The refill during that time is added to them.
    """

    name: str
    scope: str
    remaining: Vector
    age_ms: int


CircuitEvent = CallsReported | BreakerChanged | ProviderPaused | ProviderBlocked | ProviderResumed
HealthEvent = CircuitEvent | RateAdapted
ThrottleEvent = (
    RateLimitSet
    | RateLimitDeleted
    | RateLimitSwept
    | RateDrawn
    | HoldExpired
    | HealthEvent
    | ClaimDropped
    | CircuitRemoved
    | LevelsLowered
)


def circuit_of(event: HealthEvent | CircuitRemoved) -> Circuit:
    return Circuit(event.quota, event.agent, event.model)
