"""Accept the feedback in draws and settlements, from the callers that a limit covers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from raftalloc.core.model import throttle
from raftalloc.core.model.commands import MEDIUM
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttle import NO_PROBE, Caller, Circuit, DrawRate, SettlePermit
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
    yield from apply_report(
        state, Report(member, principal, command.feedback, probe, probed, now_ms)
    )


def report_settlement(
    state: State, provider: Provider, command: SettlePermit, principal: str
) -> Iterator[ThrottleEvent]:
    now_ms = state.now_ms
    feedback = command.feedback
    permit = provider.holders.get(command.permit_id)
    probe = throttle.PROBE_SUCCEEDED if feedback.successes else NO_PROBE
    probe = throttle.PROBE_FAILED if feedback.failures else probe
    if not state.rules.contained_errors:
        yield from health.report(provider, feedback, principal, now_ms)
        if not permit and probe == throttle.PROBE_SUCCEEDED:
            yield from health.count_probe_success(provider)
        else:
            yield from health.report_probe(provider, command.permit_id, probe, now_ms)
        return
    caller = (
        command.caller if command.caller.agent_type else Caller(provider.name, "", DEFAULT, MEDIUM)
    )
    route = (
        recorded_route(provider, permit)
        if permit
        else find_route(state, provider.name, caller, principal)
    )
    if isinstance(route, Rejection):
        return
    member = Membership(state, route, principal)
    # If every probe outlasts its permit, only late results can end a stop.
    probed = _probed_by(member, command.permit_id) if permit else member.awaiting_probe(now_ms)
    if probed:
        feedback = replace(feedback, successes=0, failures=0)
    yield from apply_report(
        state, Report(member, principal, feedback, probe if probed else NO_PROBE, probed, now_ms)
    )


def _probed_by(member: Membership, holder: str) -> list[Circuit]:
    return [circuit for circuit, found in member.healths() if holder in found.probers]
