"""Select the limits that give each agent under a quota its own buckets (the rule `each_agent_limits`).

Such a limit is configured once, and no call is charged to it. Each agent gets a copy on first use, which
`timers` removes once it is full and idle. A copy returns with full buckets, so that adds no tokens.

The limit on the nearest quota applies, so that a child quota can have a higher rate. A `nested` one applies
beside the next one up. A scoped caller can set only nested limits, so a tenant cannot lift its own cap.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftalloc.core.model import rejections
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttling.throttle import (
    AGENT_BUCKETS_MAX,
    EACH_AGENT_PREFIX,
    caller_scope,
    configured_scope,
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


def count_agents(provider: Provider) -> dict[str, int]:
    """Return the number of copies of every configured limit for each agent that has any."""
    return {
        scope: len(copies)
        for scope, copies in provider.copies.items()
        if scope.startswith(EACH_AGENT_PREFIX) and scope in provider.configured
    }


def check_room(state: State, provider: Provider, scopes: Sequence[str]) -> Rejection | None:
    """Reject a caller that needs a new copy while the provider has too many."""
    if len(provider.limits) < AGENT_BUCKETS_MAX:
        return None
    new = [scope for scope in scopes if is_caller_scope(scope) and scope not in provider.limits]
    if not find_full_limits(state, provider, list(map(configured_scope, new))):
        return None
    numbers = (("limit", AGENT_BUCKETS_MAX),)
    return Rejection(rejections.THROTTLE_FULL, rejections.CALLER_AGENT, provider.name, numbers)


def find_full_limits(state: State, provider: Provider, scopes: Sequence[str]) -> list[str]:
    """Return those of the given limits for each agent that cannot add a copy.

    Removing another limit's copy would add tokens, so a limit below an equal share exceeds the table's size instead.
    A provider's n configured limits thus have at most `AGENT_BUCKETS_MAX` * (1 + 1/2 + ... + 1/n) copies. The copies
    of deleted limits remain in addition, until they have refilled.
    """
    if not scopes or len(provider.limits) < AGENT_BUCKETS_MAX:
        return []
    if not state.rules.fair_bucket_table:
        return list(scopes)
    agents = count_agents(provider)
    copy_count = sum(agents.values())

    def has_room(scope: str) -> bool:
        # Each limit has a row of its own, besides those of its copies.
        limit_count = len(agents) + (scope not in agents)
        is_below_share = agents.get(scope, 0) + 1 < AGENT_BUCKETS_MAX // limit_count
        return copy_count + limit_count < AGENT_BUCKETS_MAX or is_below_share

    return [scope for scope in scopes if not has_room(scope)]


def idle_ms(provider: Provider) -> int:
    """Return the time without a token request after which a full copy is removed."""
    return max(IDLE_MS_MIN, 2 * provider.spec().breaker.window_ms)
