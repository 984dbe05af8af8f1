"""Accept the feedback in token requests and settlements, from the callers that a limit covers.

With the rule `contained_errors`, the caller's `Route` (the limits that apply to it) gives its
`Membership` (the circuits that it belongs to). These go to `containment` in a `Report`, with:

    probe_result     how the caller's probe ended, or `NO_PROBE`
    probed_circuits  the circuits that this probe was testing

Without that rule, all feedback applies to the whole provider. The `principal` is the authenticated
client, which can have many holders.
"""

from collections.abc import Iterator
from dataclasses import replace

from raftalloc.core.model.commands import MEDIUM
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import (
    NO_PROBE,
    Caller,
    Circuit,
    DrawRate,
    Feedback,
    SettlePermit,
)
from raftalloc.core.model.throttling.throttle_events import ThrottleEvent
from raftalloc.core.state.quotas.tree import DEFAULT
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.limits import Provider
from raftalloc.core.throttle import health, rules2
from raftalloc.core.throttle.callers import ALLOCATION_RANK, Route, find_route, recorded_route
from raftalloc.core.throttle.circuits import Membership, Report
from raftalloc.core.throttle.containment import apply_report


def report_token_request(
    state: State, provider: Provider, route: Route | Rejection, command: DrawRate, principal: str
) -> Iterator[ThrottleEvent]:
    """Apply the feedback and the probe result in a limiter's token request.

    `route` is a rejection if the caller may not request tokens, for example because its allocation has ended.
    """
    now_ms = state.now_ms
    holder = command.holder
    if not state.rules.contained_errors:
        yield from rules2.report(provider, command.feedback, principal, now_ms)
        yield from rules2.report_probe(provider, holder, command.probe, now_ms)
        return
    previous = provider.holders.get(holder)
    if isinstance(route, Rejection):
        # The last call of an allocation can end after the allocation does, so its feedback still
        # counts. Only a holder that last requested tokens under an allocation has `ALLOCATION_RANK`.
        if previous is None or previous.rank != ALLOCATION_RANK:
            return
        route = recorded_route(provider, previous)
    # A caller without an agent ID is identified by its limiter.
    membership = Membership(state, route, default_agent=holder)
    # `previous.probe` says that the holder was granted a probe, and `command.probe` how it is going.
    has_probe_ended = previous and previous.probe and command.probe != throttle.PROBE_RUNNING
    probed_circuits = _probed_by(membership, holder) if has_probe_ended else []
    is_late_success = command.probe == throttle.PROBE_SUCCEEDED and not probed_circuits
    if is_late_success and previous and previous.probe_until_ms:
        # After an expiry a limiter runs several probes, and the first result took it off the lists.
        probed_circuits = membership.awaiting_probe(now_ms)
    probe_result = command.probe if probed_circuits else NO_PROBE
    report = Report(membership, principal, command.feedback, probe_result, probed_circuits, now_ms)
    yield from apply_report(state, report)


def report_settlement(
    state: State, provider: Provider, command: SettlePermit, principal: str
) -> Iterator[ThrottleEvent]:
    """Apply the feedback that ends a permit, which may have expired already."""
    now_ms = state.now_ms
    feedback = command.feedback
    permit = provider.holders.get(command.permit_id)
    probe_result = _probe_result(feedback)
    if not state.rules.contained_errors:
        yield from rules2.report(provider, feedback, principal, now_ms)
        # An expired permit is no longer listed as a prober, but its success still counts.
        if not permit and probe_result == throttle.PROBE_SUCCEEDED:
            yield from health.count_probe_success(provider)
        else:
            yield from rules2.report_probe(provider, command.permit_id, probe_result, now_ms)
        return
    route: Route | Rejection
    if permit:
        route = recorded_route(provider, permit)
    else:
        # The expired permit's route is gone, so find it again from the caller in the settlement.
        caller = command.caller
        if not caller.agent_type:  # It names none, so assume one of the default quota.
            caller = Caller(provider.name, agent_id="", agent_type=DEFAULT, priority=MEDIUM)
        route = find_route(state, provider.name, caller, principal)
    if isinstance(route, Rejection):
        return
    # A permit lasts for one call, so a caller without an agent ID is identified by its principal.
    membership = Membership(state, route, default_agent=principal)
    # The result of an expired permit counts as a probe of whatever awaits one. Otherwise a stop would
    # never end if every probe outlasted its permit.
    probed_circuits = (
        _probed_by(membership, command.permit_id) if permit else membership.awaiting_probe(now_ms)
    )
    if probed_circuits:
        # Unlike a token request, a settlement has no field for its probe: `probe_result` came from these
        # counts. `breakers` adds it to them, which would count the one call twice.
        feedback = replace(feedback, successes=0, failures=0)
    else:
        probe_result = NO_PROBE
    report = Report(membership, principal, feedback, probe_result, probed_circuits, now_ms)
    yield from apply_report(state, report)


def _probe_result(feedback: Feedback) -> int:
    """Return what a permit's outcome means if its call was a probe."""
    if feedback.failures:
        return throttle.PROBE_FAILED
    if feedback.successes:
        return throttle.PROBE_SUCCEEDED
    return NO_PROBE


def _probed_by(membership: Membership, holder: str) -> list[Circuit]:
    """Return the caller's circuits that still list this holder as a prober."""
    return [
        circuit
        for circuit, circuit_health in membership.healths()
        if holder in circuit_health.probers
    ]
