"""Apply a caller's feedback to the circuits at fault, under the rule `contained_errors`.

A *circuit* is a set of calls, selected by quota, agent and model (see `circuits`). A caller's *account*
is the circuit of all calls on its account with the provider, often the whole provider. Its *team* is
its quota, or `DEFAULT` if no operator has configured that.

Feedback can *stop* a circuit in three ways:

    block    after a billing error, until a probe succeeds or an operator resumes it
    pause    after a 429 or Retry-After, for the time given
    breaker  after too many failures; `tallies` chooses the circuit

A block, or a pause of over `PROBE_MS`, is a *long* stop. It lets a single call through from time to
time, as a *probe*.

So that one faulty caller cannot keep stopping the others, a long stop records a *suspect*: the next
narrower circuit that contains the caller. If that suspect reports the error again, the stop is confined
to it. For example, agent `a` of the team `risk` keeps getting billing errors:

    report by `a`  blocks              suspect  the block is lifted by
    first          the whole provider  `risk`   another team's successful probe
    second         `risk`              `a`      a teammate's successful probe
    third          `a` alone           none

A breaker that a single caller's failures opened records that caller as `opened_by`. When another caller
succeeds, the breaker closes, and the first caller's own opens instead.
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
    is_long = feedback.billing_error or feedback.retry_after_ms > PROBE_MS
    # An ordinary 429 also shows that the account works again.
    if report.probe == throttle.PROBE_SUCCEEDED or (feedback.rate_limited and not is_long):
        yield from _lift(report)
    if feedback.billing_error:
        yield from _block(report)
    if feedback.rate_limited or feedback.retry_after_ms:
        yield from _pause(report)
    if not report.provider.spec().breaker.disabled:
        yield from _update_breakers(report)
    if feedback.remaining:
        yield from _lower_levels(state, report)


def _lift(report: Report) -> Iterator[HealthEvent]:
    """End the blocks and long pauses that a successful probe was testing."""
    provider = report.provider
    for circuit in report.probed:
        if provider.health_of(circuit).is_probe_due(report.now_ms):
            yield ProviderResumed(provider.name, *circuit, cause="PROBES_SUCCEEDED")
            percent = provider.health_of(circuit).percent
            if percent < 100:
                # The next increase was scheduled for after the whole pause, so bring it forward.
                yield health.adapt(provider, percent, "RECOVERY", report.now_ms)


def _block(report: Report) -> Iterator[HealthEvent]:
    """Block the caller's account, or the circuit that the feedback names, after a billing error."""
    provider = report.provider
    circuit = _scoped_circuit(report)
    if report.feedback.scope == throttle.STOPS_LIMIT:
        # A quota with a limit of its own may well pay its own bill.
        for scope in report.member.route.scopes:
            if scope.startswith(throttle.QUOTA_PREFIX):
                circuit = Circuit(quota=scope.removeprefix(throttle.QUOTA_PREFIX))
                break
    circuit, suspect = _confine(report, circuit, circuit.model)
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
        circuit, suspect = _confine(report, circuit, report.member.own.model)
        if not _is_in_force(report, circuit):
            probe_ms = now_ms + PROBE_MS
    is_longer = until_ms > provider.health_of(circuit).paused_until_ms
    if (probe_ms or is_longer) and _can_record(provider, circuit):
        yield ProviderPaused(provider.name, until_ms, report.principal, *circuit, probe_ms, suspect)
    if circuit == WHOLE_PROVIDER and report.feedback.rate_limited:
        yield from health.cut_rate(provider, until_ms, now_ms)


def _scoped_circuit(report: Report) -> Circuit:
    """Return the circuit that the feedback asks to stop.

    That is the caller's account, its quota, its model on that account, or else the caller itself.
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

    Start at `circuit`, and step down to the next narrower one while that is a repeat: it has stopped
    the current one before, or the caller was probing it. `model` is the model to narrow to, if any.
    """
    member = report.member
    # These contain the caller, widest first: its model, its team and its agent.
    narrower = [circuit._replace(model=model)]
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
    if report.probe == throttle.PROBE_SUCCEEDED:
        successes += 1
    elif report.probe == throttle.PROBE_FAILED:
        failures += 1
    if not (successes or failures):
        return
    healths = () if provider.is_healthy(report.now_ms) else member.healths()
    tripped = [
        (circuit, circuit_health)
        for circuit, circuit_health in healths
        if circuit_health.breaker != CLOSED
    ]
    if tripped:
        yield from _review_tripped(report, tripped, has_failures=failures > 0)
        if failures:
            return  # A breaker already covers them, so they must not open another.
    yield CallsReported(provider.name, successes, failures, *member.own, member.team)
    if not tripped and (failing := tallies.find_failing(member, report.now_ms)):
        circuit, is_alone = failing
        # This becomes the breaker's `opened_by`.
        suspect = tuple(member.own) if is_alone and circuit != member.own else ()
        yield from _open(report, circuit, "FAILURES", suspect)


def _review_tripped(
    report: Report, tripped: list[tuple[Circuit, Health]], *, has_failures: bool
) -> Iterator[HealthEvent]:
    """Apply a report to open and half-open breakers.

    A failed probe reopens the breaker, or only the caller's own if that caller alone had opened it.
    A success while the breaker is open clears everyone but the caller that alone opened it, if any.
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
            yield BreakerChanged(provider.name, CLOSED, "OTHERS_SUCCEED", 0, *circuit)
            yield from _open(report, Circuit(*opened_by), "FAILURES")


def _open(
    report: Report, circuit: Circuit, cause: str, suspect: tuple[str, ...] = ()
) -> Iterator[HealthEvent]:
    if _can_record(report.provider, circuit):
        until_ms = report.now_ms + report.provider.spec().breaker.open_ms
        yield BreakerChanged(report.provider.name, OPEN, cause, until_ms, *circuit, suspect)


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
