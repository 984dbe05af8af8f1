"""The state of rate limits, token holds and provider health. `core.throttle` decides on it.

A provider has one `Limit` per scope. A holder's tokens stay held until it reports their use.

Besides the limits that operators configure, there are derived ones: an allocation's rate, the rate
that allocations leave over, the capacity that they share, a rate that 429s have lowered, copies of an
agent's limit, one per tenant, and copies of a limit for each agent, one per agent.

The records are immutable, so a snapshot shares them instead of copying. A holder's record is its
latest `RateDrawn` event, which also answers a retry of that token request.
"""

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple, assert_never

from raftalloc.core import work
from raftalloc.core.model.throttling.throttle import (
    CLOSED,
    COPY_PREFIXES,
    NO_LIMIT_SPEC,
    PROVIDER_SCOPE,
    WHOLE_PROVIDER,
    Circuit,
    LimitSpec,
    configured_scope,
)
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.state import deadlines
from raftalloc.core.state.allocations.table import earlier_deadline
from raftalloc.core.state.deadlines import RateTimerType
from raftalloc.core.state.throttle.buckets import Limit
from raftalloc.core.state.throttle.budget_queues import BudgetQueues
from raftalloc.core.state.throttle.compaction import compacted
from raftalloc.core.state.throttle.copies import Copies
from raftalloc.core.state.throttle.rate_holders import RateHolders
from raftalloc.core.state.throttle.sleepers import Sleepers
from raftalloc.core.state.throttle.teams import Trees

STALE_TIMERS_MIN: Final = 4_096
"""The fewest timers that are pushed between two rebuilds of the heap."""


class CallCounts(NamedTuple):
    """Outcomes in the current half of the breaker's window, and in the half before it.

    The current half began at `since_ms`. Two halves approximate a sliding window in constant space.
    """

    since_ms: int = 0
    calls: int = 0
    failures: int = 0
    earlier_calls: int = 0
    earlier_failures: int = 0

    def slide(self, window_ms: int, now_ms: int) -> CallCounts:
        """Forget the outcomes that have left the window."""
        half_ms = window_ms // 2
        elapsed_halves = (now_ms - self.since_ms) // half_ms
        if elapsed_halves == 0:
            return self
        if elapsed_halves == 1:
            return CallCounts(
                self.since_ms + half_ms, earlier_calls=self.calls, earlier_failures=self.failures
            )
        return CallCounts(since_ms=now_ms)

    def add(self, successes: int, failures: int) -> CallCounts:
        since_ms, calls, failed, *earlier = self
        return CallCounts(since_ms, calls + successes + failures, failed + failures, *earlier)

    def is_failing(self, percent: int, minimum_calls: int) -> bool:
        """Return whether there were enough calls, and at least `percent` of them failed."""
        calls = self.calls + self.earlier_calls
        failures = self.failures + self.earlier_failures
        return calls >= minimum_calls and failures * 100 >= calls * percent


class Witness(NamedTuple):
    """A narrower circuit that recently reported outcomes to a wider one.

    Attributes:
        seen_ms: The time of its last report.
        healthy_ms: The last time at which some caller in it was mostly succeeding.
    """

    circuit: Circuit
    seen_ms: int
    healthy_ms: int


class Tally(NamedTuple):
    """A circuit's recent outcomes, and the last few narrower circuits that contributed to them.

    `healthy_ms` is as in `Witness`. `core.throttle.tallies` uses these to choose the breaker to open.
    """

    counts: CallCounts = CallCounts()
    witnesses: tuple[Witness, ...] = ()
    healthy_ms: int = 0


class Health(NamedTuple):
    """The state of one circuit.

    Probes go through a billing block, a long pause or a half-open breaker. Only provider accounts
    and their models adapt their rates, by AIMD.

    Attributes:
        counts: While half-open, `counts.calls` counts successful probes. Without the rule
            `contained_errors`, a closed breaker also counts outcomes here instead of in a `Tally`.
        probers: The holders whose calls are probing for recovery.
        open_until_ms: When an open breaker becomes half-open, or 0.
        percent: The part of the configured rate in effect after cuts for 429 responses.
        increase_ms: When `percent` next rises, or 0.
        episode_until_ms: Until then, further 429 responses do not cut the rate again.
        billing_error: The provider's error code while the circuit is blocked, and otherwise empty.
        probe_ms: When the billing block or pause may be probed, or 0 if never.
        remove_ms: When to forget a circuit other than the whole provider.
        opened_by: The caller whose failures alone opened the breaker, if any.
        stopped_by: The last few narrower circuits whose reports blocked it or paused it for long. If
            one of them reports such an error again, it is stopped instead of this circuit.
        base_rate: Calls per minute to which `percent` also applies, or 0; see `core.throttle.pace`.
        cut_by: The last few callers whose 429s cut its rate.
    """

    counts: CallCounts = CallCounts()
    probers: tuple[str, ...] = ()
    breaker: str = CLOSED
    open_until_ms: int = 0
    percent: int = 100
    increase_ms: int = 0
    episode_until_ms: int = 0
    paused_until_ms: int = 0
    billing_error: str = ""
    probe_ms: int = 0
    remove_ms: int = 0
    opened_by: tuple[str, ...] = ()
    stopped_by: tuple[tuple[str, ...], ...] = ()
    base_rate: int = 0
    cut_by: tuple[tuple[str, ...], ...] = ()

    @property
    def pace(self) -> int:
        """The calls per minute that the circuit is slowed to, or 0 if only configured rates apply."""
        return self.base_rate * self.percent // 100

    @property
    def deadline_ms(self) -> int:
        """The next timed change, or 0. A circuit is not removed while its rate is lowered."""
        return earlier_deadline(self.open_until_ms, self.increase_ms or self.remove_ms)

    def is_halted(self, now_ms: int) -> bool:
        """Return whether the circuit is blocked or paused."""
        return bool(self.billing_error) or self.paused_until_ms > now_ms

    def is_stopped(self, now_ms: int) -> bool:
        """Return whether the circuit is halted or its breaker is not closed."""
        return self.breaker != CLOSED or self.is_halted(now_ms)

    def is_probe_due(self, now_ms: int) -> bool:
        """Return whether a block or pause is ready to be probed."""
        return 0 < self.probe_ms <= now_ms and self.is_halted(now_ms)


HEALTHY: Final = Health()
Traffic = tuple[tuple[int, int], ...]
"""(start time, calls) for each recent second in which a circuit had calls, oldest first."""


@dataclass(slots=True)
class Provider:
    """All throttling state under one name.

    Attributes:
        clock: The latest virtual time of the holders of any team.
        health: The health of the whole provider.
        limits: By scope. A copy may have missed changes, so read it with `buckets.stored_limit`.
        configured: Derived: the scopes of the limits that operators have set. No decision depends on their order.
        copies: Derived: the stored copies, by the scope that they copy.
        holders: The latest record of each, by holder ID.
        pollers: Derived: the polling holders that have an earmark. No decision depends on their order.
        circuits: The health of quotas, agents and models that have had errors.
        tallies: Recent outcomes by circuit, least recently reported first.
        traffic: Recent calls by account and model, least recently used first.
        trees: The teams that share each limit.
        separate_accounts: Derived: the scopes that are configured with `own_account`.
    """

    name: str
    health: Health = field(default_factory=Health)
    clock: int = 0
    limits: dict[str, Limit] = field(default_factory=dict)
    holders: dict[str, RateDrawn] = field(default_factory=dict)
    pollers: dict[str, RateDrawn] = field(default_factory=dict)
    sleepers: Sleepers = field(default_factory=Sleepers)
    circuits: dict[Circuit, Health] = field(default_factory=dict)
    tallies: OrderedDict[Circuit, Tally] = field(default_factory=OrderedDict)
    traffic: OrderedDict[Circuit, Traffic] = field(default_factory=OrderedDict)
    trees: Trees = field(default_factory=dict)
    separate_accounts: dict[str, None] = field(default_factory=dict)
    configured: dict[str, None] = field(default_factory=dict)
    copies: dict[str, Copies] = field(default_factory=dict, compare=False)

    def is_healthy(self, now_ms: int) -> bool:
        """Return True if no call is stopped. False may only mean that some circuit was stopped lately."""
        return not (self.circuits or self.health.is_stopped(now_ms))

    def health_of(self, circuit: Circuit) -> Health:
        return self.health if circuit == WHOLE_PROVIDER else self.circuits.get(circuit, HEALTHY)

    def set_health(self, circuit: Circuit, health: Health) -> None:
        if circuit == WHOLE_PROVIDER:
            self.health = health
        else:
            self.circuits[circuit] = health

    def counts_running(self, scopes: tuple[str, ...]) -> bool:
        """Return whether any of these limits caps the calls in flight."""
        return any(self.spec(scope).concurrency for scope in scopes)

    def spec(self, scope: str = PROVIDER_SCOPE) -> LimitSpec:
        """Return a scope's configuration. A copy has the original's."""
        limit = self.limits.get(scope if scope in self.configured else configured_scope(scope))
        return limit.spec if limit else NO_LIMIT_SPEC

    def put_limit(self, limit: Limit) -> None:
        """Store a limit that has its current configuration."""
        scope = limit.scope
        self.limits[scope] = limit
        if scope.startswith(COPY_PREFIXES):
            original = configured_scope(scope)
            if original not in self.copies:
                self.copies[original] = Copies(limit.spec)
            self.copies[original].put(limit)

    def remove_limit(self, scope: str) -> None:
        del self.limits[scope]
        if scope.startswith(COPY_PREFIXES):
            original = configured_scope(scope)
            copies = self.copies[original]
            copies.discard(scope)
            if not copies:
                del self.copies[original]

    def index_spec(self, limit: Limit) -> None:
        """Update `configured` and `separate_accounts` for a limit that was configured, deleted or loaded."""
        if limit.is_configured:
            self.configured[limit.scope] = None
        else:
            self.configured.pop(limit.scope, None)
        if limit.is_configured and limit.spec.own_account:
            self.separate_accounts[limit.scope] = None
        else:
            self.separate_accounts.pop(limit.scope, None)

    def release_memory(self) -> None:
        """Shrink the tables that a crowd of agents has left almost empty."""
        self.limits = compacted(self.limits)
        self.holders = compacted(self.holders)
        self.tallies = compacted(self.tallies)
        self.traffic = compacted(self.traffic)
        self.trees = compacted(self.trees)

    def waiters(self, now_ms: int) -> list[RateDrawn]:
        """Return the queued holders whose last token request got nothing."""
        # A busy holder also has an earmark after a grant, but then no `reason`.
        records = self.pollers.values()
        polling = (record for record in records if record.reason and record.claim_until_ms > now_ms)
        return [*polling, *self.sleepers.records.values()]

    def put_holder(self, record: RateDrawn) -> None:
        """Store a holder's latest token request, and index it as sleeping or polling."""
        self.holders[record.holder] = record
        self.sleepers.discard(record.holder)
        if record.sleeps_for:
            self.sleepers.add(record)
        if record.claim and not record.sleeps_for:
            self.pollers[record.holder] = record
        else:
            self.pollers.pop(record.holder, None)

    def pop_holder(self, holder: str) -> RateDrawn:
        self.pollers.pop(holder, None)
        self.sleepers.discard(holder)
        return self.holders.pop(holder)


class Throttle:
    """The providers that have any limit or holder."""

    def __init__(self) -> None:
        self.providers: dict[str, Provider] = {}
        # Derived: the number of configured limits.
        self.limit_count = 0
        self.budget_queues = BudgetQueues()
        # Derived, and None until a call needs it, so that other clusters' grants do not pay for it.
        self.rate_holders: RateHolders | None = None
        # A separate heap, so that a backlog of holds never delays an allocation's timers.
        self.deadlines = deadlines.Deadlines(self._deadline_ms)
        self._pushes_left = STALE_TIMERS_MIN  # Until the next `rebuild_deadlines`.

    def provider(self, name: str) -> Provider:
        """Return a provider, or a blank one that is not stored."""
        return self.providers.get(name) or Provider(name)

    def put_holder(self, record: RateDrawn) -> None:
        """Store a holder's record with its provider, and in the index of waiters for budgets."""
        provider = self.providers[record.name]
        self.budget_queues.update(provider.holders.get(record.holder), record)
        provider.put_holder(record)

    def schedule(self, at_ms: int, timer_type: int, subject: str) -> None:
        """Schedule a deadline that is already stored in its record."""
        self.deadlines.push(at_ms, timer_type, subject)
        self._pushes_left -= 1
        if not self._pushes_left:
            self.rebuild_deadlines()

    def rebuild_deadlines(self) -> None:
        """Drop superseded timers, which would otherwise all be popped in one step when idle."""
        timers = list(work.counted(self.timers(), 1))
        self.deadlines.clear()
        for timer in work.counted(timers, 1):
            self.deadlines.push(*timer)
        # Waiting for as many pushes as there are timers keeps the amortized cost of a rebuild low.
        self._pushes_left = max(len(timers), STALE_TIMERS_MIN)

    def _deadline_ms(self, timer_type: int, subject: int | str) -> int:
        """Return a timer's current deadline, or 0 if it no longer applies."""
        name, key = split_subject(str(subject))
        provider = self.provider(name)
        match RateTimerType(timer_type):
            case RateTimerType.HOLD:
                return provider.holders[key].expires_ms if key in provider.holders else 0
            case RateTimerType.SWEEP:
                return provider.limits[key].sweep_ms if key in provider.limits else 0
            case RateTimerType.HEALTH:
                return provider.health_of(parse_circuit(key)).deadline_ms
            case unknown:
                assert_never(unknown)

    def timers(self) -> Iterator[deadlines.Timer]:
        """Yield every timer, with a time of 0 if it is unset."""
        for name, provider in self.providers.items():
            yield provider.health.deadline_ms, RateTimerType.HEALTH, name
            for circuit, health in provider.circuits.items():
                yield health.deadline_ms, RateTimerType.HEALTH, circuit_subject(name, circuit)
            for scope, limit in provider.limits.items():
                yield limit.sweep_ms, RateTimerType.SWEEP, join_subject(name, scope)
            for holder, record in provider.holders.items():
                yield record.expires_ms, RateTimerType.HOLD, join_subject(name, holder)


def join_subject(name: str, key: str) -> str:
    """Combine two names into one key. Names contain no control characters."""
    return f"{name}\n{key}"


def split_subject(subject: str) -> tuple[str, str]:
    name, _, key = subject.partition("\n")
    return name, key


def circuit_subject(name: str, circuit: Circuit) -> str:
    """Return the subject of a circuit's timer."""
    return name if circuit == WHOLE_PROVIDER else "\n".join((name, *circuit))


def parse_circuit(key: str) -> Circuit:
    """Decode the key that `split_subject` returns. An empty one gives the whole provider."""
    return Circuit(*key.split("\n"))
