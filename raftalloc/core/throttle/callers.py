"""Find the limits that apply to a caller, as a `Route`.

A call must pass every limit on its route. From narrowest to widest, those that exist of:

1. its model's rate, while 429s have lowered it
2. its allocation's rate, if it calls under one
3. its agent's limit or, without one, its copy of a limit for each agent (`agent_buckets`)
4. the limits of its quota and of each quota above
5. the provider's capacity if it calls under an allocation, or else the rate that those leave unreserved
6. the provider's limit

The model comes first so that a caller that waits for it holds up no call to another model. While a
whole account has a pace, that follows the account's own limit.

Agent IDs are private to a tenant, so each tenant gets its own copy of an agent's limit.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from raftalloc.core.decide.allocations import not_live_rejection
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import CRITICAL
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import Caller, Circuit, describe_limit
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.quota.spending import allocation_accounts, find_tariffs, request_kinds
from raftalloc.core.state.quotas.tenancy import tenant_of
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.buckets import Limit
from raftalloc.core.state.throttle.limits import Provider
from raftalloc.core.throttle import agent_buckets, payers
from raftalloc.core.throttle.buckets import current_limit, max_cost
from raftalloc.core.throttle.grants import (
    PLAIN_KINDS,
    granted_rates,
    held_allocations,
    list_grants,
    reserved_rate,
)

ALLOCATION_RANK: Final = CRITICAL + 1
"""An allocation's rate is already granted, so it precedes every priority class."""
HELD_RATES_MAX: Final = 8
"""The most allocations of its own that one token request of an agent considers."""
_ONE_AGENT_PREFIXES: Final = (throttle.AGENT_PREFIX, *throttle.COPY_PREFIXES)


@dataclass(frozen=True, slots=True)
class Route:
    """A resolved caller.

    Attributes:
        scopes: The limits that apply, narrowest first.
        rank: Its class in the fair queue, highest first: its priority, or `ALLOCATION_RANK`.
        agent_type: The caller's agent type, or its allocation's quota.
        escape: The budgets that it would escape, because it named a type without a quota.
        held_rate: Whether it goes through an allocation that the caller holds, but did not name.
        owes_requests: Whether its requests spend budgets although they go through an allocation.
        alternatives: Further such routes, among which `held_rates` chooses.
    """

    provider: Provider
    scopes: tuple[str, ...]
    agent_id: str
    rank: int
    agent_type: str = ""
    workflow: str = ""
    model: str = ""
    escape: payers.Escape = payers.NO_ESCAPE
    held_rate: bool = False
    owes_requests: bool = False
    alternatives: tuple[Route, ...] = ()

    @property
    def must_poll(self) -> bool:
        """Whether the caller holds a rate, and so may be served by another route than it waits on."""
        return self.held_rate or bool(self.alternatives)

    def limits(self, state: State, now_ms: int) -> list[Limit]:
        """Return the state of each scope, refilled up to `now_ms`."""
        return [current_limit(state, self.provider, scope, now_ms) for scope in self.scopes]


def provider_name(state: State, caller: Caller, holder: str = "") -> str:
    """Return the caller's provider, or an empty string if its allocation does not determine one.

    A caller under an allocation may give no name, or only a resource kind such as `api_quota`. The
    provider is then the single one on which the allocation has such a rate. Failing that, it is the
    one on which `holder` last requested tokens.
    """
    if not caller.allocation_id or caller.name not in ("", *PLAIN_KINDS):
        return caller.name
    grants = list_grants(state, caller.allocation_id)
    names = dict.fromkeys(
        grant.name for grant in grants if caller.name in ("", grant.kind, grant.name)
    )
    if len(names) == 1:
        return next(iter(names))
    # The allocation has ended or changed, but its holder must still be able to settle.
    providers = state.throttle.providers.values()
    records = [provider.holders[holder] for provider in providers if holder in provider.holders]
    if not records:
        return ""
    # The name breaks ties, so that the result does not depend on the order of the providers.
    latest = max(records, key=lambda record: (record.sequence, record.name))
    return latest.name


def find_route(state: State, name: str, caller: Caller, principal: str) -> Route | Rejection:
    """Resolve a caller of the provider `name`. At least one limit or budget must apply to it."""
    provider = state.throttle.provider(name)
    if caller.allocation_id:
        return _allocation_route(state, provider, caller, principal)
    if state.rules.unknown_callers_refused and state.quotas.rejects_type(caller.agent_type):
        field = "agent_type.unknown" if caller.agent_type else "agent_type.missing"
        return Rejection(rejections.UNKNOWN_QUOTA, field, caller.agent_type)
    agent = agent_buckets.CallingAgent(principal, caller.agent_id, caller.agent_type)
    scopes = _configured_scopes(state, provider, agent, caller.agent_type)
    if rejection := agent_buckets.check_room(state, provider, scopes):
        return rejection
    if not scopes and _has_only_budget(state, provider, caller, principal):
        scopes = [throttle.PROVIDER_SCOPE]  # It has no buckets.
    escape = payers.NO_ESCAPE
    if caller.is_type_explicit:
        escape = payers.find_escape(state, name, caller.agent_type)
    own = Circuit(caller.agent_type, caller.agent_id, caller.model)

    def route_through(limits: list[str], allocation_id: int = 0) -> Route:
        held_rate = allocation_id > 0
        return Route(
            provider,
            _with_slowed(provider, limits, own),
            caller.agent_id,
            ALLOCATION_RANK if held_rate else caller.priority,
            caller.agent_type,
            workflow=caller.workflow_id,
            model=caller.model,
            escape=escape,
            held_rate=held_rate,
            owes_requests=held_rate
            and not _has_paid(state, allocation_id, name, caller, principal),
        )

    is_reserved = reserved_rate(state, name) > 0
    routes = [
        route_through(_allocation_scopes(state, allocation_id, scopes), allocation_id)
        for allocation_id in (_held_rates(state, name, caller, principal) if is_reserved else ())
    ]
    if scopes:
        # The rate that is granted to allocations is kept from callers without one.
        if is_reserved and provider.spec().rates:
            scopes.insert(-1, throttle.UNRESERVED_SCOPE)  # Just before the provider's scope.
        routes.append(route_through(scopes))
    if routes:
        *others, route = routes
        return replace(route, alternatives=tuple(others)) if others else route
    if not _is_closed_by_limits(state, provider):  # The type that was meant may need no limit.
        if escape.cost:
            return escape.cost_rejection()
        if escape.limit_tokens or escape.all_tokens:
            return escape.token_rejection()
    return Rejection(rejections.UNKNOWN_RATE_LIMIT, "caller.name", name)


def _held_rates(state: State, name: str, caller: Caller, principal: str) -> list[int]:
    """Return the allocations whose rates a caller may use. Of many, each second has a different few."""
    if not (state.rules.held_rates and caller.agent_id):
        return []
    ids = held_allocations(state, name, principal, caller.agent_id)
    if len(ids) > HELD_RATES_MAX:
        first = state.now_ms // 1_000 * HELD_RATES_MAX
        ids = [ids[(first + offset) % len(ids)] for offset in range(HELD_RATES_MAX)]
    return [each for each in ids if name in granted_rates(state, each)]


def _has_paid(state: State, allocation_id: int, name: str, caller: Caller, principal: str) -> bool:
    """Return whether an allocation is charged to the caller's quotas and workflow budgets of requests.

    One agent may call for several customers and workflows, and each has caps of its own.
    """
    row = state.allocations.row(allocation_id)
    chain = list(state.quotas.chain(state.allocations.get(row, "quota")))
    if state.quotas.charged_row(caller.agent_type) not in chain:
        return False
    if not state.budgets.workflows:
        return True
    paid = [(quota, workflow) for quota, workflow, _ in allocation_accounts(state, chain, row)]
    kinds = request_kinds(state, name)
    payer = (name, principal, caller.model, caller.agent_type, caller.workflow_id, False)
    owed = (
        each for each in find_tariffs(state, payer) if not each.weights.keys().isdisjoint(kinds)
    )
    return all((each.quota, each.workflow) in paid for each in owed)


def _allocation_scopes(state: State, allocation_id: int, configured: list[str]) -> list[str]:
    """Add an allocation's own limit, and the one that all allocations share, to a caller's limits."""
    scopes = [f"{throttle.ALLOCATION_PREFIX}{allocation_id}", *configured]
    if state.rules.capacity_bounds_calls:
        has_provider_limit = scopes[-1] == throttle.PROVIDER_SCOPE
        scopes.insert(len(scopes) - has_provider_limit, throttle.CAPACITY_SCOPE)
    return scopes


def _has_only_budget(state: State, provider: Provider, caller: Caller, principal: str) -> bool:
    """Return whether a budget admits a caller that no limit covers."""
    if not (state.rules.budget_only_calls and state.budgets.by_row and provider.name):
        return False
    if _is_closed_by_limits(state, provider):
        return False
    payer = (provider.name, principal, caller.model, caller.agent_type, caller.workflow_id, False)
    return bool(find_tariffs(state, payer))


def _is_closed_by_limits(state: State, provider: Provider) -> bool:
    """Return whether a provider admits only the callers that its limits cover, as under older rules."""
    return bool(provider.configured) and not state.rules.independent_limits


def recorded_route(provider: Provider, record: RateDrawn) -> Route:
    """Return a holder's route as of its last token request."""
    return Route(
        provider,
        record.scopes,
        record.agent,
        record.rank,
        record.agent_type,
        record.workflow,
        record.model,
    )


def current_route(state: State, record: RateDrawn) -> Route | Rejection:
    """Return the route that a holder would get if it requested tokens again."""
    allocation_id = 0
    for scope in record.scopes:
        if scope.startswith(throttle.ALLOCATION_PREFIX):
            allocation_id = int(scope.removeprefix(throttle.ALLOCATION_PREFIX))
    caller = Caller(
        record.name, record.agent, record.agent_type, record.rank, allocation_id, record.model
    )
    return find_route(state, record.name, caller, record.principal)


def check_cost(name: str, limits: Sequence[Limit], cost: Vector) -> Rejection | None:
    """Reject a cost that no amount of waiting would admit."""
    for limit in limits:
        largest = max_cost(limit)
        for dimension, amount in cost:
            if amount > largest.get(dimension, amount):  # A dimension without a bucket passes.
                subject = f"{dimension} on {describe_limit(name, limit.scope)}"
                numbers = (("cost", amount), ("burst", largest[dimension]))
                return Rejection(rejections.COST_EXCEEDS_BURST, dimension, subject, numbers)
    return None


def _allocation_route(
    state: State, provider: Provider, caller: Caller, principal: str
) -> Route | Rejection:
    """Resolve a caller that names an allocation, which supplies its agent, quota and rate."""
    table = state.allocations
    allocation_id = caller.allocation_id
    row = table.row(allocation_id)
    if row < 0:
        return not_live_rejection(state, allocation_id)
    if state.strings.text(table.get(row, "principal")) != principal:
        return Rejection(rejections.WRONG_OWNER, "allocation_id", f"allocation {allocation_id}")
    rates = granted_rates(state, allocation_id)
    if provider.name not in rates:
        # If the allocation has rates on other providers, the name is at fault.
        field = "caller.name" if rates else "caller.allocation_id"
        numbers = (("id", allocation_id),)
        return Rejection(rejections.NO_RATE_GRANTED, field, ", ".join(sorted(rates)), numbers)
    agent_id = state.strings.text(table.get(row, "agent"))
    quota = state.quotas.names[table.get(row, "quota")]
    agent_type = state.strings.text(table.get(row, "agent_type"))
    agent = agent_buckets.CallingAgent(principal, agent_id, agent_type)
    scopes = _configured_scopes(state, provider, agent, quota)
    if rejection := agent_buckets.check_room(state, provider, scopes):
        return rejection
    scopes = _allocation_scopes(state, allocation_id, scopes)
    workflow = state.strings.text(table.get(row, "workflow")) or caller.workflow_id
    all_scopes = _with_slowed(provider, scopes, Circuit(quota, agent_id, caller.model))
    escape = payers.find_allocation_escape(state, provider.name, agent_type, principal)
    return Route(
        provider, all_scopes, agent_id, ALLOCATION_RANK, quota, workflow, caller.model, escape
    )


def account_scope(provider: Provider, scopes: Sequence[str]) -> str:
    """Return the scope of a caller's account: its narrowest limit with `own_account`, or else its widest."""
    widest = throttle.PROVIDER_SCOPE
    for scope in scopes:
        spec = provider.spec(scope)
        if spec.own_account:
            return scope
        if spec.rates:  # Derived limits have none.
            widest = scope
    return widest


def account_circuit(provider: Provider, scopes: Sequence[str], quota: str, agent: str) -> Circuit:
    """Return the circuit of all calls on a caller's account."""
    scope = account_scope(provider, scopes)
    if scope.startswith(_ONE_AGENT_PREFIXES):
        return Circuit(quota, agent)
    # The provider's scope is empty, which gives the circuit of the whole provider.
    return Circuit(scope.removeprefix(throttle.QUOTA_PREFIX))


def _with_slowed(provider: Provider, scopes: list[str], own: Circuit) -> tuple[str, ...]:
    """Add the limits that 429s have imposed on the caller's account, and on its model there."""
    if not (provider.circuits or provider.health.base_rate):
        return tuple(scopes)
    account = account_circuit(provider, scopes, own.quota, own.agent)
    scope = account_scope(provider, scopes)
    if provider.health_of(account).base_rate:
        after = scopes.index(scope) + 1 if scope in scopes else len(scopes)
        scopes = [*scopes[:after], account.slowed_scope, *scopes[after:]]
    model = account._replace(model=own.model)
    health = provider.health_of(model)
    has_shared_rates = provider.spec().rates and not provider.spec(scope).own_account
    if own.model and (health.base_rate or (health.percent < 100 and has_shared_rates)):
        return model.slowed_scope, *scopes
    return tuple(scopes)


def _configured_scopes(
    state: State, provider: Provider, agent: agent_buckets.CallingAgent, quota: str
) -> list[str]:
    """Return the scopes of the agent's own limits, and those of a quota, its ancestors and the provider."""
    if len(provider.limits) == 1 and provider.spec().rates:  # The usual case needs no search.
        return [throttle.PROVIDER_SCOPE]
    rows = state.quotas.chain(state.quotas.charged_row(quota))
    # A deleted quota is not in the chain, but its limit still covers that agent type.
    quotas = list(dict.fromkeys((quota, *(state.quotas.names[row] for row in rows))))
    own: list[str] = []
    if provider.spec(named := throttle.AGENT_PREFIX + agent.agent_id).rates:
        own = [throttle.tenant_scope(tenant_of(state, agent.principal, agent.agent_type), named)]
    elif state.rules.each_agent_limits:
        own = agent_buckets.find_scopes(state, provider, quotas, agent)
    shared = (*(throttle.QUOTA_PREFIX + name for name in quotas), throttle.PROVIDER_SCOPE)
    return own + [scope for scope in shared if provider.spec(scope).rates]
