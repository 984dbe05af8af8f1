"""Select the limits that give each agent under a quota its own buckets (the rule `each_agent_limits`).

Such a limit is configured once, and no call is charged to it. Each agent gets a copy on first use, which
`timers` removes once it is full and idle. A copy returns with full buckets, so that adds no tokens.

The limit on the nearest quota applies, so that a child quota can have a higher rate. One that a scoped
caller has set is `nested`: it applies beside the next one up, which a tenant therefore cannot lift.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftalloc.core.model import rejections
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttling.throttle import (
    AGENT_BUCKETS_MAX,
    EACH_AGENT_PREFIX,
    caller_scope,
    is_caller_scope,
    tenant_scope,
)
from raftalloc.core.state.quotas.tenancy import tenant_of
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.limits import Provider

IDLE_MS_MIN: Final = 120_000
"""How long a copy outlasts its last use. The agent's other records are out of date by then."""


class CallingAgent(NamedTuple):
    """The names that identify an agent. Its principal and type determine its tenant."""

    principal: str
    agent_id: str
    agent_type: str


def find_scopes(
    state: State, provider: Provider, quotas: Sequence[str], agent: CallingAgent
) -> list[str]:
    """Return the scopes of an agent's copies, narrowest first. `quotas` are those above it, nearest first."""
    scopes = []
    for position, quota in enumerate(quotas):
        limit = provider.limits.get(EACH_AGENT_PREFIX + quota)
        if limit and limit.spec.rates:
            # Agent IDs are private to a tenant, which matters only if the quota can have several.
            tenant = tenant_of(state, agent.principal, agent.agent_type)
            owner = tenant if tenant in quotas[:position] else ""
            scopes.append(tenant_scope(owner, caller_scope(agent.agent_id, limit.scope)))
            if not limit.spec.nested:
                break
    return scopes


def check_room(provider: Provider, scopes: Sequence[str]) -> Rejection | None:
    """Reject a caller that needs a new copy while the provider has too many."""
    if len(provider.limits) < AGENT_BUCKETS_MAX:
        return None
    if not any(is_caller_scope(scope) and scope not in provider.limits for scope in scopes):
        return None
    numbers = (("limit", AGENT_BUCKETS_MAX),)
    return Rejection(rejections.THROTTLE_FULL, rejections.CALLER_AGENT, provider.name, numbers)


def idle_ms(provider: Provider) -> int:
    """Return the time without a token request after which a full copy is removed."""
    return max(IDLE_MS_MIN, 2 * provider.spec().breaker.window_ms)
