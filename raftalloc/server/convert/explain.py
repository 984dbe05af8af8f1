"""Build ExplainResponse messages: verdicts, blocker sets, remedies and past decisions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.core.codec.entries import decode_block
from raftalloc.core.decide.allocations import as_queued
from raftalloc.core.model import records
from raftalloc.core.model.commands import POLICY_NAMES, Origin
from raftalloc.core.model.events import Preempting
from raftalloc.core.model.periods import text_of_time
from raftalloc.core.model.quantities import text_of, unit_of
from raftalloc.core.query import explain, views
from raftalloc.core.query.blockers import certify
from raftalloc.core.query.explain_migration import explain_move
from raftalloc.core.quota import checks
from raftalloc.core.state.quotas import ROOT
from raftalloc.server.convert import responses
from raftalloc.service.reads.decisions import decision

if TYPE_CHECKING:
    from raftalloc.core.model.commands import Allocate, Migrate
    from raftalloc.core.model.events import Queued
    from raftalloc.core.query.node_comparison import Candidate
    from raftalloc.core.state.root import State
    from raftalloc.service.reads.decisions import Decision

_WORDS: Final = {
    records.RAISE_QUOTA: "raise the quota {subject} by {amount}",
    records.RAISE_BUDGET: "raise the budget of {subject} by {amount}",
    records.FREE: "release {amount} on {subject}",
    records.GROW: "add {amount} to {subject}",
    records.READY: "make {subject} ready",
    records.ADD: "add a node or provider that has {amount}",
    records.FEWER: "reduce count by {count}",
    records.SHORTER: "reduce the duration to {count} ms or less",
    records.ATTRIBUTE: "set the attribute {subject} on the nodes",
}
_OF_RULES: Final = {
    checks.BORROWING: "raise the borrowing limit of quota {subject} by {amount}",
    checks.ALLOCATIONS: "raise the allocation limit of quota {subject} by {allocations}",
    checks.AGENT: "raise the per-agent limit of quota {subject} by {amount}",
    checks.AGENT_ALLOCATIONS: "raise the per-agent allocation limit of quota {subject} by {allocations}",
    checks.DELEGATION: "delegate another {amount} from the budget of {subject}",
}
"""Remedies for quota rules other than the resource limit and the budget."""
_OF_ROOT: Final = "raise the nominal quota of {subject} by {amount}"
"""The root quota cannot borrow, so raising its borrowing limit would not help."""


def of_request(
    state: State, command: Allocate, principal: str, index: int
) -> allocator_pb2.ExplainResponse:
    """Explain the outcome that a request would have if submitted now."""
    told = explain.explain(state, command, principal=principal)
    queued = as_queued(state, command, Origin(principal))
    return explanation(told, certify(state, queued), index)


def of_waiting(state: State, request_id: int, index: int) -> allocator_pb2.ExplainResponse | None:
    """Explain why a request is pending, or return None if it is not."""
    told = explain.explain_waiting(state, request_id)
    if told is None:
        return None
    return explanation(told, certify(state, state.queue.requests[request_id].queued), index)


def of_move(state: State, command: Migrate, index: int) -> allocator_pb2.ExplainResponse | None:
    """Explain a proposed migration, or return None if the allocation is not live."""
    live = views.allocation(state, command.allocation_id)
    if live is None:
        return None
    told = explain_move(state, command.allocation_id, live.node_id, command.to)
    return explanation(told.explanation, told.certificate, index) if told is not None else None


def explain_decision(state: State, block: bytes, sequence: int) -> bytes:
    """Explain one event of a block and return the serialized ExplainResponse.

    `state` is the state before the block, and is modified. Raises InvalidRequest.
    """
    found = decision(state, decode_block(block), sequence)
    response = explanation(found.explanation, found.certificate, found.index)
    response.decision.CopyFrom(_decision(found))
    return response.SerializeToString()


def explanation(
    told: records.Explanation, proof: records.Certificate, index: int
) -> allocator_pb2.ExplainResponse:
    """Convert an explanation, adding blocker sets and remedies unless the request fits."""
    response = responses.explanation(told, index)
    if told.verdict == records.FITS_NOW:
        return response
    for blockers in proof.sets:
        response.sets.add(blockers=[responses.blocker(each) for each in blockers])
    response.changes.extend(_change(each) for each in proof.changes)
    return response


def _change(change: records.Change) -> allocator_pb2.Change:
    kind = change.kind
    text = text_of_time if change.what == records.RAISE_BUDGET else text_of
    amount = f"{text(kind, change.amount)} of {kind} ({unit_of(kind)})" if kind else ""
    words = _OF_RULES.get(change.rule, _WORDS[change.what])
    if change.rule == checks.BORROWING and change.subject == ROOT:
        words = _OF_ROOT
    allocations = f"{change.amount} allocation{'s' * (change.amount > 1)}"
    message = words.format(
        subject=change.subject or "the fleet",
        amount=amount,
        count=change.amount,
        allocations=allocations,
    )
    return allocator_pb2.Change(
        what=change.what,
        subject=change.subject,
        kind=kind,
        amount=change.amount,
        message=message,
        alternative=change.alternative,
        rule=change.rule,
    )


def _decision(found: Decision) -> allocator_pb2.Decision:
    event, request = found.event, found.request
    subject = getattr(event, "allocation_id", 0) or getattr(event, "request_id", 0)
    chosen, runner_up = (*map(_candidate, found.candidates), None, None)[:2]
    return allocator_pb2.Decision(
        event=type(event).__name__,
        index=found.index,
        at_ms=found.at_ms,
        subject=subject,
        agent_id=request.agent_id,
        node_id=getattr(event, "node_id", ""),
        runner_up_node_id=found.runner_up,
        resources=dict(request.demand),
        waited_ms=getattr(event, "waited_ms", 0),
        preemptor_id=max(0, getattr(event, "preemptor", 0)),
        request_id=getattr(event, "request_id", 0),
        chosen=chosen,
        runner_up=runner_up,
        policy=_policy(request) if chosen else "",
        quota=found.quota or (event.quota if isinstance(event, Preempting) else ""),
    )


def _policy(request: Queued) -> str:
    """Describe the policy or weighted scorers that ranked the nodes."""
    scorers = request.terms.scorers
    if not scorers:
        return POLICY_NAMES[request.policy]
    return ",".join(f"{name}={weight}" for name, weight in scorers)


def _candidate(found: Candidate) -> allocator_pb2.Candidate:
    return allocator_pb2.Candidate(
        node_id=found.node_id,
        cost=found.cost,
        rules_broken=found.rules_broken,
        load=dict(found.load),
        measured=dict(found.measured),
    )
