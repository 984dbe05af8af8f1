"""Find the circuits that a caller belongs to, and so those that its feedback can stop.

A circuit selects calls by quota, agent and model, where an empty field matches all. A caller is in
several at once. For example, agent `a` of the quota `risk` calls the model `large`. It is stopped
by (risk, a, large), by (risk, any agent, any model), by the same for each quota above `risk`, by
(any quota, any agent, large) and by the whole provider, among others.

A limit with `own_account` stands for a separate provider account, and circuits wider than that
account do not stop its callers. Without one, the widest configured limit is the best evidence of
who shares the account:

    The caller's scopes, narrowest first        Its account
    agent:a, quota:risk, the provider           the whole provider
    the same, with `own_account` on quota:risk  (risk, any agent, any model)
    agent:a only                                (risk, a, any model)

A circuit's `Health` records its stops. Blocks and pauses apply from all of a caller's circuits, but
breakers only from those on `Membership.path` and from the whole provider.
"""

from typing import Final, NamedTuple

from raftalloc.core import work
from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import WHOLE_PROVIDER, Circuit, Feedback
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.state.quotas.tree import DEFAULT
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.limits import Health, Provider
from raftalloc.core.throttle.callers import Route, account_circuit, account_scope

CIRCUITS_MAX: Final = 8_192
"""Per provider. Beyond this, no further quota, agent or model is stopped."""


class Membership:
    """One caller's circuits.

    `own` is the narrowest: its calls to its model. `default_agent` identifies a caller that gave no
    agent ID, since an empty agent would match all.
    """

    def __init__(self, state: State, route: Route, default_agent: str) -> None:
        self.state = state
        self.route = route
        self.provider = route.provider
        self.own = Circuit(route.agent_type, route.agent_id or default_agent, route.model)

    @classmethod
    def of(cls, state: State, route: Route, record: RateDrawn) -> Membership:
        """Identify a caller without an agent ID by its limiter, or else by its principal.

        A limiter is a long-lived holder that numbers its token requests. A permit has sequence 0, and its ID
        lasts for only one call, so it cannot identify a caller.
        """
        is_limiter = record.sequence != 0
        return cls(state, route, record.holder if is_limiter else record.principal)

    @property
    def team(self) -> str:
        """The caller's quota if an operator has configured it, and otherwise the default quota.

        An `implicit` quota is one that was created by its first use.
        """
        row = self.state.quotas.row(self.own.quota)
        return self.own.quota if row >= 0 and not self.state.quotas.implicit[row] else DEFAULT

    @property
    def account_scope(self) -> str:
        """The scope of the caller's account."""
        return account_scope(self.provider, self.route.scopes)

    @property
    def account(self) -> Circuit:
        """The circuit of all calls on the caller's account."""
        return account_circuit(self.provider, self.route.scopes, self.own.quota, self.own.agent)

    @property
    def path(self) -> list[Circuit]:
        """The circuits whose breakers count the caller's outcomes, narrowest first."""
        return breaker_path(self.own, self.team)

    def healths(self) -> list[tuple[Circuit, Health]]:
        """Return the recorded health of each circuit that binds the caller, narrowest first."""
        provider = self.provider
        own = self.own
        has_own_account = provider.spec(self.account_scope).own_account
        # The whole provider's health is stored apart from `provider.circuits`.
        provider_wide = [] if has_own_account else [(WHOLE_PROVIDER, provider.health)]
        if not provider.circuits:
            return provider_wide
        quotas = quota_chain(self.state, own.quota)
        if not has_own_account:
            quotas.append("")  # Any quota.
        elif self.account.quota in quotas:  # Leave out the quotas above the separate account.
            quotas = quotas[: quotas.index(self.account.quota) + 1]
        # The (quota, agent) of each circuit: the caller itself, then all agents of each quota.
        callers = [(own.quota, own.agent)]
        callers += [(quota, "") for quota in quotas]
        path = self.path
        recorded = []
        for quota, agent in callers:
            for model in dict.fromkeys((own.model, "")):  # Its model, then any model.
                circuit = Circuit(quota, agent, model)
                health = provider.circuits.get(circuit)
                if health is None:
                    continue
                if circuit not in path:  # A breaker binds only the calls that it counts.
                    health = health._replace(breaker=throttle.CLOSED)
                recorded.append((circuit, health))
        return recorded + provider_wide

    def is_prober(self, holder: str) -> bool:
        """Return whether a holder has a probe running in any of the caller's circuits."""
        return any(holder in health.probers for _, health in self.healths())

    def awaiting_probe(self, now_ms: int) -> list[Circuit]:
        """Return the circuits that a call would probe, if it were admitted now."""
        if self.provider.is_healthy(now_ms):
            return []
        return [
            circuit
            for circuit, health in self.healths()
            if health.breaker == throttle.HALF_OPEN or health.is_probe_due(now_ms)
        ]


class Report(NamedTuple):
    """One caller's feedback.

    Attributes:
        member: The circuits that the caller belongs to.
        probe: The state of its probe, such as `PROBE_SUCCEEDED`.
        probed: The circuits that its probe was testing, if that has ended.
    """

    member: Membership
    principal: str
    feedback: Feedback
    probe: int
    probed: list[Circuit]
    now_ms: int

    @property
    def provider(self) -> Provider:
        return self.member.provider


def can_record(provider: Provider, circuit: Circuit) -> bool:
    """Return whether a circuit's health can be stored without exceeding `CIRCUITS_MAX`."""
    is_known = circuit == WHOLE_PROVIDER or circuit in provider.circuits
    return is_known or len(provider.circuits) < CIRCUITS_MAX


def breaker_path(own: Circuit, team: str) -> list[Circuit]:
    """Return the circuits that count a caller's outcomes: its own, its team's and its model's."""
    return [own, Circuit(quota=team, model=own.model), Circuit(model=own.model)]


def quota_chain(state: State, agent_type: str) -> list[str]:
    """Return an agent type and the quotas above it. One without a quota is under the default quota."""
    rows = state.quotas.chain(state.quotas.charged_row(agent_type))
    return list(dict.fromkeys((agent_type, *(state.quotas.names[row] for row in rows))))


def circuits_within(state: State, name: str, quotas: tuple[str, ...]) -> list[Circuit]:
    """Return a provider's recorded circuits in the subtrees of `quotas`."""
    return [
        circuit
        for circuit in work.counted(state.throttle.provider(name).circuits, 3)
        if circuit.quota and any(quota in quotas for quota in quota_chain(state, circuit.quota))
    ]
