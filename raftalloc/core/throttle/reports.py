"""Accept the feedback in draws and settlements, from the callers that a limit covers.

*Feedback* is what a client saw of the provider: successes, failures, 429s and billing errors. A *circuit*
is a set of calls that errors can stop together, and a *probe* is a trial call through such a stop.

With the rule `contained_errors`, this identifies the caller and the circuits that it was probing,
and passes a `Report` to `containment`. Without it, all feedback applies to the whole provider.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from raftalloc.core.model import throttle
from raftalloc.core.model.commands import MEDIUM
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttle import (
    NO_PROBE,
    Caller,
    Circuit,
    DrawRate,
    Feedback,
    SettlePermit,
)
from raftalloc.core.model.throttle_events import ThrottleEvent
from raftalloc.core.state.quotas.tree import DEFAULT
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.limits import Provider
from raftalloc.core.throttle import health
from raftalloc.core.throttle.callers import ALLOCATION_RANK, Route, find_route, recorded_route
from raftalloc.core.throttle.circuits import Membership
from raftalloc.core.throttle.containment import Report, apply_report


def report_draw(
    state: State, provider: Provider, route: Route | Rejection, command: DrawRate, principal: str
) -> Iterator[ThrottleEvent]:
    """Apply the feedback and the probe result in a limiter's draw."""
    now_ms = state.now_ms
    holder = command.holder
    if not state.rules.contained_errors:
        yield from health.report(provider, command.feedback, principal, now_ms)
        yield from health.report_probe(provider, holder, command.probe, now_ms)
        return
    previous = provider.holders.get(holder)
    if isinstance(route, Rejection):
        # The last call of an allocation can end after the allocation does.
        if previous is None or previous.rank != ALLOCATION_RANK:
            return
        route = recorded_route(provider, previous)
    member = Membership(state, route, holder)
    has_probed = previous and previous.probe and command.probe != throttle.PROBE_RUNNING
    probed = _probed_by(member, holder) if has_probed else []
    probe = command.probe if probed else NO_PROBE
    report = Report(member, principal, command.feedback, probe, probed, now_ms)
    yield from apply_report(state, report)


def report_settlement(
    state: State, provider: Provider, command: SettlePermit, principal: str
) -> Iterator[ThrottleEvent]:
    """Apply the feedback that ends a permit, which may have expired already."""
    now_ms = state.now_ms
    feedback = command.feedback
    permit = provider.holders.get(command.permit_id)
    probe = _probe_result(feedback)
    if not state.rules.contained_errors:
        yield from health.report(provider, feedback, principal, now_ms)
        # An expired permit is no longer listed as a prober, but its success still counts.
        if not permit and probe == throttle.PROBE_SUCCEEDED:
            yield from health.count_probe_success(provider)
        else:
            yield from health.report_probe(provider, command.permit_id, probe, now_ms)
        return
    route: Route | Rejection
    if permit:
        route = recorded_route(provider, permit)
    else:
        caller = command.caller
        if not caller.agent_type:  # The settlement names no caller.
            caller = Caller(provider.name, agent_id="", agent_type=DEFAULT, priority=MEDIUM)
        route = find_route(state, provider.name, caller, principal)
    if isinstance(route, Rejection):
        return
    member = Membership(state, route, principal)
    # The result of an expired permit counts as a probe of whatever awaits one. Otherwise a stop would
    # never end if every probe outlasted its permit.
    probed = _probed_by(member, command.permit_id) if permit else member.awaiting_probe(now_ms)
    if probed:
        feedback = replace(feedback, successes=0, failures=0)  # The outcome counts as the probe's.
    else:
        probe = NO_PROBE
    yield from apply_report(state, Report(member, principal, feedback, probe, probed, now_ms))


def _probe_result(feedback: Feedback) -> int:
    """Return what a permit's outcome means if its call was a probe."""
    if feedback.failures:
        return throttle.PROBE_FAILED
    if feedback.successes:
        return throttle.PROBE_SUCCEEDED
    return NO_PROBE


def _probed_by(member: Membership, holder: str) -> list[Circuit]:
    return [
        circuit for circuit, circuit_health in member.healths() if holder in circuit_health.probers
    ]
