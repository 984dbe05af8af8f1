"""Rate limit configuration and commands. The storage rules of `commands` apply.

A cost is a `Vector` over `DIMENSIONS`, in whole units and without zeros. A limit is identified by
its provider's name and a scope, which says which callers it covers.
"""

import shlex
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftalloc.core.model.accounting.billing import NO_READING, MeterReading
from raftalloc.core.model.quantities import Vector

REQUESTS: Final = "requests"
DIMENSIONS: Final = ("input_tokens", "output_tokens", REQUESTS, "tokens")
SLOTS: Final = "concurrency"
"""The dimension of a bucket that is never charged, and in which each running request is held."""

PROVIDER_SCOPE: Final = ""
UNRESERVED_SCOPE: Final = "unreserved"
"""Callers without an allocation, who share the rate that allocations leave over."""
CAPACITY_SCOPE: Final = "capacity"
"""Callers under any allocation, who share the provider's registered capacity."""
QUOTA_PREFIX: Final = "quota:"
AGENT_PREFIX: Final = "agent:"
ALLOCATION_PREFIX: Final = "allocation:"
MODEL_PREFIX: Final = "model:"
"""The calls to one model, while 429s have lowered its rate. See `Circuit.slowed_scope`."""
SLOWED_ACCOUNT: Final = "slowed"
"""Starts the scope of all calls on one provider account, while they have a pace."""
SLOWED_PREFIXES: Final = (MODEL_PREFIX, SLOWED_ACCOUNT)
TENANT_PREFIX: Final = "tenant:"
"""A tenant's copy of an agent's limit. It has the same settings and its own buckets."""
EACH_AGENT_PREFIX: Final = "each_agent:"
"""A limit that every agent under a quota has for itself. See `core.throttle.agent_buckets`."""
CALLER_PREFIX: Final = "caller:"
"""One agent's copy of such a limit."""
COPY_PREFIXES: Final = (TENANT_PREFIX, CALLER_PREFIX)

SPEND_MS: Final = 1_000
"""How long a client may spend a grant. Must be well below `HOLD_MS`."""
HOLD_MS: Final = 10_000
"""How long a hold lasts without renewal."""
POLL_MS: Final = 2_000
"""The longest time between the token requests of a waiter that polls."""
SLEEP_MS: Final = 3_600_000
"""How long a sleeping waiter keeps its place without a token request. The leader drops absent ones sooner."""
PROBE_MS: Final = 60_000
"""The time between probes of a billing block or a long pause."""
FALLBACK_MS: Final = 300_000
"""How long a client may use its fallback share after its last token request."""
DAY_MS: Final = 86_400_000

COST_MAX: Final = 10**12
RATES_MAX: Final = 16
LIMITS_MAX: Final = 2_048
HOLDERS_MAX: Final = 32_768
"""Per provider, counting limiters and permits."""
AGENT_BUCKETS_MAX: Final = 131_072
"""The size of a provider's table of buckets; see `core.throttle.agent_buckets.check_room`."""

# Reasons for granting nothing.
RATE: Final = "RATE"
CONCURRENCY: Final = "CONCURRENCY"
QUEUED: Final = "QUEUED"
RESERVED: Final = "RESERVED"
PAUSED: Final = "PAUSED"
BREAKER_OPEN: Final = "BREAKER_OPEN"
BILLING: Final = "BILLING"

# Breaker states.
CLOSED: Final = "closed"
OPEN: Final = "open"
HALF_OPEN: Final = "half_open"

# Probe states, numbered as in the API.
NO_PROBE: Final = 0
PROBE_RUNNING: Final = 1
PROBE_SUCCEEDED: Final = 2
PROBE_FAILED: Final = 3

# The calls that an error stops, numbered as in the API.
STOPS_LIMIT: Final = 0
STOPS_QUOTA: Final = 1
STOPS_MODEL: Final = 2
STOPS_CALLER: Final = 3


class Circuit(NamedTuple):
    """The calls that share one breaker, pause and billing block. An empty field matches all."""

    quota: str = ""
    agent: str = ""
    model: str = ""

    @property
    def label(self) -> str:
        """The form in `Throttled.scope`, such as `quota:risk, model:large`."""
        # A comma in a name is doubled, so that no name can imitate the separator.
        pairs = self._asdict().items()
        return ", ".join(f"{key}:{value.replace(',', ',,')}" for key, value in pairs if value)

    @property
    def slowed_scope(self) -> str:
        """The scope of the limit that 429s impose on these calls. `from_label` reads it too."""
        prefix = Circuit(model=self.model).label or SLOWED_ACCOUNT
        account = self._replace(model="").label
        return f"{prefix}, {account}" if account else prefix

    @classmethod
    def from_label(cls, label: str) -> Circuit:
        parts = (part.partition(":") for part in label.replace(",,", "\n").split(", "))
        values = {key: value.replace("\n", ",") for key, _, value in parts}
        return cls(*(values.get(key, "") for key in cls._fields))


WHOLE_PROVIDER: Final = Circuit()


def tenant_scope(tenant: str, scope: str) -> str:
    """Return the scope of a tenant's copy of a limit, such as `tenant:risk, agent:worker_1`."""
    return _copy_scope(TENANT_PREFIX, tenant, scope) if tenant else scope


def caller_scope(agent_id: str, scope: str) -> str:
    """Return the scope of an agent's copy of a limit, such as `caller:acme, each_agent:customer`."""
    return _copy_scope(CALLER_PREFIX, agent_id, scope)


def _copy_scope(prefix: str, owner: str, scope: str) -> str:
    # A comma in a name is doubled, so that no name can imitate the separator.
    return f"{prefix}{owner.replace(',', ',,')}, {scope}"


def _split_copy(scope: str) -> tuple[str, str]:
    """Return the first owner that a copy's scope names, and the scope that it copies."""
    end = scope.replace(",,", "__").find(", ")
    return scope[scope.index(":") + 1 : end].replace(",,", ","), scope[end + 2 :]


def configured_scope(scope: str) -> str:
    """Return the scope under which a limit is configured. That is its own, unless it is a copy."""
    while scope.startswith(COPY_PREFIXES):
        _, scope = _split_copy(scope)
    return scope


def is_caller_scope(scope: str) -> bool:
    """Return whether a limit is one agent's copy of a limit for each agent."""
    return scope.startswith(COPY_PREFIXES) and configured_scope(scope).startswith(EACH_AGENT_PREFIX)


def quota_of(scope: str) -> str:
    """Return the quota on which a limit is configured, or an empty string if it has none."""
    has_quota = scope.startswith((QUOTA_PREFIX, EACH_AGENT_PREFIX))
    return scope.partition(":")[2] if has_quota else ""


def cost_dimension(dimension: str) -> str:
    """Return the part of a cost that a bucket of this dimension must have room for."""
    return REQUESTS if dimension == SLOTS else dimension


def add_costs(a: Vector, b: Vector) -> Vector:
    if not a or not b:
        return a or b
    total = dict(a)
    for dimension, amount in b:
        total[dimension] = total.get(dimension, 0) + amount
    return tuple(sorted(total.items()))


def subtract_costs(a: Vector, b: Vector) -> Vector:
    """Subtract in each dimension, stopping at zero."""
    if not a or not b:
        return a
    if a == b:
        return ()
    other = dict(b)
    return tuple([(name, rest) for name, amount in a if (rest := amount - other.get(name, 0)) > 0])


def min_costs(a: Vector, b: Vector) -> Vector:
    return subtract_costs(a, subtract_costs(a, b))


def max_costs(a: Vector, b: Vector) -> Vector:
    return add_costs(a, subtract_costs(b, a))


def describe_limit(name: str, scope: str) -> str:
    """Name a limit in a message: `openai`, or `openai (quota research)`."""
    if scope.startswith(EACH_AGENT_PREFIX):
        return f"{name} (each agent of quota {quota_of(scope)})"
    if is_caller_scope(scope):
        owner, copied = _split_copy(scope)
        if scope.startswith(TENANT_PREFIX):
            return describe_limit(name, copied)
        caller = f"agent {owner}" if owner else "callers without an agent ID"
        return f"{name} ({caller}, under the limit for each agent of quota {quota_of(copied)})"
    parts = ", ".join(part.replace(":", " ", 1) for part in scope.split(", "))
    return f"{name} ({parts})" if scope else name


@dataclass(frozen=True, slots=True)
class Rate:
    """A token bucket that gains `amount` per period, up to `burst`."""

    dimension: str
    amount: int
    period_ms: int
    burst: int


@dataclass(frozen=True, slots=True)
class BreakerPolicy:
    """See `BreakerPolicy` in throttle.proto."""

    disabled: bool = False
    failure_percent: int = 50
    minimum_calls: int = 20
    window_ms: int = 60_000
    open_ms: int = 30_000
    probes: int = 2


@dataclass(frozen=True, slots=True)
class AdaptivePolicy:
    """See `AdaptivePolicy` in throttle.proto."""

    disabled: bool = False
    min_percent: int = 10
    decrease_percent: int = 50
    increase_percent: int = 10
    interval_ms: int = 5_000


@dataclass(frozen=True, slots=True)
class LimitSpec:
    """See `RateLimit` in throttle.proto. Its concurrency is a rate of `SLOTS`.

    A `nested` limit for each agent applies beside that of a higher quota, and not instead.
    """

    rates: tuple[Rate, ...] = ()
    fallback_percent: int = 0
    fallback_clients: int = 0
    breaker: BreakerPolicy = BreakerPolicy()
    adaptive: AdaptivePolicy = AdaptivePolicy()
    own_account: bool = False
    nested: bool = False

    @property
    def concurrency(self) -> int:
        return next((rate.burst for rate in self.rates if rate.dimension == SLOTS), 0)


NO_LIMIT_SPEC: Final = LimitSpec()


@dataclass(frozen=True, slots=True)
class Caller:
    """See `ThrottleCaller` in throttle.proto. With an allocation, `name` may be empty.

    The leader sets `is_type_explicit` if the caller or its binding names `agent_type`.
    """

    name: str
    agent_id: str
    agent_type: str
    priority: int
    allocation_id: int = 0
    model: str = ""
    workflow_id: str = ""
    is_type_explicit: bool = False


NO_CALLER: Final = Caller("", "", "", 0)


@dataclass(frozen=True, slots=True)
class Throttled:
    """The reason that a caller got no tokens. See `Throttled` in throttle.proto."""

    reason: str
    retry_after_ms: int = 0
    scope: str = ""
    dimension: str = ""
    earliest_ms: int = 0


@dataclass(frozen=True, slots=True)
class Feedback:
    """See `Feedback` in throttle.proto."""

    successes: int = 0
    failures: int = 0
    rate_limited: int = 0
    retry_after_ms: int = 0
    billing_error: str = ""
    scope: int = STOPS_LIMIT
    remaining: Vector = ()
    remaining_age_ms: int = 0


@dataclass(frozen=True, slots=True)
class SetRateLimit:
    """Create or replace a limit. With `implicit_quota`, its quota need not exist yet.

    With a `digest`, the command applies only if that is the stored limit's.
    """

    name: str
    scope: str
    spec: LimitSpec
    implicit_quota: bool = False
    digest: str = ""


@dataclass(frozen=True, slots=True)
class DeleteRateLimit:
    """Stop enforcing a limit."""

    name: str
    scope: str = PROVIDER_SCOPE


@dataclass(frozen=True, slots=True)
class ResumeProvider:
    """Clear a provider's billing block, pause, open breaker and rate cut, or those within `quotas`."""

    name: str
    quotas: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class DrawRate:
    """Settle, renew and extend a hold. See `DrawRequest` in throttle.proto."""

    caller: Caller
    holder: str
    sequence: int
    used_total: Vector = ()
    keep: Vector = ()
    need: Vector = ()
    want: Vector = ()
    wait: bool = False
    feedback: Feedback = Feedback()
    fallback: bool = False
    probe: int = NO_PROBE
    sleep: bool = False
    timeout_ms: int = 0
    prepaid: Vector = ()
    running: int = 0
    billing: MeterReading = NO_READING


@dataclass(frozen=True, slots=True)
class AcquirePermit:
    """Make one attempt to admit a call. With `wait`, keep a place in line if it is throttled."""

    caller: Caller
    permit_id: str
    cost: Vector
    wait: bool = False
    hold_ms: int = 0
    sleep: bool = False
    timeout_ms: int = 0
    usage: Vector = ()


@dataclass(frozen=True, slots=True)
class SettlePermit:
    """End an admitted call. It costs `used` if `measured`, and otherwise its estimate."""

    name: str
    permit_id: str
    measured: bool = False
    used: Vector = ()
    feedback: Feedback = Feedback()
    caller: Caller = NO_CALLER
    has_usage: bool = False
    usage: Vector = ()
    usage_estimated: bool = False


@dataclass(frozen=True, slots=True)
class DropClaims:
    """Take sleeping holders out of the line. The leader proposes this for those that are absent."""

    name: str
    holders: tuple[str, ...]


def suggest_shared_limit(name: str) -> str:
    """Return the remedy for callers that none of a provider's limits covers."""
    command = f"raftalloc limit set {shlex.quote(name)} requests=100000/min"
    return f"to admit every team, run `{command}`"


def describe_lost_shared_limit(name: str) -> str:
    """Warn about a provider whose limit for all callers is removed."""
    problem = f"{name} now refuses every team without a budget or a limit of its own"
    return f"{problem}; {suggest_shared_limit(name)}"
