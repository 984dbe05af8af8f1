"""Decide the operator's commands on rate limits.

A command's `name` is the provider, and its `scope` selects one of that provider's limits: "" for all
callers, `quota:NAME`, `each_agent:QUOTA` or `agent:ID`. Each decision yields events, which are applied at
once, and returns the outcome.
"""

from hashlib import blake2b

from raftalloc.core.decide.allocations import Decision
from raftalloc.core.model import rejections
from raftalloc.core.model.nested import encode_nested
from raftalloc.core.model.quantities import NO_LIMIT_DIGEST
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttling.throttle import (
    LIMITS_MAX,
    WHOLE_PROVIDER,
    DeleteRateLimit,
    ResumeProvider,
    SetRateLimit,
    describe_limit,
    quota_of,
)
from raftalloc.core.model.throttling.throttle_events import RateLimitDeleted, RateLimitSet
from raftalloc.core.quota.agent_types import is_known_type
from raftalloc.core.state.root import State
from raftalloc.core.throttle import health
from raftalloc.core.throttle.circuits import circuits_within


def digest_limit(state: State, name: str, scope: str) -> str:
    """Hash a limit's settings in their stored form."""
    spec = state.throttle.provider(name).spec(scope)
    if not spec.rates:
        return NO_LIMIT_DIGEST
    return blake2b(encode_nested(spec).encode(), digest_size=16).hexdigest()


def set_limit(state: State, command: SetRateLimit) -> Decision:
    """Create or replace a limit. Only a new one needs its quota to exist, and room in the table."""
    name = command.name
    scope = command.scope
    if command.digest and command.digest != digest_limit(state, name, scope):
        return Rejection(rejections.RATE_LIMIT_CHANGED, "digest")
    quota = quota_of(scope)
    # A scope without rates has no limit, though a deleted one may still have state.
    is_new = not state.throttle.provider(name).spec(scope).rates
    if is_new and quota and not (command.implicit_quota or is_known_type(state, quota)):
        return Rejection(rejections.UNKNOWN_QUOTA, "limit.quota", quota)
    if is_new and state.throttle.limit_count >= LIMITS_MAX:
        return Rejection(rejections.THROTTLE_FULL, "limit", name, (("limit", LIMITS_MAX),))
    # This stores the provider if it is new, so the next line can look it up.
    yield RateLimitSet(name, scope, command.spec)
    yield from health.on_policy_changed(state.throttle.providers[name], state.now_ms)
    return Outcome(DONE)


def delete_limit(state: State, command: DeleteRateLimit) -> Decision:
    """Remove a limit's rates. Its buckets stay until they have refilled; see `timers`."""
    if not state.throttle.provider(command.name).spec(command.scope).rates:
        return unknown_limit(command.name, command.scope)
    yield RateLimitDeleted(command.name, command.scope)
    yield from health.on_policy_changed(state.throttle.providers[command.name], state.now_ms)
    return Outcome(DONE)


def resume_provider(state: State, command: ResumeProvider) -> Decision:
    """Lift the stops that errors caused, from all circuits or from those within `command.quotas`."""
    if command.name not in state.throttle.providers:
        return unknown_limit(command.name)
    provider = state.throttle.providers[command.name]
    if command.quotas:
        circuits = circuits_within(state, command.name, command.quotas)
    else:
        circuits = [WHOLE_PROVIDER, *provider.circuits]
    for circuit in circuits:
        yield from health.resume(provider, circuit)
    return Outcome(DONE)


def unknown_limit(name: str, scope: str = "") -> Rejection:
    return Rejection(rejections.UNKNOWN_RATE_LIMIT, "name", describe_limit(name, scope))
