"""Find the circuits that a caller belongs to."""

from __future__ import annotations

from raftalloc.core import work
from raftalloc.core.model import throttle
from raftalloc.core.model.throttle import WHOLE_PROVIDER, Circuit
from raftalloc.core.model.throttle_events import RateDrawn
from raftalloc.core.state.quotas.tree import DEFAULT
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.limits import Health
from raftalloc.core.throttle.callers import Route


class Membership:
    """One caller's circuits. `own` is the narrowest: its calls to its model."""

    def __init__(self, state: State, route: Route, default_agent: str) -> None:
        self.state, self.route, self.provider = state, route, route.provider
        self.own = Circuit(route.agent_type, route.agent_id or default_agent, route.model)

    @classmethod
    def of(cls, state: State, route: Route, record: RateDrawn) -> Membership:
        """Identify a caller without an agent ID by its limiter, or else by its principal."""
        return cls(state, route, record.holder if record.sequence else record.principal)

    @property
    def team(self) -> str:
        """The caller's quota if an operator has configured it, and otherwise the default quota."""
        row = self.state.quotas.row(self.own.quota)
        return self.own.quota if row >= 0 and not self.state.quotas.implicit[row] else DEFAULT

    @property
    def account_scope(self) -> str:
        """The limit that stands for the caller's account with the provider."""
        widest = throttle.PROVIDER_SCOPE
        for scope in self.route.scopes:
            spec = self.provider.spec(scope)
            if spec.own_account:
                return scope
            if spec.rates:
                widest = scope
        return widest

    @property
    def account(self) -> Circuit:
        if self.account_scope.startswith((throttle.AGENT_PREFIX, throttle.TENANT_PREFIX)):
            return self.own._replace(model="")
        return Circuit(self.account_scope.removeprefix(throttle.QUOTA_PREFIX))

    @property
    def path(self) -> list[Circuit]:
        return breaker_path(self.own, self.team)

    def healths(self) -> list[tuple[Circuit, Health]]:
        """Return the recorded health of each circuit that binds the caller, narrowest first."""
        provider = self.provider
        own = self.own
        is_separate = provider.spec(self.account_scope).own_account
        shared = [] if is_separate else [(WHOLE_PROVIDER, provider.health)]
        if not provider.circuits:
            return shared
        quotas = quota_chain(self.state, own.quota)
        if not is_separate:
            quotas.append("")
        elif self.account.quota in quotas:
            del quotas[quotas.index(self.account.quota) + 1 :]
        path = self.path
        found = []
        for quota, agent in (own[:2], *((name, "") for name in quotas)):
            for model in dict.fromkeys((own.model, "")):
                circuit = Circuit(quota, agent, model)
                if health := provider.circuits.get(circuit):
                    # A breaker binds only the calls that it counts.
                    found.append(
                        (
                            circuit,
                            health if circuit in path else health._replace(breaker=throttle.CLOSED),
                        )
                    )
        return found + shared

    def is_prober(self, holder: str) -> bool:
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


def breaker_path(own: Circuit, team: str) -> list[Circuit]:
    """Return the circuits that count a caller's outcomes: its own, its team's and its model's."""
    return [own, Circuit(team, "", own.model), Circuit(model=own.model)]


def quota_chain(state: State, agent_type: str) -> list[str]:
    """Return an agent type and the quotas above it."""
    rows = state.quotas.chain(state.quotas.charged_row(agent_type))
    return list(dict.fromkeys((agent_type, *(state.quotas.names[row] for row in rows))))


def circuits_within(state: State, name: str, quotas: tuple[str, ...]) -> list[Circuit]:
    """Return a provider's recorded circuits in the subtrees of `quotas`."""
    return [
        circuit
        for circuit in work.counted(state.throttle.provider(name).circuits, 3)
        if circuit.quota and any(each in quotas for each in quota_chain(state, circuit.quota))
    ]
