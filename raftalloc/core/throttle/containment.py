"""Apply a caller's feedback to the circuits at fault, under the rule `contained_errors`.

A caller's provider account is also a circuit, often the whole provider. The caller's narrowest
circuit, `member.own`, has its quota, agent and model.

Feedback can stop a circuit in three ways:

    block    after a billing error, until a probe succeeds or an operator resumes it
    pause    after a 429 or Retry-After, for the time given
    breaker  after too many failures; see `breakers`

A block, or a pause of over `PROBE_MS`, is a *long* stop. It lets a single call through from time to
time, as a probe. For a block or pause, `Feedback.scope` selects the circuit:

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

A circuit keeps the suspects of its last few long stops in `Health.stopped_by`, even after a probe has
lifted the stop.
"""

from collections.abc import Iterator
from itertools import pairwise

from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import PROBE_MS, WHOLE_PROVIDER, Circuit
from raftalloc.core.model.throttling.throttle_events import (
    HealthEvent,
    LevelsLowered,
    ProviderBlocked,
    ProviderPaused,
    ProviderResumed,
)
from raftalloc.core.state.quotas.tree import DEFAULT
from raftalloc.core.state.root import State
from raftalloc.core.throttle import breakers, health, rules5, tallies
from raftalloc.core.throttle.buckets import current_limit, lower_levels
from raftalloc.core.throttle.circuits import Membership, Report, can_record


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
        yield from breakers.update(report)
    if feedback.remaining:  # The provider's own figures for the requests and tokens left.
        yield from _lower_levels(state, report)


def _lift(report: Report) -> Iterator[HealthEvent]:
    """End the blocks and long pauses that a successful probe was testing."""
    provider = report.provider
    for circuit in report.probed:
        # A stop stays due while its probe runs. If it is not due, only the circuit's breaker was being
        # probed, or the stop has ended or been renewed since.
        if provider.health_of(circuit).is_probe_due(report.now_ms):
            yield ProviderResumed(provider.name, *circuit, cause="PROBES_SUCCEEDED")
            rate_percent = provider.health_of(circuit).percent
            if rate_percent < 100:
                # The next increase was scheduled for after the whole pause. Setting the same rate
                # again brings it forward.
                yield health.adapt(provider, circuit, rate_percent, "RECOVERY", report.now_ms)


def _block(report: Report) -> Iterator[HealthEvent]:
    """Block the caller's account, or the circuit that the feedback names, after a billing error."""
    provider = report.provider
    widest = _billed_circuit(report)
    # Unlike a pause, a block is limited to one model only if the feedback asked for that.
    circuit, suspect = _confine(report, widest, model=widest.model)
    # A failed probe renews the block. Other errors during a block add nothing.
    must_record = circuit in report.probed or not provider.health_of(circuit).billing_error
    if must_record and can_record(provider, circuit):
        error = report.feedback.billing_error
        probe_ms = report.now_ms + PROBE_MS
        yield ProviderBlocked(provider.name, error, report.principal, *circuit, probe_ms, suspect)


def _billed_circuit(report: Report) -> Circuit:
    """Return the circuit that a billing error blocks, unless the error is a repeat."""
    if report.feedback.scope == throttle.STOPS_LIMIT:
        # A quota with a limit of its own may well pay its own bill.
        limit_scopes = report.member.route.scopes  # The caller's limits, narrowest first.
        for scope in limit_scopes:
            if scope.startswith(throttle.QUOTA_PREFIX):
                return Circuit(quota=scope.removeprefix(throttle.QUOTA_PREFIX))
            if report.provider.spec(scope).own_account:  # So does an agent with its own account.
                break
    return _scoped_circuit(report)


def _pause(report: Report) -> Iterator[HealthEvent]:
    """Pause a circuit. A long pause is confined and probed, and a 429 may also cut the rate."""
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
    if (probe_ms or extends_pause) and can_record(provider, circuit):
        yield ProviderPaused(provider.name, until_ms, report.principal, *circuit, probe_ms, suspect)
    if report.feedback.rate_limited and can_record(provider, circuit):
        yield from _cut_rate(report, circuit, until_ms)


def _cut_rate(report: Report, circuit: Circuit, until_ms: int) -> Iterator[HealthEvent]:
    """Apply AIMD to a paused circuit, if that is a whole account or all its calls to one model."""
    rules = report.member.state.rules
    callers = circuit._replace(model="")
    if rules.observed_pace:
        if callers == report.member.account and not _is_refused_alone(report, circuit):
            yield from health.cut_observed_rate(
                report.provider, circuit, report.member.own, until_ms, report.now_ms
            )
    elif callers == WHOLE_PROVIDER and (rules.model_rates or not circuit.model):
        yield from rules5.cut_rate(report.provider, circuit, until_ms, report.now_ms)


def _is_refused_alone(report: Report, circuit: Circuit) -> bool:
    """Return whether a caller has cut the rate before, and still gets nothing while others succeed.

    Its own key or request is then at fault, and further cuts would only starve the others.
    """
    provider = report.provider
    own = report.member.own
    is_served = report.feedback.successes or tallies.is_succeeding(provider, own, report.now_ms)
    if is_served or own not in provider.health_of(circuit).cut_by:
        return False
    # A team's account has a tally for each model, and none for all of them.
    shared = (circuit, circuit._replace(model=own.model))
    return any(tallies.is_succeeding(provider, each, report.now_ms) for each in shared)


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


def _confine(report: Report, widest: Circuit, model: str) -> tuple[Circuit, tuple[str, ...]]:
    """Return the widest circuit in which the error is not a repeat, and its suspect or () if it has none.

    At the second report in the module's example, the candidates are the whole provider, `risk` and `a`.
    The provider already suspects `risk`, so there the error is a repeat. `risk` does not yet suspect `a`,
    so `risk` is stopped, with the suspect `a`.
    """
    candidates = _narrowing_circuits(report.member, widest, model)
    for circuit, suspect in pairwise(candidates):
        if not _is_repeat(report, circuit, suspect):
            return circuit, tuple(suspect)
    return candidates[-1], ()


def _narrowing_circuits(member: Membership, widest: Circuit, model: str) -> list[Circuit]:
    """List `widest`, then the circuits of the caller's model, team and agent, where each differs.

    All but `widest` are limited to `model`, unless that is empty.
    """
    narrower = [widest._replace(model=model)]
    # `DEFAULT` is not a real team, and a circuit of one agent is already narrower than a team.
    if member.team != DEFAULT and not widest.agent:
        narrower.append(Circuit(quota=member.team, model=model))
    narrower.append(member.own._replace(model=model))
    circuits = [widest]
    for circuit in narrower:
        if circuit != circuits[-1]:
            circuits.append(circuit)
    return circuits


def _is_repeat(report: Report, circuit: Circuit, suspect: Circuit) -> bool:
    """Return whether `suspect` has stopped `circuit` before, or has just failed a probe of its own."""
    earlier_suspects = report.provider.health_of(circuit).stopped_by
    has_failed_before = suspect in earlier_suspects or suspect in report.probed
    # A call that began before the current stop is part of the same incident.
    return has_failed_before and not _is_in_force(report, circuit)


def _is_in_force(report: Report, circuit: Circuit) -> bool:
    """Return whether a long stop is in force, and the report is from a call that began before it.

    Only probes are admitted during a stop, so any other call is taken to have begun earlier.
    """
    circuit_health = report.provider.health_of(circuit)
    has_long_stop = circuit_health.probe_ms > 0 and circuit_health.is_halted(report.now_ms)
    return has_long_stop and circuit not in report.probed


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
