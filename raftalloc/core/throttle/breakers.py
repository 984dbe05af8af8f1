"""Open and close a caller's circuit breakers as it reports outcomes, under the rule `contained_errors`.

`member.own` is the caller's narrowest circuit (see `circuits`). A breaker opens after too many
failures, and `tallies` chooses the circuit. After `open_ms` it is half-open, and admits a few trial
calls as probes.

If all the failures came from one caller, that caller may be at fault rather than the provider. It is
recorded in `Health.opened_by`, which events carry as `suspect`. Two outcomes then open its own breaker:

- Another caller succeeds while the shared breaker is open, with a call that was admitted before it
  opened. The shared breaker closes.
- Its own probe of the shared breaker fails. That breaker stays half-open, for other callers to probe.
"""

from collections.abc import Iterator

from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import CLOSED, HALF_OPEN, OPEN, Circuit
from raftalloc.core.model.throttling.throttle_events import (
    BreakerChanged,
    CallsReported,
    HealthEvent,
)
from raftalloc.core.state.throttle.limits import Health
from raftalloc.core.throttle import health, tallies
from raftalloc.core.throttle.circuits import Report, can_record


def update(report: Report) -> Iterator[HealthEvent]:
    """Apply outcomes to the caller's tripped breakers, count them, and open a breaker that is due."""
    successes, failures = _count_outcomes(report)
    if not (successes or failures):
        return
    tripped = _tripped_breakers(report)
    if tripped:
        yield from _review_tripped(report, tripped, has_failures=failures > 0)
        if failures:
            return  # A breaker already covers them, so they must not open another.
    member = report.member
    # Applying this updates the tallies that `_open_if_failing` reads.
    yield CallsReported(report.provider.name, successes, failures, *member.own, member.team)
    if not tripped:
        yield from _open_if_failing(report)


def _count_outcomes(report: Report) -> tuple[int, int]:
    """Return the successes and failures, including the probe's outcome, which is reported separately."""
    successes = report.feedback.successes
    failures = report.feedback.failures
    if report.probe == throttle.PROBE_SUCCEEDED:
        successes += 1
    elif report.probe == throttle.PROBE_FAILED:
        failures += 1
    return successes, failures


def _tripped_breakers(report: Report) -> list[tuple[Circuit, Health]]:
    """Return the caller's circuits whose breakers are open or half-open, narrowest first."""
    if report.provider.is_healthy(report.now_ms):
        return []
    return [
        (circuit, circuit_health)
        for circuit, circuit_health in report.member.healths()
        if circuit_health.breaker != CLOSED
    ]


def _review_tripped(
    report: Report, tripped: list[tuple[Circuit, Health]], *, has_failures: bool
) -> Iterator[HealthEvent]:
    """Apply a probe's result to half-open breakers, and another caller's success to open ones."""
    own = report.member.own
    provider = report.provider
    for circuit, circuit_health in tripped:
        opened_by = circuit_health.opened_by
        is_opened_by_another = bool(opened_by) and opened_by != own
        if circuit_health.breaker == HALF_OPEN and circuit in report.probed:
            if report.probe == throttle.PROBE_FAILED:
                at_fault = own if opened_by == own else circuit
                yield from _open(report, at_fault, "PROBE_FAILED")
                return
            if report.probe == throttle.PROBE_SUCCEEDED:
                yield from health.count_probe_success(provider, circuit)
        elif circuit_health.breaker == OPEN and not has_failures and is_opened_by_another:
            until_ms = 0  # Only an open breaker has an end time.
            yield BreakerChanged(provider.name, CLOSED, "OTHERS_SUCCEED", until_ms, *circuit)
            yield from _open(report, Circuit(*opened_by), "FAILURES")


def _open_if_failing(report: Report) -> Iterator[HealthEvent]:
    """Open the breaker of the circuit that the tallies show to be failing, if any."""
    member = report.member
    if failing := tallies.find_failing(member, report.now_ms):
        circuit, is_alone = failing
        # If no one else failed, record the caller, so that another's success can close the breaker.
        opened_by = tuple(member.own) if is_alone and circuit != member.own else ()
        yield from _open(report, circuit, "FAILURES", opened_by)


def _open(
    report: Report, circuit: Circuit, cause: str, opened_by: tuple[str, ...] = ()
) -> Iterator[HealthEvent]:
    """Open a circuit's breaker for the provider's `open_ms`."""
    if can_record(report.provider, circuit):
        until_ms = report.now_ms + report.provider.spec().breaker.open_ms
        yield BreakerChanged(report.provider.name, OPEN, cause, until_ms, *circuit, opened_by)
