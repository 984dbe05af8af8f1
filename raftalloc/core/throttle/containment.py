"""Apply a caller's feedback to the circuits at fault, under the rule `contained_errors`.

One caller's word can stop a wider circuit once. If the same caller then fails again, the stop is
confined to it, and the others may probe.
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
from raftalloc.core.state.throttle.limits import Provider
from raftalloc.core.throttle import health, tallies
from raftalloc.core.throttle.buckets import current_limit, lower_levels
from raftalloc.core.throttle.circuits import Membership

CIRCUITS_MAX: Final = 8_192
"""Per provider. Beyond this, no further quota, agent or model is stopped."""


class Report(NamedTuple):
    """One caller's feedback. `probed` lists the circuits of its probe, if that has ended."""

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
    provider = report.provider
    for circuit in report.probed:
        if provider.health_of(circuit).is_probe_due(report.now_ms):
            yield ProviderResumed(provider.name, *circuit, cause="PROBES_SUCCEEDED")
            if (percent := provider.health_of(circuit).percent) < 100:
                # Recovery was due only after the whole pause.
                yield health.adapt(provider, percent, "RECOVERY", report.now_ms)


def _block(report: Report) -> Iterator[HealthEvent]:
    provider = report.provider
    circuit = _scoped_circuit(report)
    if report.feedback.scope == throttle.STOPS_LIMIT:
        # A quota with a limit of its own may well pay its own bill.
        limited = (
            each for each in report.member.route.scopes if each.startswith(throttle.QUOTA_PREFIX)
        )
        circuit = next(
            (Circuit(each.removeprefix(throttle.QUOTA_PREFIX)) for each in limited), circuit
        )
    circuit, suspect = _confine(report, circuit, circuit.model)
    is_new = circuit in report.probed or not provider.health_of(circuit).billing_error
    if is_new and _has_room(provider, circuit):
        error = report.feedback.billing_error
        probe_ms = report.now_ms + PROBE_MS
        yield ProviderBlocked(provider.name, error, report.principal, *circuit, probe_ms, suspect)


def _pause(report: Report) -> Iterator[HealthEvent]:
    provider = report.provider
    circuit = _scoped_circuit(report)
    now_ms = report.now_ms
    until_ms = now_ms + health.pause_ms(report.feedback)
    probe_ms = 0
    suspect: tuple[str, ...] = ()
    if until_ms > now_ms + PROBE_MS:
        circuit, suspect = _confine(report, circuit, report.member.own.model)
        if not _is_in_force(report, circuit):
            probe_ms = now_ms + PROBE_MS
    is_longer = until_ms > provider.health_of(circuit).paused_until_ms
    if (probe_ms or is_longer) and _has_room(provider, circuit):
        yield ProviderPaused(provider.name, until_ms, report.principal, *circuit, probe_ms, suspect)
    if circuit == WHOLE_PROVIDER and report.feedback.rate_limited:
        yield from health.cut_rate(provider, until_ms, now_ms)


def _scoped_circuit(report: Report) -> Circuit:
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
    """Narrow a long stop to the part that has caused one before. Also return the next suspect."""
    member = report.member
    parts = [circuit._replace(model=model), member.own._replace(model=model)]
    if member.team != DEFAULT and not circuit.agent:
        parts.insert(1, Circuit(member.team, "", model))
    for part in parts:
        if part == circuit:
            continue
        is_repeat = part in report.provider.health_of(circuit).stopped_by or part in report.probed
        if not is_repeat or _is_in_force(report, circuit):
            return circuit, tuple(part)
        circuit = part
    return circuit, ()


def _is_in_force(report: Report, circuit: Circuit) -> bool:
    """Return whether a long stop is in force, and the report is from a call that began before it."""
    found = report.provider.health_of(circuit)
    return found.probe_ms > 0 and found.is_halted(report.now_ms) and circuit not in report.probed


def _update_breakers(report: Report) -> Iterator[HealthEvent]:
    member = report.member
    provider = report.provider
    successes = report.feedback.successes + (report.probe == throttle.PROBE_SUCCEEDED)
    failures = report.feedback.failures + (report.probe == throttle.PROBE_FAILED)
    if not (successes or failures):
        return
    healths = () if provider.is_healthy(report.now_ms) else member.healths()
    tripped = [(circuit, each) for circuit, each in healths if each.breaker != CLOSED]
    for circuit, found in tripped:
        if found.breaker == HALF_OPEN and circuit in report.probed:
            if report.probe == throttle.PROBE_FAILED:
                yield from _open(
                    report, member.own if found.opened_by == member.own else circuit, "PROBE_FAILED"
                )
                break
            if report.probe == throttle.PROBE_SUCCEEDED:
                yield from health.count_probe_success(provider, circuit)
        elif found.breaker == OPEN and not failures and found.opened_by not in ((), member.own):
            yield BreakerChanged(provider.name, CLOSED, "OTHERS_SUCCEED", 0, *circuit)
            yield from _open(report, Circuit(*found.opened_by), "FAILURES")
    if tripped and failures:
        return
    yield CallsReported(provider.name, successes, failures, *member.own, member.team)
    if not tripped and (failing := tallies.find_failing(member, report.now_ms)):
        circuit, is_alone = failing
        suspect = tuple(member.own) if is_alone and circuit != member.own else ()
        yield from _open(report, circuit, "FAILURES", suspect)


def _open(
    report: Report, circuit: Circuit, cause: str, suspect: tuple[str, ...] = ()
) -> Iterator[HealthEvent]:
    if _has_room(report.provider, circuit):
        until_ms = report.now_ms + report.provider.spec().breaker.open_ms
        yield BreakerChanged(report.provider.name, OPEN, cause, until_ms, *circuit, suspect)


def _lower_levels(state: State, report: Report) -> Iterator[LevelsLowered]:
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


def _has_room(provider: Provider, circuit: Circuit) -> bool:
    is_known = circuit == WHOLE_PROVIDER or circuit in provider.circuits
    return is_known or len(provider.circuits) < CIRCUITS_MAX
