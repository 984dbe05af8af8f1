"""Apply a caller's feedback to the circuits at fault, under the rule `contained_errors`.

A *circuit* is a set of calls, selected by quota, agent and model (see `circuits`). A caller's *account*
is the circuit of all calls on its account with the provider, often the whole provider. Its *team* is
its quota, or `DEFAULT` if no operator has configured that.

Feedback can *stop* a circuit in three ways:

    block    after a billing error, until a probe succeeds or an operator resumes it
    pause    after a 429 or Retry-After, for the time given
    breaker  after too many failures; `tallies` chooses the circuit

A block, or a pause of over `PROBE_MS`, is a *long* stop. It lets a single call through from time to
time, as a *probe*. For a block or pause, `Feedback.scope` selects the circuit:

    scope         pause                              block
    STOPS_LIMIT   the account (the default)          the nearest quota with a limit, else the account
    STOPS_QUOTA   the caller's quota                 the same
    STOPS_MODEL   the caller's model on its account  the same
    STOPS_CALLER  the caller, on all models          the same

So that one faulty caller cannot keep stopping the others, a long stop records a *suspect*: the next
narrower circuit that contains the caller. If that suspect reports the error again, the stop is confined
to it. For example, agent `a` of the team `risk` keeps getting billing errors:

    report by `a`  blocks              suspect  the block is lifted by
    first          the whole provider  `risk`   another team's successful probe
    second         `risk`              `a`      a teammate's successful probe
    third          `a` alone           none

A circuit's `Health` remembers who was at fault in two separate fields:

    stopped_by  the suspects of its last few long stops, kept when a probe lifts the stop
    opened_by   the single caller, if any, whose failures opened its breaker

When a caller other than `opened_by` succeeds, the breaker closes, and that of `opened_by` opens instead.
Events carry either value in their `suspect` field.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from raftalloc.core.model import throttle
from raftalloc.core.model.throttle import (
    CLOSED,
    HALF_OPEN,
    OPEN,
    PROBE_MS,
    WHOLE_PROVIDER,
    Circuit,
    Feedback,
)
from raftalloc.core.model.throttle_events import (
    BreakerChanged,
    CallsReported,
    HealthEvent,
    LevelsLowered,
    ProviderBlocked,
    ProviderPaused,
    ProviderResumed,
)
from raftalloc.core.state.quotas.tree import DEFAULT
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.limits import Health, Provider
from raftalloc.core.throttle import health, tallies
from raftalloc.core.throttle.buckets import current_limit, lower_levels
from raftalloc.core.throttle.circuits import Membership

CIRCUITS_MAX: Final = 8_192
"""Per provider. Beyond this, no further quota, agent or model is stopped."""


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


def apply_report(state: State, report: Report) -> Iterator[HealthEvent | LevelsLowered]:
    """Yield the events that a report causes. Each must be applied before the next is computed."""
    feedback = report.feedback
    is_long_stop = feedback.billing_error or feedback.retry_after_ms > PROBE_MS
    # A probe that gets only an ordinary 429 also shows that the account works again.
    if report.probe == throttle.PROBE_SUCCEEDED or (feedback.rate_limited and not is_long_stop):
        yield from _lift(report)
    if feedback.billing_error:
        yield from _block(report)
    if feedback.rate_limited or feedback.retry_after_ms:
        yield from _pause(report)
    if not report.provider.spec().breaker.disabled:
        yield from _update_breakers(report)
    if feedback.remaining:  # The provider's own figures for the requests and tokens left.
        yield from _lower_levels(state, report)


def _lift(report: Report) -> Iterator[HealthEvent]:
    """End the blocks and long pauses that a successful probe was testing."""
    provider = report.provider
    for circuit in report.probed:
        if provider.health_of(circuit).is_probe_due(report.now_ms):
            yield ProviderResumed(provider.name, *circuit, cause="PROBES_SUCCEEDED")
            rate_percent = provider.health_of(circuit).percent
            if rate_percent < 100:  # AIMD has cut the whole provider's rate.
                # The next increase was scheduled for after the whole pause. Setting the same rate
                # again brings it forward.
                yield health.adapt(provider, rate_percent, "RECOVERY", report.now_ms)


def _block(report: Report) -> Iterator[HealthEvent]:
    """Block the caller's account, or the circuit that the feedback names, after a billing error."""
    provider = report.provider
    circuit = _scoped_circuit(report)
    if report.feedback.scope == throttle.STOPS_LIMIT:
        # A quota with a limit of its own may well pay its own bill. The narrowest comes first.
        for scope in report.member.route.scopes:
            if scope.startswith(throttle.QUOTA_PREFIX):
                circuit = Circuit(quota=scope.removeprefix(throttle.QUOTA_PREFIX))
                break
    # Unlike a pause, a block is limited to one model only if the feedback asked for that.
    circuit, suspect = _confine(report, circuit, model=circuit.model)
    # A failed probe renews the block. Other errors during a block add nothing.
    must_record = circuit in report.probed or not provider.health_of(circuit).billing_error
    if must_record and _can_record(provider, circuit):
        error = report.feedback.billing_error
        probe_ms = report.now_ms + PROBE_MS
        yield ProviderBlocked(provider.name, error, report.principal, *circuit, probe_ms, suspect)


def _pause(report: Report) -> Iterator[HealthEvent]:
    """Pause a circuit. A long pause is confined and probed, and a provider-wide 429 also cuts the rate."""
    provider = report.provider
    circuit = _scoped_circuit(report)
    now_ms = report.now_ms
    until_ms = now_ms + health.pause_ms(report.feedback)
    probe_ms = 0  # Stays 0 for a short pause, and for a long one that already has a probe time.
    suspect: tuple[str, ...] = ()
    if until_ms > now_ms + PROBE_MS:
        # Unlike a block, a repeated long pause narrows to the caller's model first.
        circuit, suspect = _confine(report, circuit, model=report.member.own.model)
        if not _is_in_force(report, circuit):
            probe_ms = now_ms + PROBE_MS
    extends_pause = until_ms > provider.health_of(circuit).paused_until_ms
    if (probe_ms or extends_pause) and _can_record(provider, circuit):
        yield ProviderPaused(provider.name, until_ms, report.principal, *circuit, probe_ms, suspect)
    if circuit == WHOLE_PROVIDER and report.feedback.rate_limited:
        yield from health.cut_rate(provider, until_ms, now_ms)


def _scoped_circuit(report: Report) -> Circuit:
    """Return the circuit that the feedback asks to stop.

    See the table in the module docstring. `STOPS_MODEL` without a model acts as `STOPS_CALLER`.
    """
    own = report.member.own
    scope = report.feedback.scope
    if scope == throttle.STOPS_LIMIT:
        return report.member.account
    if scope == throttle.STOPS_QUOTA:
        return Circuit(own.quota)
    if scope == throttle.STOPS_MODEL and own.model:
        return report.member.account._replace(model=own.model)
    return own._replace(model="")


def _confine(report: Report, circuit: Circuit, model: str) -> tuple[Circuit, tuple[str, ...]]:
    """Return the circuit for a long stop, and the suspect to record, or () if none is narrower.

    Start at `circuit`, with the next narrower circuit as the suspect. The error is a *repeat* if the
    suspect is in `circuit`'s `stopped_by`, or if the failed call was a probe of the suspect. The suspect
    then becomes the circuit, and the test is made again. Every suspect has `model`, where "" is all.
    """
    member = report.member
    # These contain the caller, widest first: its model, its team and its agent.
    narrower = [circuit._replace(model=model)]
    # `DEFAULT` is not a real team, and a circuit of one agent is already narrower than a team.
    if member.team != DEFAULT and not circuit.agent:
        narrower.append(Circuit(quota=member.team, model=model))
    narrower.append(member.own._replace(model=model))
    for suspect in narrower:
        if suspect == circuit:
            continue
        earlier_suspects = report.provider.health_of(circuit).stopped_by
        is_repeat = suspect in earlier_suspects or suspect in report.probed
        # A call that began before the current stop is part of the same incident, not a repeat.
        if not is_repeat or _is_in_force(report, circuit):
            return circuit, tuple(suspect)
        circuit = suspect
    return circuit, ()


def _is_in_force(report: Report, circuit: Circuit) -> bool:
    """Return whether a long stop is in force, and the report is from a call that began before it.

    Only probes are admitted during a stop, so any other call is taken to have begun earlier.
    """
    circuit_health = report.provider.health_of(circuit)
    has_long_stop = circuit_health.probe_ms > 0 and circuit_health.is_halted(report.now_ms)
    return has_long_stop and circuit not in report.probed


def _update_breakers(report: Report) -> Iterator[HealthEvent]:
    """Apply outcomes to the caller's open or half-open breakers, count them, and open one that is due."""
    member = report.member
    provider = report.provider
    successes = report.feedback.successes
    failures = report.feedback.failures
    # A probe's outcome is reported apart from those counts.
    if report.probe == throttle.PROBE_SUCCEEDED:
        successes += 1
    elif report.probe == throttle.PROBE_FAILED:
        failures += 1
    if not (successes or failures):
        return
    healths = () if provider.is_healthy(report.now_ms) else member.healths()
    # The breakers that are open or half-open.
    tripped = [
        (circuit, circuit_health)
        for circuit, circuit_health in healths
        if circuit_health.breaker != CLOSED
    ]
    if tripped:
        yield from _review_tripped(report, tripped, has_failures=failures > 0)
        if failures:
            return  # A breaker already covers them, so they must not open another.
    # Applying this updates the tallies that `find_failing` reads.
    yield CallsReported(provider.name, successes, failures, *member.own, member.team)
    if not tripped and (failing := tallies.find_failing(member, report.now_ms)):
        circuit, is_alone = failing
        # If no one else failed, record the caller, so that another's success can close the breaker.
        opened_by = tuple(member.own) if is_alone and circuit != member.own else ()
        yield from _open(report, circuit, "FAILURES", opened_by)


def _review_tripped(
    report: Report, tripped: list[tuple[Circuit, Health]], *, has_failures: bool
) -> Iterator[HealthEvent]:
    """Apply a report to open and half-open breakers.

    Half-open: a failed probe reopens the breaker. If the prober is its `opened_by`, the prober's own
    breaker opens instead, and this one stays half-open for other callers to probe.

    Open: a success by a caller other than `opened_by` closes it, and opens the breaker of `opened_by`.
    """
    own = report.member.own
    provider = report.provider
    for circuit, circuit_health in tripped:
        opened_by = circuit_health.opened_by
        if circuit_health.breaker == HALF_OPEN and circuit in report.probed:
            if report.probe == throttle.PROBE_FAILED:
                at_fault = own if opened_by == own else circuit
                yield from _open(report, at_fault, "PROBE_FAILED")
                return
            if report.probe == throttle.PROBE_SUCCEEDED:
                yield from health.count_probe_success(provider, circuit)
        elif circuit_health.breaker == OPEN and not has_failures and opened_by and opened_by != own:
            until_ms = 0  # Only an open breaker has an end time.
            yield BreakerChanged(provider.name, CLOSED, "OTHERS_SUCCEED", until_ms, *circuit)
            yield from _open(report, Circuit(*opened_by), "FAILURES")


def _open(
    report: Report, circuit: Circuit, cause: str, opened_by: tuple[str, ...] = ()
) -> Iterator[HealthEvent]:
    """Open a circuit's breaker for the provider's `open_ms`."""
    if _can_record(report.provider, circuit):
        until_ms = report.now_ms + report.provider.spec().breaker.open_ms
        yield BreakerChanged(report.provider.name, OPEN, cause, until_ms, *circuit, opened_by)


def _lower_levels(state: State, report: Report) -> Iterator[LevelsLowered]:
    """Lower the buckets of the caller's account to what the provider says is left."""
    provider = report.provider
    feedback = report.feedback
    # Providers count each model apart, so one model's figures do not describe a shared limit.
    if tallies.serves_other_models(provider, report.member.own.model):
        return
    limit = current_limit(state, provider, report.member.account_scope, report.now_ms)
    if lower_levels(limit, feedback.remaining, feedback.remaining_age_ms) != limit:
        yield LevelsLowered(
            provider.name, limit.scope, feedback.remaining, feedback.remaining_age_ms
        )


def _can_record(provider: Provider, circuit: Circuit) -> bool:
    """Return whether a circuit's health can be stored without exceeding `CIRCUITS_MAX`."""
    is_known = circuit == WHOLE_PROVIDER or circuit in provider.circuits
    return is_known or len(provider.circuits) < CIRCUITS_MAX
